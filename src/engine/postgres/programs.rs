//! Finds PostgreSQL's programs and runs them to completion.
//!
//! The server itself is started by the fencer, never here. Arguments contain no secrets: a program
//! that needs a password gets the path of the password file.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use regent_core::spec::TESTED_POSTGRES_VERSIONS;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::task::JoinSet;

use super::environment::Environment;
use crate::error::DiskError;

const REQUIRED_PROGRAMS: [&str; 6] =
    ["postgres", "initdb", "pg_controldata", "pg_waldump", "pg_rewind", "pg_basebackup"];
/// Directories in which packages install PostgreSQL's programs. `{}` stands for the major version.
const PACKAGE_BIN_DIRS: [&str; 3] =
    ["/usr/lib/postgresql/{}/bin", "/usr/pgsql-{}/bin", "/opt/postgresql/{}/bin"];
pub(super) const OLDEST_TESTED_VERSION: u32 = *TESTED_POSTGRES_VERSIONS.start();
pub(super) const NEWEST_TESTED_VERSION: u32 = *TESTED_POSTGRES_VERSIONS.end();
/// Number of untested later versions to search for too, so that an error can report what is
/// installed.
const LATER_VERSIONS_SEARCHED: u32 = 10;
/// Timeout for commands that normally take milliseconds, such as reading the version or the control
/// file.
pub(super) const QUICK_COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of final output lines of a failed program to include in the error.
const LAST_LINES: usize = 6;
/// Maximum number of bytes captured from a program's output.
pub(super) const MAX_OUTPUT: u64 = 1 << 20;

/// The programs of one version, and the user that runs them.
#[derive(Clone, Debug)]
pub struct PostgresPrograms {
    /// The directory that contains the programs.
    pub bin: PathBuf,
    /// Major version.
    pub version: u32,
    /// User and group to become first, when this process is root.
    pub owner: Option<(u32, u32)>,
    /// The environment in which the programs run.
    pub environment: Environment,
}

/// The exit status and output of a finished program.
pub(super) struct FinishedProgram {
    pub ok: bool,
    pub status: String,
    pub stdout: String,
    pub stderr: String,
}

impl FinishedProgram {
    pub(super) fn failure(&self, program: &str) -> DiskError {
        let output = if self.stderr.trim().is_empty() { &self.stdout } else { &self.stderr };
        // A server in single-user mode echoes the failed statement, which may contain a password
        // verifier, so drop those lines.
        let lines: Vec<_> = output
            .lines()
            .map(str::trim)
            .filter(|l| !l.is_empty() && !l.contains("STATEMENT:") && !l.contains("SCRAM-"))
            .collect();
        DiskError::Program {
            program: program.to_owned(),
            status: self.status.clone(),
            last_lines: lines[lines.len().saturating_sub(LAST_LINES)..].join(" | "),
        }
    }
}

fn version_of(bin: &Path) -> Result<u32, DiskError> {
    let program = bin.join("postgres");
    let output = std::process::Command::new(&program)
        .arg("--version")
        .env("LC_ALL", "C")
        .output()
        .map_err(|source| DiskError::Io { what: "run", path: program.clone(), source })?;
    let output = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let number = output.rsplit_once("(PostgreSQL) ").map_or(output.as_str(), |(_, rest)| rest);
    let major: String = number.chars().take_while(char::is_ascii_digit).collect();
    major.parse().map_err(|_| DiskError::Version(output))
}

impl PostgresPrograms {
    /// Finds the programs of a tested version, which must match the data's major version if one is
    /// given. It searches only `bin_dir` if that is set. Otherwise it searches `PATH`, and then the
    /// package locations from newest to oldest.
    ///
    /// # Errors
    /// Identifies what is missing, and where it was searched for.
    pub fn find(
        bin_dir: Option<&Path>,
        requested: Option<u32>,
        run_as: Option<&str>,
    ) -> Result<Self, DiskError> {
        Self::find_up_to(
            NEWEST_TESTED_VERSION,
            bin_dir,
            requested,
            (run_as, &Environment::default()),
        )
    }

    /// Like [`Self::find`], for versions up to `newest`. Programs of other versions are passed over.
    pub(super) fn find_up_to(
        newest: u32,
        bin_dir: Option<&Path>,
        requested: Option<u32>,
        (run_as, named): (Option<&str>, &Environment),
    ) -> Result<Self, DiskError> {
        let places: Vec<PathBuf> = match bin_dir {
            Some(dir) => vec![dir.to_owned()],
            None => {
                let packaged = (OLDEST_TESTED_VERSION
                    ..=NEWEST_TESTED_VERSION + LATER_VERSIONS_SEARCHED)
                    .rev()
                    .flat_map(|v| {
                        PACKAGE_BIN_DIRS
                            .iter()
                            .map(move |p| PathBuf::from(p.replace("{}", &v.to_string())))
                    });
                let path = std::env::var_os("PATH").unwrap_or_default();
                // Resolve symlinks on `PATH`, to find the real directory that contains all the
                // programs.
                std::env::split_paths(&path)
                    .filter_map(|dir| dir.join("postgres").canonicalize().ok())
                    .filter_map(|program| program.parent().map(Path::to_owned))
                    .chain(packaged)
                    .collect()
            }
        };
        let (mut other, mut refused) = (None, None);
        for bin in places.iter().filter(|bin| bin.join("postgres").is_file()) {
            let version = match version_of(bin) {
                Ok(version) => version,
                Err(error @ DiskError::Version(_)) => {
                    refused.get_or_insert(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            if requested.is_some_and(|requested| requested != version) {
                other = other.or(Some((version, bin.clone())));
                continue;
            }
            if version > newest {
                refused = Some(DiskError::Untested { version, bin: bin.clone() });
                continue;
            }
            if version < OLDEST_TESTED_VERSION {
                refused.get_or_insert(DiskError::Version(version.to_string()));
                continue;
            }
            if let Some(missing) = REQUIRED_PROGRAMS.iter().find(|p| !bin.join(p).is_file()) {
                return Err(DiskError::NoProgram {
                    program: (*missing).to_owned(),
                    places: vec![bin.display().to_string()],
                });
            }
            let owner = owner(run_as)?;
            return Ok(Self {
                bin: bin.clone(),
                version,
                owner,
                environment: named.with_inherited(owner),
            });
        }
        match (refused, other, requested) {
            (Some(error), ..) => Err(error),
            (None, Some((programs, bin)), Some(data)) => {
                Err(DiskError::OtherVersion { data, programs, bin })
            }
            _ => Err(DiskError::NoProgram {
                program: "postgres".to_owned(),
                places: places.iter().map(|p| p.display().to_string()).collect(),
            }),
        }
    }

    /// A warning for the operator, if this version is newer than the tested ones.
    pub fn untested_version_warning(&self) -> Option<String> {
        (self.version > NEWEST_TESTED_VERSION).then(|| {
            format!(
                "PostgreSQL {} is newer than the tested versions ({OLDEST_TESTED_VERSION} to \
                 {NEWEST_TESTED_VERSION}); \
                 rehearse a failover before you rely on it",
                self.version
            )
        })
    }

    /// The path of a program.
    pub(super) fn path(&self, program: &str) -> PathBuf {
        self.bin.join(program)
    }

    /// Returns the executable and initial arguments that run `program` as the owner of the data.
    pub(super) fn command_line(&self, program: &str) -> (PathBuf, Vec<OsString>) {
        let full = self.bin.join(program);
        match self.owner {
            None => (full, Vec::new()),
            Some((uid, gid)) => (
                PathBuf::from("setpriv"),
                vec![
                    format!("--reuid={uid}").into(),
                    format!("--regid={gid}").into(),
                    "--init-groups".into(),
                    full.into(),
                ],
            ),
        }
    }

    fn command(&self, program: &str, args: &[&OsStr]) -> Command {
        // Only the backup program is given by an absolute path.
        let is_tool = !program.starts_with('/');
        let (program, before) = self.command_line(program);
        let mut command = Command::new(program);
        command.args(before).args(args).env_clear();
        match is_tool {
            true => command.envs(self.environment.for_tools()),
            false => command.envs(self.environment.all()),
        };
        // Use UTC, because the agent parses times in the programs' output.
        command.env("TZ", "UTC");
        command.current_dir("/").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a program to completion, and passes each line of its output to `line` instead of
    /// capturing it.
    pub(super) async fn run_lines(
        &self,
        program: &str,
        args: &[&OsStr],
        env: &[(&str, &OsStr)],
        within: Duration,
        mut line: impl FnMut(&str),
    ) -> Result<FinishedProgram, DiskError> {
        let mut command = self.command(program, args);
        command.envs(env.iter().copied()).stdin(Stdio::null());
        let mut child = command.spawn().map_err(|e| self.cannot_run(program, e))?;
        let out = child.stdout.take().expect("it was asked to be a pipe");
        let stderr = child.stderr.take().expect("it was asked to be a pipe");
        let work = async {
            let read = async {
                let mut lines = BufReader::new(out).lines();
                while let Ok(Some(text)) = lines.next_line().await {
                    line(&text);
                }
            };
            let ((), stderr) = tokio::join!(read, read_output(stderr));
            (child.wait().await, stderr)
        };
        let (status, stderr) =
            tokio::time::timeout(within, work).await.map_err(|_| timed_out(program, within))?;
        let status = status.map_err(|e| self.cannot_run(program, e))?;
        Ok(FinishedProgram {
            ok: status.success(),
            status: status.to_string(),
            stdout: String::new(),
            stderr,
        })
    }

    /// Runs a program to its end, with `input` on its standard input.
    pub(super) async fn run(
        &self,
        program: &str,
        args: &[&OsStr],
        env: &[(&str, &OsStr)],
        input: &str,
        within: Duration,
    ) -> Result<FinishedProgram, DiskError> {
        let mut command = self.command(program, args);
        command.envs(env.iter().copied());
        let mut child = command.spawn().map_err(|e| self.cannot_run(program, e))?;
        let mut stdin = child.stdin.take().expect("it was asked to be a pipe");
        let stdout = child.stdout.take().expect("it was asked to be a pipe");
        let stderr = child.stderr.take().expect("it was asked to be a pipe");
        let work = async {
            let feed = async {
                // Ignore write errors, because a program that exits early reports the reason on
                // stderr.
                let _ = stdin.write_all(input.as_bytes()).await;
                drop(stdin);
            };
            let ((), stdout, stderr) = tokio::join!(feed, read_output(stdout), read_output(stderr));
            (child.wait().await, stdout, stderr)
        };
        let (status, stdout, stderr) =
            tokio::time::timeout(within, work).await.map_err(|_| timed_out(program, within))?;
        let status = status.map_err(|e| self.cannot_run(program, e))?;
        Ok(FinishedProgram { ok: status.success(), status: status.to_string(), stdout, stderr })
    }

    /// Syncs every file of a cluster to disk, including its WAL and tablespaces.
    pub(super) async fn sync(&self, dir: &Path) -> Result<(), DiskError> {
        let args = ["--sync-only".as_ref(), "-D".as_ref(), dir.as_os_str()];
        let ended = self.run("initdb", &args, &[], "", Duration::from_secs(24 * 3600)).await?;
        if ended.ok { Ok(()) } else { Err(ended.failure("initdb --sync-only")) }
    }

    /// Runs a program that changes the data directory, under the directory's lock `turn`. The lock
    /// is released only when no process of the program can still write, even after a timeout or if
    /// this future is dropped.
    pub(super) async fn run_exclusive(
        &self,
        turn: OwnedMutexGuard<()>,
        program: &str,
        args: &[&OsStr],
        env: &[(&str, &OsStr)],
        within: Duration,
    ) -> Result<FinishedProgram, DiskError> {
        let mut command = self.command(program, args);
        // Use a separate process group, so that the program's children are killed with it.
        command.envs(env.iter().copied()).stdin(Stdio::null()).process_group(0);
        let child = command.spawn().map_err(|e| self.cannot_run(program, e))?;
        self.wait_exclusive(turn, program, child, within).await
    }

    /// Runs a program as [`Self::run_exclusive`] does, and passes each line of its output to `take`
    /// while it runs. The last lines for which `take` returns false are kept for an error message.
    pub(super) async fn run_following(
        &self,
        program: &str,
        args: &[&OsStr],
        env: &[(&str, &OsStr)],
        within: Duration,
        take: impl Fn(&str) -> bool,
    ) -> Result<FinishedProgram, DiskError> {
        let mut command = self.command(program, args);
        command.envs(env.iter().copied()).stdin(Stdio::null()).process_group(0);
        let mut child = command.spawn().map_err(|e| self.cannot_run(program, e))?;
        let out = BufReader::new(child.stdout.take().expect("it was asked to be a pipe"));
        let read = async {
            let (mut lines, mut kept) = (out.split(b'\n'), Vec::new());
            while let Ok(Some(line)) = lines.next_segment().await {
                let line = String::from_utf8_lossy(&line);
                if !take(&line) {
                    kept.push(line.into_owned());
                    kept.drain(..kept.len().saturating_sub(LAST_LINES));
                }
            }
            Ok(kept.join("\n"))
        };
        let turn = Arc::new(Mutex::new(())).lock_owned().await;
        let (stdout, ended) =
            tokio::try_join!(read, self.wait_exclusive(turn, program, child, within))?;
        Ok(FinishedProgram { stdout, ..ended })
    }

    /// Completes [`Self::run_exclusive`] for a program that was already spawned in its own process
    /// group, with stderr piped.
    pub(super) async fn wait_exclusive(
        &self,
        turn: OwnedMutexGuard<()>,
        program: &str,
        mut child: tokio::process::Child,
        within: Duration,
    ) -> Result<FinishedProgram, DiskError> {
        let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
        let stdout = OptionFuture::from(child.stdout.take().map(read_output));
        let stderr = child.stderr.take().expect("it was asked to be a pipe");
        // However this future ends, the sender is dropped, which makes the task kill a program that
        // is still running.
        let (requested, given_up) = oneshot::channel::<()>();
        let work = tokio::spawn(async move {
            let _turn = turn;
            let mut output = JoinSet::new();
            output.spawn(async move { tokio::join!(stdout, read_output(stderr)) });
            let ended = tokio::select! {
                ended = child.wait() => ended,
                _ = given_up => {
                    if let Some(group) = group {
                        let _ = killpg(group, Signal::SIGKILL);
                    }
                    // The group id cannot be reused before this wait, so the kill cannot have hit
                    // another group.
                    return child.wait().await.map(|status| (status, String::new(), String::new()));
                }
            };
            let (stdout, stderr) = match output.join_next().await {
                Some(Ok((stdout, stderr))) => (stdout.unwrap_or_default(), stderr),
                _ => (String::new(), String::new()),
            };
            ended.map(|status| (status, stdout, stderr))
        });
        let ended = tokio::time::timeout(within, work).await;
        drop(requested);
        let ended = ended.map_err(|_| timed_out(program, within))?;
        let ended = super::task::unwrap_joined(ended).await;
        let (status, stdout, stderr) = ended.map_err(|e| self.cannot_run(program, e))?;
        Ok(FinishedProgram { ok: status.success(), status: status.to_string(), stdout, stderr })
    }

    fn cannot_run(&self, program: &str, source: std::io::Error) -> DiskError {
        DiskError::Io { what: "run", path: self.bin.join(program), source }
    }
}

fn timed_out(program: &str, after: Duration) -> DiskError {
    DiskError::ProgramTimedOut { program: program.to_owned(), after }
}

async fn read_output(from: impl AsyncRead + Unpin) -> String {
    let mut bytes = Vec::new();
    let mut from = from.take(MAX_OUTPUT);
    let _ = from.read_to_end(&mut bytes).await;
    // Read and discard output beyond the limit, so that the program does not block on its pipe.
    let _ = tokio::io::copy(&mut from.into_inner(), &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&bytes).into_owned()
}

fn owner(run_as: Option<&str>) -> Result<Option<(u32, u32)>, DiskError> {
    let Some(name) = run_as.filter(|_| rustix::process::geteuid().is_root()) else {
        return Ok(None);
    };
    match nix::unistd::User::from_name(name) {
        Ok(Some(user)) => Ok(Some((user.uid.as_raw(), user.gid.as_raw()))),
        _ => Err(DiskError::NoUser(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt as _;

    use crate::postgres::PostgresOptions;

    use super::*;

    /// Programs that only say their version.
    fn installed(dir: &Path, version: &str) -> PathBuf {
        let bin = dir.join(version);
        std::fs::create_dir_all(&bin).unwrap();
        for program in REQUIRED_PROGRAMS {
            let path = bin.join(program);
            std::fs::write(&path, format!("#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n"))
                .unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        // A child that another test forks holds the file open for a moment, and it cannot run until then.
        while matches!(version_of(&bin), Err(DiskError::Io { source, .. })
            if source.kind() == std::io::ErrorKind::ExecutableFileBusy)
        {}
        bin
    }

    #[test]
    fn a_newer_version_names_the_key_that_allows_it_and_then_runs_with_a_warning() {
        let dir = std::env::temp_dir().join(format!("regent-versions-{}", std::process::id()));
        let next = NEWEST_TESTED_VERSION + 1;
        let mut options = PostgresOptions::new(dir.join("data"), 5432);
        options.bin_dir = Some(installed(&dir, &format!("{next}.0")));
        let refused = options.any_programs().unwrap_err().to_string();
        assert!(
            refused.contains(&format!("postgres.allow_untested_version = {next}")),
            "{refused}"
        );

        options.allow_untested_version = Some(next);
        assert!(options.programs(next).unwrap().untested_version_warning().is_some());
        options.bin_dir = Some(installed(&dir, &format!("{}beta1", next + 1)));
        assert!(matches!(options.any_programs(), Err(DiskError::Untested { .. })));

        // The programs of the data's own version count, whatever else is installed.
        options.other_bin_dirs = vec![installed(&dir, "15.4")];
        assert_eq!(options.programs(15).unwrap().untested_version_warning(), None);
        // An upgrade finds the newer version there, and must name the key too.
        options.other_bin_dirs = vec![options.bin_dir.replace(installed(&dir, "15.4")).unwrap()];
        assert!(matches!(options.programs(next + 1), Err(DiskError::Untested { .. })));

        options.bin_dir = Some(installed(&dir, "12.22"));
        assert!(matches!(options.any_programs(), Err(DiskError::Version(_))));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
