//! Supplies archived WAL to a sandboxed server during recovery.
//!
//! The backup program needs the network and its own directories, so the agent runs it. The server's
//! `restore_command` only requests each file through a pair of named pipes. PostgreSQL treats any
//! failure of that command as the end of the archive, so this module records real failures to
//! enforce the exact recovery target rule (R7).

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::Mode;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;

use super::error::refused;
use super::staged_copy::StagedCopy;
use crate::capability::CutoverPhaseError;
use crate::error::DiskError;
use crate::postgres::archive::backup::segment_of;
use crate::postgres::archive::route::RestoreRoute;
use crate::postgres::archive::shell_quote;
use crate::postgres::basebackup::layout;
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};
use crate::postgres::pgdata::durable;
use crate::postgres::wal::timeline_history;

/// Delays before the retries for a segment that the archive lists.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(3)];

/// Returns the directory of the named pipes, to which the sandboxed server may write.
pub(super) fn pipe_dir(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("feed")
}

/// Serves a recovering server's requests for the WAL files of one restore.
pub(super) struct WalFeed<'f> {
    copy: &'f StagedCopy,
    archive: &'f BackupArchiveOptions,
    route: &'f RestoreRoute,
    /// The instance's own WAL directory, which has recent WAL that is not archived yet.
    recent_wal_dir: Option<PathBuf>,
    requests: BufReader<pipe::Receiver>,
    answers: pipe::Sender,
    /// The highest segment number that the server has requested.
    highest_requested: u64,
    /// Description of the first segment that the archive lists but that could not be delivered.
    first_failure: Option<String>,
    /// Names of the files that [`Self::duplicate_fork_segment`] created.
    duplicate_segments: Vec<String>,
}

fn pipe_error(path: &Path) -> impl FnOnce(std::io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { what: "pass WAL through", path, source }
}

impl<'f> WalFeed<'f> {
    pub fn new(
        copy: &'f StagedCopy,
        (archive, route): (&'f BackupArchiveOptions, &'f RestoreRoute),
        recent_wal_dir: Option<PathBuf>,
    ) -> Result<Self, DiskError> {
        let (dir, owner) = (pipe_dir(&copy.options), copy.programs.owner);
        layout::remove_tree(&dir)?;
        durable::make_dir(&dir, owner)?;
        let open = || {
            let [requests, answers] = ["asks", "answers"].map(|name| dir.join(name));
            for path in [&requests, &answers] {
                nix::unistd::mkfifo(path, Mode::S_IRUSR | Mode::S_IWUSR)?;
                std::os::unix::fs::chown(path, owner.unzip().0, owner.unzip().1)?;
            }
            // Open both ends, so that each pipe stays open between invocations of
            // `restore_command`.
            let mut both = pipe::OpenOptions::new();
            both.read_write(true);
            Ok((BufReader::new(both.open_receiver(requests)?), both.open_sender(answers)?))
        };
        let (requests, answers) = open().map_err(pipe_error(&dir))?;
        Ok(Self {
            copy,
            archive,
            route,
            recent_wal_dir,
            requests,
            answers,
            highest_requested: 0,
            first_failure: None,
            duplicate_segments: Vec::new(),
        })
    }

    /// The server's `restore_command`.
    pub fn restore_command(&self) -> String {
        let dir = shell_quote(&pipe_dir(&self.copy.options).display().to_string());
        format!("echo %f >{dir}/asks && read found <{dir}/answers && test $found = true")
    }

    /// Serves the server's requests. Returns only if the pipes fail.
    pub async fn serve(&mut self) -> CutoverPhaseError {
        loop {
            let mut name = String::new();
            let answered = async {
                self.requests.read_line(&mut name).await?;
                let is_there = self.fetch_file(name.trim()).await;
                if is_there {
                    self.duplicate_fork_segment(name.trim()).map_err(std::io::Error::other)?;
                }
                let answer = format!("{is_there}\n");
                self.answers.write_all(answer.as_bytes()).await
            };
            if let Err(source) = answered.await {
                return pipe_error(&pipe_dir(&self.copy.options))(source).into();
            }
        }
    }

    async fn fetch_file(&mut self, name: &str) -> bool {
        let (StagedCopy { options, programs }, RestoreRoute { line, segment_bytes, .. }) =
            (self.copy, self.route);
        let number = segment_of(name, *segment_bytes);
        let is_history =
            name.strip_suffix(".history").is_some_and(|it| u32::from_str_radix(it, 16).is_ok());
        // Refuse files of other timelines. PostgreSQL would fall back to an older timeline's
        // segment, whose content differs after the fork.
        if !is_history
            && number.is_none_or(|number| line.segment_file_name(number, *segment_bytes) != name)
        {
            return false;
        }
        self.highest_requested = self.highest_requested.max(number.unwrap_or(0));
        if let Some(refusal) = &self.route.foreign_wal_error
            && number.is_some_and(|number| number > self.route.last_archived)
        {
            if !self.route.may_end_with_backup {
                self.first_failure.get_or_insert_with(|| refusal.clone());
            }
            return false;
        }
        let to = options.data_dir.join(if is_history {
            "pg_wal/RECOVERYHISTORY"
        } else {
            "pg_wal/RECOVERYXLOG"
        });
        let is_listed = number.is_some_and(|number| number <= self.route.last_archived);
        let mut pauses = RETRY_DELAYS.into_iter().filter(|_| is_listed);
        loop {
            let Err(error) = self.archive.fetch(options, programs, name, &to).await else {
                return true;
            };
            let _ = tokio::fs::remove_file(&to).await;
            if let Some(recent) = &self.recent_wal_dir
                && tokio::fs::copy(recent.join(name), &to).await.is_ok()
            {
                let (uid, gid) = programs.owner.unzip();
                return std::os::unix::fs::chown(&to, uid, gid).is_ok();
            }
            // PostgreSQL needs the target timeline's history file, which an archive that was
            // started later lacks.
            if name == timeline_history::file_name(line.timeline) {
                return durable::write_unsynced(&to, &line.to_file_text(), programs.owner).is_ok();
            }
            let Some(pause) = pauses.next() else {
                if is_listed {
                    self.first_failure.get_or_insert(format!(
                        "the WAL segment {name} cannot be fetched: {error}"
                    ));
                }
                return false;
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Copies a segment that contains a timeline fork to the name of each timeline that ends in it.
    /// PostgreSQL rereads a prepared transaction's record under its original timeline's file name,
    /// which no archive has.
    fn duplicate_fork_segment(&mut self, name: &str) -> Result<(), DiskError> {
        let RestoreRoute { line, segment_bytes, .. } = self.route;
        let (dir, owner) = (self.copy.options.data_dir.join("pg_wal"), self.copy.programs.owner);
        let number = segment_of(name, *segment_bytes);
        for older in line.ancestors.iter().filter(|it| Some(it.end.0 / segment_bytes) == number) {
            let twin = format!("{:08X}{}", older.timeline, &name[8..]);
            // Mark the duplicate as archived. It contains records of a later timeline and must
            // never reach the archive.
            durable::write_unsynced(&dir.join(format!("archive_status/{twin}.done")), "", owner)?;
            durable::copy(&dir.join("RECOVERYXLOG"), &dir.join(&twin), owner)?;
            self.duplicate_segments.push(twin);
        }
        Ok(())
    }

    /// Removes the duplicated fork segments after the replay, whose last checkpoint has saved all
    /// prepared transactions.
    pub fn remove_duplicate_segments(&self) -> Result<(), DiskError> {
        let dir = self.copy.options.data_dir.join("pg_wal");
        self.duplicate_segments.iter().try_for_each(|twin| {
            durable::remove(&dir.join(twin))?;
            durable::remove(&dir.join(format!("archive_status/{twin}.done")))
        })
    }

    /// Returns the reason why the replay stopped early, if the archive is the cause.
    pub fn archive_failure(&self) -> Option<CutoverPhaseError> {
        self.first_failure.as_ref().map(refused)
    }

    /// Fails unless the server has read every archived segment to its end, which it shows by
    /// requesting the following segment.
    pub fn check_fully_replayed(&self) -> Result<(), CutoverPhaseError> {
        let RestoreRoute { line, segment_bytes, last_archived, .. } = self.route;
        match self.archive_failure() {
            Some(error) => Err(error),
            None if self.highest_requested > *last_archived => Ok(()),
            None => Err(refused(format!(
                "replay stopped before the end of the archive: WAL segment {} is damaged",
                line.segment_file_name(self.highest_requested, *segment_bytes)
            ))),
        }
    }
}
