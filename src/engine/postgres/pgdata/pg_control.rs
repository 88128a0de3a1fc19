//! Inspects a data directory: its control file (through `pg_controldata`), its version and
//! permissions, and whether a server is running on it.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use regent_core::role::Lsn;

use super::{durable, marker};
use crate::error::DiskError;
use crate::facts::{Cluster, ControlFileState, DataDirInspection};
use crate::postgres::basebackup::paths;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::{PostgresPrograms, QUICK_COMMAND_TIMEOUT};
use crate::postgres::wal::interrupted_promotion;
use crate::procfs;

/// Data directory modes that PostgreSQL accepts.
const ALLOWED_MODES: [u32; 2] = [0o700, 0o750];

/// Reads the major version from `PG_VERSION`. Returns `None` if there is no cluster.
pub(crate) fn data_version(data_dir: &Path) -> Result<Option<u32>, DiskError> {
    let path = data_dir.join("PG_VERSION");
    let Some(text) = durable::read(&path)? else { return Ok(None) };
    let version = text.trim().parse();
    version
        .map(Some)
        .map_err(|_| DiskError::Unreadable { what: "the PostgreSQL version".to_owned(), path })
}

/// Classifies the data directory as empty, unsafe, left by an interrupted operation, another
/// cluster's, or a usable cluster.
pub(crate) async fn discover(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<DataDirInspection, DiskError> {
    let dir = &options.data_dir;
    if let Some(interrupted) = marker::interrupted(options)? {
        return Ok(DataDirInspection::Quarantined { interrupted });
    }
    if durable::list_dir(dir)?.iter().all(|name| paths::is_non_data_entry(name)) {
        return Ok(DataDirInspection::Empty);
    }
    if let Some(wrong) = permission_problem(dir, programs.owner)? {
        return Ok(DataDirInspection::Unsafe { why: format!("{} {wrong}", dir.display()) });
    }
    if data_version(dir)?.is_none() {
        let why =
            format!("{} is not empty, but does not contain a PostgreSQL cluster", dir.display());
        return Ok(DataDirInspection::Unsafe { why });
    }
    let cluster = read(dir, programs).await?;
    if let Some(expected) = options.system_identifier
        && expected != cluster.system_identifier
    {
        return Ok(DataDirInspection::Foreign { found: cluster.system_identifier, expected });
    }
    Ok(DataDirInspection::Cluster(Box::new(cluster)))
}

/// Returns the reason why PostgreSQL would reject the directory's owner or mode, worded to follow
/// the directory's name in a message.
pub(crate) fn permission_problem(
    dir: &Path,
    owner: durable::FileOwner,
) -> Result<Option<String>, DiskError> {
    let failed = |source| DiskError::Io { what: "inspect", path: dir.to_owned(), source };
    let meta = std::fs::metadata(dir).map_err(failed)?;
    let uid = owner.map_or_else(|| rustix::process::geteuid().as_raw(), |(uid, _)| uid);
    let mode = meta.mode() & 0o777;
    Ok(match meta.uid() {
        found if found != uid => Some(format!("belongs to user {found}, not {uid}")),
        _ if !ALLOWED_MODES.contains(&mode) => {
            Some(format!("has mode {mode:o}; it must be 700 or 750"))
        }
        _ => None,
    })
}

/// Returns the output of `pg_controldata` as a map from label to value.
pub(crate) async fn fields(
    dir: &Path,
    programs: &PostgresPrograms,
) -> Result<HashMap<String, String>, DiskError> {
    let args = ["-D".as_ref(), dir.as_os_str()];
    let ended = programs.run("pg_controldata", &args, &[], "", QUICK_COMMAND_TIMEOUT).await?;
    if !ended.ok {
        return Err(ended.failure("pg_controldata"));
    }
    let lines = ended.stdout.lines().filter_map(|line| line.split_once(':'));
    Ok(lines.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect())
}

/// Reads and parses the control file. A finished promotion is reported as "in production" even if
/// the file does not show it yet.
pub(crate) async fn read(dir: &Path, programs: &PostgresPrograms) -> Result<Cluster, DiskError> {
    let fields = fields(dir, programs).await?;
    let version = data_version(dir)?.unwrap_or(programs.version);
    let mut cluster = parse(&fields, dir, version)?;
    if interrupted_promotion::is_promoted(dir, &cluster)? {
        cluster.state = ControlFileState::InProduction;
    }
    Ok(cluster)
}

fn parse(fields: &HashMap<String, String>, dir: &Path, version: u32) -> Result<Cluster, DiskError> {
    let bad = |what: &str| DiskError::Unreadable {
        what: format!("{what:?}"),
        path: dir.join("global/pg_control"),
    };
    let text = |key: &str| fields.get(key).map(String::as_str).ok_or_else(|| bad(key));
    let lsn = |key: &str| text(key)?.parse::<Lsn>().map_err(|_| bad(key));
    let number = |key: &str| text(key)?.parse::<u64>().map_err(|_| bad(key));
    let timeline = |key: &str| number(key).and_then(|n| u32::try_from(n).map_err(|_| bad(key)));
    let hints = text("wal_log_hints setting")? == "on";
    Ok(Cluster {
        system_identifier: number("Database system identifier")?,
        version,
        state: match text("Database cluster state")? {
            "shut down" => ControlFileState::ShutDown,
            "shut down in recovery" => ControlFileState::ShutDownInRecovery,
            "in production" => ControlFileState::InProduction,
            "in archive recovery" => ControlFileState::InArchiveRecovery,
            _ => ControlFileState::Other,
        },
        timeline: timeline("Latest checkpoint's TimeLineID")?,
        checkpoint: lsn("Latest checkpoint location")?,
        redo: lsn("Latest checkpoint's REDO location")?,
        min_recovery_end: lsn("Minimum recovery ending location")?,
        min_recovery_timeline: timeline("Min recovery ending loc's timeline")?,
        can_rewind: hints || number("Data page checksum version")? > 0,
        segment_bytes: number("Bytes per WAL segment")?,
        generation: marker::generation(dir)?,
        pid_file: pid_file(dir)?,
        standby_signal: dir.join("standby.signal").exists(),
    })
}

/// A running server, as described by its `postmaster.pid`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningServer {
    /// Process ID of the postmaster.
    pub pid: i32,
    pub port: u16,
    /// The server's socket directory, or else an address that it listens on. Empty if it has
    /// neither.
    pub host: String,
}

/// Returns the server in `postmaster.pid`, if that process is alive and has `dir` as its working
/// directory.
pub(crate) fn running_server(dir: &Path) -> Result<Option<RunningServer>, DiskError> {
    let text = durable::read(&dir.join("postmaster.pid"))?.unwrap_or_default();
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    let line = |at: usize| lines.get(at).copied().unwrap_or_default();
    let Ok(pid) = line(0).parse() else { return Ok(None) };
    if !runs_in_any_namespace(pid, dir) {
        return Ok(None);
    }
    let host = [line(4), line(5)].into_iter().find(|host| !host.is_empty()).unwrap_or_default();
    let host = if host == "*" { "127.0.0.1" } else { host };
    Ok(Some(RunningServer { pid, port: line(3).parse().unwrap_or(0), host: host.to_owned() }))
}

/// True if a server with this pid runs on `dir`, in the agent's PID namespace or in the server's
/// container.
pub(crate) fn runs_in_any_namespace(pid: i32, dir: &Path) -> bool {
    runs_in_own_namespace(pid, dir)
        || procfs::is_in_other_container()
            && is_server_on_dir(&procfs::server_proc_root(), pid, dir)
}

/// True if a server with this pid runs on `dir` in the agent's own PID namespace. Only such a pid
/// may be signalled.
pub(crate) fn runs_in_own_namespace(pid: i32, dir: &Path) -> bool {
    is_server_on_dir("/proc", pid, dir)
}

/// True if `pid` is a PostgreSQL process whose working directory is `dir`, or cannot be read for
/// lack of permission.
fn is_server_on_dir(proc: &str, pid: i32, dir: &Path) -> bool {
    let process = Path::new(proc).join(pid.to_string());
    let name = std::fs::read_to_string(process.join("comm")).unwrap_or_default();
    if !matches!(name.trim(), "postgres" | "postmaster") {
        return false;
    }
    match (std::fs::read_link(process.join("cwd")), dir.canonicalize()) {
        (Ok(cwd), Ok(dir)) => cwd == dir,
        (Err(error), _) => error.kind() == std::io::ErrorKind::PermissionDenied,
        (Ok(_), Err(_)) => false,
    }
}

/// Returns the pid in `postmaster.pid`, whether or not that process is alive.
pub(crate) fn pid_file(dir: &Path) -> Result<Option<i32>, DiskError> {
    let text = durable::read(&dir.join("postmaster.pid"))?;
    Ok(text.and_then(|text| text.lines().next()?.trim().parse().ok()))
}

/// True if `postmaster.pid` has the status `ready`, which means that the server accepts
/// connections.
pub(crate) fn has_ready_status(dir: &Path) -> Result<bool, DiskError> {
    let text = durable::read(&dir.join("postmaster.pid"))?.unwrap_or_default();
    Ok(text.lines().nth(7).is_some_and(|status| status.trim() == "ready"))
}
