//! Sandboxes every PostgreSQL server that runs on a staged copy, to enforce the staged copy
//! isolation rule (R6).
//!
//! The WAL and the catalogs of a copy refer to paths and servers of the live service, and no
//! advance check can find them all. The kernel therefore enforces the limits: Landlock restricts
//! files and TCP ports, and a network namespace isolates steps that need no network. On a kernel
//! without these features, `confine_directory` still stops tablespace replay from writing outside
//! the copy, and `KernelSupport::isolation_warning` warns the operator.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{LazyLock, mpsc};

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, CompatLevel, Compatible as _, NetPort, Ruleset,
    RulesetAttr as _, RulesetCreatedAttr as _, RulesetError, path_beneath_rules,
};
use tokio::process::{Child, Command};

use super::error::refused;
use crate::capability::CutoverPhaseError;
use crate::error::DiskError;
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;

/// The network access that a sandboxed server needs, in addition to its own Unix socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NetworkAccess {
    /// No network access.
    Nothing,
    /// The server streams WAL from an upstream server on this port.
    Upstream(u16),
    /// The server listens on this port so that other instances can clone it.
    Port(u16),
    /// The server streams WAL from the first port, and listens on the second so that other copies
    /// can stream from it.
    Between(u16, u16),
}

/// The sandboxing features that this host's kernel supports.
#[derive(Clone, Copy, Debug)]
pub(super) struct KernelSupport {
    limits_files: bool,
    limits_ports: bool,
    has_namespaces: bool,
    /// True if `setpriv` supports `--pdeathsig`, which requires util-linux 2.33 or later.
    has_death_signal: bool,
}

const PARENT_DEATH_SIGNAL_FLAG: &str = "--pdeathsig=QUIT";

/// The file and network restrictions for one program and its child processes.
pub(super) struct Sandbox {
    pub kernel: KernelSupport,
    pub writable: Vec<PathBuf>,
    pub network_access: NetworkAccess,
}

/// Keeps alive the thread that spawned a program. When this guard is dropped, the thread ends and
/// the program receives `SIGQUIT`.
pub(super) struct ParentThreadGuard {
    _alive: mpsc::Sender<()>,
}

fn unshare_command() -> Vec<OsString> {
    let mut words = vec!["unshare".into(), "--net".into()];
    if !rustix::process::geteuid().is_root() {
        words.push("--map-current-user".into());
    }
    words
}

impl KernelSupport {
    pub fn detect() -> Self {
        static DETECTED: LazyLock<KernelSupport> = LazyLock::new(|| {
            let strict = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
            let works = |words: Vec<OsString>| {
                let mut probe = std::process::Command::new(&words[0]);
                probe.args(&words[1..]).arg("true").stdin(Stdio::null()).stderr(Stdio::null());
                probe.status().is_ok_and(|status| status.success())
            };
            KernelSupport {
                // Landlock ABI 2 is required, because ABI 1 forbids every rename between two
                // directories.
                limits_files: strict().handle_access(AccessFs::from_write(ABI::V2)).is_ok(),
                limits_ports: strict().handle_access(AccessNet::from_all(ABI::V4)).is_ok(),
                has_namespaces: works(unshare_command()),
                has_death_signal: works(vec!["setpriv".into(), PARENT_DEATH_SIGNAL_FLAG.into()]),
            }
        });
        *DETECTED
    }

    /// Returns a notice that lists the restrictions this kernel cannot enforce, or `None` if it
    /// enforces them all.
    pub fn isolation_warning(self) -> Option<String> {
        let lacks = [
            (!self.limits_files)
                .then_some("from writing outside its directory (needs Landlock, Linux 5.19)"),
            (!self.limits_ports)
                .then_some("from connecting to other ports (needs Landlock, Linux 6.7)"),
            (!self.has_namespaces && !self.limits_ports)
                .then_some("from using the network (needs unshare)"),
        ];
        let lacks: Vec<_> = lacks.into_iter().flatten().collect();
        (!lacks.is_empty()).then(|| {
            let lacks = lacks.join(", nor ");
            format!(
                "this kernel cannot prevent the restored copy {lacks}: only PostgreSQL settings \
                 and path checks isolate it. This is a notice, and does not stop the operation"
            )
        })
    }
}

impl Sandbox {
    /// Builds the command that runs a PostgreSQL program as the owner of the data directory.
    pub fn command(&self, programs: &PostgresPrograms, program: &str) -> Command {
        let is_alone = self.network_access == NetworkAccess::Nothing && self.kernel.has_namespaces;
        let mut words = if is_alone { unshare_command() } else { Vec::new() };
        // Drop capabilities, because the agent's systemd unit may grant some for the agent's hooks.
        words.extend(["setpriv", "--inh-caps=-all", "--ambient-caps=-all"].map(OsString::from));
        words.extend(self.kernel.has_death_signal.then(|| PARENT_DEATH_SIGNAL_FLAG.into()));
        if let Some((uid, gid)) = programs.owner {
            let ids = [format!("--reuid={uid}"), format!("--regid={gid}"), "--init-groups".into()];
            words.extend(ids.map(OsString::from));
        }
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).arg(programs.path(program)).env_clear().env("LC_ALL", "C");
        // Pass only the search paths, so that the copy gets no credentials from the configured
        // environment.
        let is_needed = |name: &OsString| name == "PATH" || name == "LD_LIBRARY_PATH";
        command.envs(programs.environment.all().filter(|(name, _)| is_needed(name)));
        command.current_dir("/").stdin(Stdio::null());
        command
    }

    /// Spawns the command inside the sandbox. Each spawn uses a new thread, because Landlock
    /// restricts a thread permanently.
    pub async fn spawn(self, mut command: Command) -> io::Result<(Child, ParentThreadGuard)> {
        let (runtime, (sender, receiver)) =
            (tokio::runtime::Handle::current(), tokio::sync::oneshot::channel());
        let (alive, until) = mpsc::channel();
        std::thread::Builder::new().name("sandbox".into()).spawn(move || {
            let _inside = runtime.enter();
            let child = self.restrict().map_err(io::Error::other).and_then(|()| command.spawn());
            drop(command);
            let _ = sender.send(child);
            let _ = until.recv();
        })?;
        Ok((receiver.await.map_err(io::Error::other)??, ParentThreadGuard { _alive: alive }))
    }

    fn restrict(&self) -> Result<(), RulesetError> {
        if !self.kernel.limits_files {
            return Ok(());
        }
        let all = AccessFs::from_write(ABI::V3);
        // Replaying `CREATE TABLESPACE` creates a symbolic link. Forbidding links makes replay fail
        // there, instead of at the first row written.
        let own = all & !(AccessFs::MakeSym | AccessFs::MakeChar | AccessFs::MakeBlock);
        // `unshare` must write its user ID map to `/proc`.
        let files =
            path_beneath_rules(["/dev/null", "/proc"], AccessFs::WriteFile | AccessFs::Truncate);
        let connect = |port| NetPort::new(port, AccessNet::ConnectTcp);
        let bind = |port| NetPort::new(port, AccessNet::BindTcp);
        let ports = match self.network_access {
            NetworkAccess::Nothing => vec![],
            NetworkAccess::Upstream(port) => vec![connect(port)],
            NetworkAccess::Port(port) => vec![bind(port)],
            NetworkAccess::Between(upstream, own) => vec![connect(upstream), bind(own)],
        };
        Ruleset::default()
            .handle_access(all)?
            .handle_access(AccessNet::from_all(ABI::V4))?
            .create()?
            .add_rules(path_beneath_rules(&self.writable, own).chain(files))?
            .add_rules(ports.into_iter().map(Ok::<_, RulesetError>))?
            .restrict_self()
            .map(drop)
    }
}

/// Checks that no symbolic link leads out of the staged copy, and makes `pg_tblspc` read-only so
/// that the server cannot create one there. Returns the directories that the server may write to.
pub(super) fn confine_directory(dir: &Path) -> Result<Vec<PathBuf>, CutoverPhaseError> {
    let map = durable::read(&dir.join("tablespace_map"))?.unwrap_or_default();
    if !map.trim().is_empty() || !durable::list_dir(&dir.join("pg_tblspc"))?.is_empty() {
        return Err(refused(
            "the copy has tablespaces that point to the live service's directories",
        ));
    }
    let is_data = |name: &String| {
        ["base", "global"].contains(&name.as_str())
            || name.starts_with("pg_")
                && !name.contains('.')
                && !["pg_wal", "pg_log"].contains(&name.as_str())
    };
    let top = durable::list_dir(dir)?.into_iter().filter(is_data).map(|name| dir.join(name));
    let databases = durable::list_dir(&dir.join("base"))?.into_iter();
    if let Some(link) =
        top.chain(databases.map(|it| dir.join("base").join(it))).find(|it| it.is_symlink())
    {
        return Err(refused(format!(
            "{} is a symbolic link, so the copy would write outside its own directory",
            link.display()
        )));
    }
    // A server that shared its WAL directory with the instance would destroy the instance's data.
    let (parent, wal) = (durable::parent(dir), |dir: &Path| dir.join("pg_wal").canonicalize().ok());
    let beside = durable::list_dir(parent)?.into_iter().map(|name| parent.join(name));
    let mut others = beside.chain(parent.ancestors().map(Path::to_owned));
    if let Some(other) =
        others.find(|other| other != dir && wal(other).is_some() && wal(other) == wal(dir))
    {
        return Err(refused(format!(
            "the copy uses the same WAL directory as {}",
            other.display()
        )));
    }
    set_tablespace_mode(dir, 0o500)?;
    Ok([dir.to_owned()].into_iter().chain(wal(dir)).collect())
}

/// Makes `pg_tblspc` writable again, before the staged copy becomes the instance's data directory.
pub(super) fn allow_tablespaces(dir: &Path) -> Result<(), DiskError> {
    let Ok(meta) = std::fs::metadata(dir) else { return Ok(()) };
    set_tablespace_mode(dir, meta.permissions().mode() & 0o750)
}

fn set_tablespace_mode(dir: &Path, mode: u32) -> Result<(), DiskError> {
    let path = dir.join("pg_tblspc");
    match std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(DiskError::Io { what: "change the mode of", path, source })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn home() -> (PathBuf, PathBuf, PathBuf) {
        let home = std::env::temp_dir().join(format!("regent-sandbox-{}", rand::random::<u64>()));
        let (copy, live) = (home.join("copy"), home.join("live"));
        for dir in [&copy, &live] {
            for name in ["base/1", "pg_tblspc", "pg_wal"] {
                fs::create_dir_all(dir.join(name)).unwrap();
            }
        }
        (home, copy, live)
    }

    async fn works(copy: &Path, network_access: NetworkAccess, script: &str) -> bool {
        let sandbox = Sandbox {
            kernel: KernelSupport::detect(),
            writable: vec![copy.to_owned()],
            network_access,
        };
        let environment = crate::postgres::Environment::default().with_inherited(None);
        let shell = PostgresPrograms { bin: "/bin".into(), version: 15, owner: None, environment };
        let mut command = sandbox.command(&shell, "bash");
        command.args(["-c", script]).current_dir(copy).stderr(Stdio::null());
        let (mut child, _parent) = sandbox.spawn(command).await.unwrap();
        child.wait().await.unwrap().success()
    }

    /// On an older kernel this shows that the caveat is true.
    #[tokio::test]
    async fn a_program_writes_and_connects_only_where_its_step_needs_to() {
        let ((home, copy, live), kernel) = (home(), KernelSupport::detect());
        symlink(&live, copy.join("link")).unwrap();
        assert!(
            works(
                &copy,
                NetworkAccess::Nothing,
                "echo >base/a && mv base/a pg_wal && echo >/dev/null"
            )
            .await
        );
        for script in ["echo >../live/a", "echo >link/b", "rmdir ../live/base/1", "ln -s / root"] {
            assert_eq!(
                works(&copy, NetworkAccess::Nothing, script).await,
                !kernel.limits_files,
                "{script}"
            );
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let connect = format!("echo >/dev/tcp/127.0.0.1/{port}");
        assert!(works(&copy, NetworkAccess::Upstream(port), &connect).await);
        assert_eq!(works(&copy, NetworkAccess::Port(port), &connect).await, !kernel.limits_ports);
        let is_cut = kernel.limits_ports || kernel.has_namespaces;
        assert_eq!(works(&copy, NetworkAccess::Nothing, &connect).await, !is_cut);
        assert_eq!(
            kernel.isolation_warning().is_none(),
            kernel.limits_files && kernel.limits_ports
        );
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_copy_with_a_way_outside_gets_no_server() {
        for link in ["pg_tblspc/16400", "pg_xact", "base/5", "pg_wal"] {
            let (home, copy, live) = home();
            let _ = fs::remove_dir(copy.join(link));
            symlink(live.join("pg_wal"), copy.join(link)).unwrap();
            assert!(confine_directory(&copy).is_err(), "{link}");
            fs::remove_dir_all(home).unwrap();
        }
        let (home, copy, _) = home();
        let can_write =
            || fs::metadata(copy.join("pg_tblspc")).unwrap().permissions().mode() & 0o200 != 0;
        assert!(confine_directory(&copy).is_ok() && !can_write());
        assert!(allow_tablespaces(&copy).is_ok() && can_write());
        fs::write(copy.join("tablespace_map"), "16400 /disk2\n").unwrap();
        assert!(confine_directory(&copy).is_err());
        fs::remove_dir_all(home).unwrap();
    }
}
