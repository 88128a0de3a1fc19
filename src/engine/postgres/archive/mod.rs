//! Calls your installation's backup program, using the subcommands described in docs/backups.md.
//!
//! The program runs as the PostgreSQL user. Regent knows nothing about its repositories or
//! encryption, and only controls the type of a backup and whether it may apply the retention policy.

mod archiver;
pub(super) mod backup;
pub(super) mod catalog;
mod chains;
#[cfg(test)]
mod chains_tests;
mod conformance;
mod findings;
mod foreign;
#[cfg(test)]
mod foreign_tests;
mod histories;
mod maintenance;
#[cfg(test)]
mod model_tests;
pub(super) mod owner;
pub(super) mod route;
mod taking;
#[cfg(test)]
mod tests;
mod wal_scan;
mod window;
#[cfg(test)]
mod window_tests;
pub(super) mod writer;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use regent_core::backup::BackupType;
use tokio::sync::Mutex;

use super::options::{BackupArchiveOptions, PostgresOptions};
use super::programs::{FinishedProgram, PostgresPrograms};
use crate::error::DiskError;
use backup::RetentionMode;
use catalog::ArchiveCatalog;

pub use backup::ArchivedBackup;
pub use conformance::BackupContractViolation;
pub use taking::{BackupAttempt, BackupListing, BackupProgress, BackupProgressSink};

/// Timeout for backups and restores. Terabytes take hours, so a program that takes longer than this
/// is hung.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Timeout for the other subcommands. Listing a remote repository can take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of warnings reported for one call.
const MAX_WARNINGS: usize = 8;

/// Returns the distinct lines that a successful call wrote to stderr.
fn warnings(err: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let lines = err.lines().map(str::trim).filter(|line| !line.is_empty() && seen.insert(*line));
    lines.take(MAX_WARNINGS).map(str::to_owned).collect()
}

fn warnings_or_failure(ended: &FinishedProgram, call: &str) -> Result<Vec<String>, DiskError> {
    if ended.ok { Ok(warnings(&ended.stderr)) } else { Err(ended.failure(call)) }
}

/// Quotes `text` for a shell command in a PostgreSQL setting, where `%` must be escaped too.
pub(super) fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''").replace('%', "%%"))
}

impl BackupArchiveOptions {
    fn environment(&self, options: &PostgresOptions) -> [(&'static str, String); 4] {
        let sockets = options.socket_dir.as_deref().unwrap_or(Path::new(""));
        [
            ("REGENT_SERVICE", self.service.clone()),
            ("REGENT_DATA_DIR", options.data_dir.display().to_string()),
            ("REGENT_PORT", options.port.to_string()),
            ("REGENT_SOCKET_DIR", sockets.display().to_string()),
        ]
    }

    /// Returns the shell command, without the subcommand, with which PostgreSQL calls the program.
    /// It uses `$PWD` as the data directory, because a staged copy is renamed when it replaces the
    /// old data.
    pub(super) fn command(&self, options: &PostgresOptions) -> String {
        let env = self.environment(options).map(|(key, value)| match key {
            "REGENT_DATA_DIR" => format!("{key}=\"$PWD\""),
            _ => format!("{key}={}", shell_quote(&value)),
        });
        let words = env.into_iter().chain(self.program.iter().map(|it| shell_quote(it)));
        words.collect::<Vec<_>>().join(" ")
    }

    /// Runs a subcommand and returns its warnings. If the caller is cancelled, the program and all
    /// its children are killed.
    async fn run(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        verb: &[&OsStr],
        within: Duration,
    ) -> Result<Vec<String>, DiskError> {
        let (program, args) = self.command_line(verb)?;
        let env = self.environment(options);
        let env: Vec<_> = env.iter().map(|(key, value)| (*key, OsStr::new(value))).collect();
        let turn = Arc::new(Mutex::new(())).lock_owned().await;
        let ended = programs.run_exclusive(turn, program, &args, &env, within).await?;
        warnings_or_failure(&ended, &format!("{program} {}", verb[0].display()))
    }

    /// Takes a base backup and returns the warnings. `copied` receives the percentages that the
    /// program reports. The type and the retention choice are passed in the environment, so that a
    /// program that does not support them still takes a backup.
    async fn back_up(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        (kind, retention): (BackupType, RetentionMode),
        copied: impl Fn(u32),
    ) -> Result<Vec<String>, DiskError> {
        let (of_backups, of_wal) = match retention {
            RetentionMode::Apply => ("apply", "apply"),
            RetentionMode::KeepWal => ("apply", "skip"),
            RetentionMode::Skip => ("skip", "skip"),
        };
        let (program, args) = self.command_line(&["backup".as_ref()])?;
        let env = self.environment(options);
        let env = env.iter().map(|(key, value)| (*key, value.as_str()));
        let more = [
            ("REGENT_RETENTION", of_backups),
            ("REGENT_WAL_RETENTION", of_wal),
            ("REGENT_BACKUP_TYPE", kind.as_str()),
        ];
        let env: Vec<_> = env.chain(more).map(|(key, value)| (key, OsStr::new(value))).collect();
        let is_progress = |line: &str| {
            let percent = line.strip_prefix("progress ").and_then(|it| it.parse::<u32>().ok());
            percent.inspect(|percent| copied(100.min(*percent))).is_some()
        };
        let ended =
            programs.run_following(program, &args, &env, TRANSFER_TIMEOUT, is_progress).await?;
        warnings_or_failure(&ended, &format!("{program} backup"))
    }

    fn command_line<'w>(
        &'w self,
        verb: &[&'w OsStr],
    ) -> Result<(&'w str, Vec<&'w OsStr>), DiskError> {
        let empty = || DiskError::Setting("backup.program is empty".to_owned());
        let (program, first) = self.program.split_first().ok_or_else(empty)?;
        Ok((program, first.iter().map(OsStr::new).chain(verb.iter().copied()).collect()))
    }

    /// Lists the contents of the archive.
    pub(super) async fn list(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<ArchiveCatalog, DiskError> {
        let (program, args) = self.command_line(&["list".as_ref()])?;
        let env = self.environment(options);
        let env: Vec<_> = env.iter().map(|(key, value)| (*key, OsStr::new(value))).collect();
        let (mut catalog, mut unread) = (ArchiveCatalog::default(), None);
        let take = |line: &str| {
            if catalog.parse_line(line).is_none() {
                unread.get_or_insert(line.to_owned());
            }
        };
        let ended = programs.run_lines(program, &args, &env, COMMAND_TIMEOUT, take).await?;
        catalog.resolve_chains();
        catalog.warnings.extend(warnings(&ended.stderr));
        match unread {
            _ if !ended.ok => Err(ended.failure(&format!("{program} list"))),
            Some(line) => {
                Err(DiskError::Setting(format!("unexpected output from {program} list: {line:?}")))
            }
            None => Ok(catalog),
        }
    }

    /// Checks that the program can back up the cluster that `options` describes.
    pub(super) async fn check(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
    ) -> Result<(), DiskError> {
        self.run(options, programs, &["check".as_ref()], COMMAND_TIMEOUT).await.map(drop)
    }

    /// Writes a backup into the empty data directory of `options`, and returns the warnings.
    pub(super) async fn restore(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        id: &str,
    ) -> Result<Vec<String>, DiskError> {
        self.run(options, programs, &["restore".as_ref(), id.as_ref()], TRANSFER_TIMEOUT).await
    }

    /// Restores a backup into a non-empty directory, fetching only the files that differ.
    pub(super) async fn update(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        id: &str,
    ) -> Result<Vec<String>, DiskError> {
        self.run(options, programs, &["update".as_ref(), id.as_ref()], TRANSFER_TIMEOUT).await
    }

    /// Writes a file of the archive to `to`.
    pub(super) async fn fetch(
        &self,
        options: &PostgresOptions,
        programs: &PostgresPrograms,
        name: &str,
        to: &Path,
    ) -> Result<(), DiskError> {
        self.run(
            options,
            programs,
            &["fetch".as_ref(), name.as_ref(), to.as_ref()],
            COMMAND_TIMEOUT,
        )
        .await
        .map(drop)
    }
}
