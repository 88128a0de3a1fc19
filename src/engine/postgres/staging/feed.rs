//! Brings archived WAL to a server that replays in its sandbox.
//!
//! The backup program needs the network and directories of its own, so this process runs it. The server's
//! `restore_command` only asks, through a pair of pipes. PostgreSQL takes each failure of that command for
//! the end of the archive; the feed knows better, and has the last word (R7).

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::Mode;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;

use super::error::refused;
use super::place::Copy;
use crate::capability::StageError;
use crate::error::DiskError;
use crate::postgres::archive::backup::segment_of;
use crate::postgres::archive::route::Route;
use crate::postgres::archive::word;
use crate::postgres::basebackup::layout;
use crate::postgres::options::{Archive, Options};
use crate::postgres::pgdata::durable;
use crate::postgres::wal::timeline_history;

/// The pauses before further tries for a segment that the archive lists.
const RETRIES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(3)];

/// The directory of the pipes, to which the server may write.
pub(super) fn dir(options: &Options) -> PathBuf {
    options.state_dir.join("feed")
}

/// The WAL of one route.
pub(super) struct Feed<'f> {
    copy: &'f Copy,
    archive: &'f Archive,
    route: &'f Route,
    /// The instance's own WAL directory, which has the minute that is not archived yet.
    recent: Option<PathBuf>,
    asks: BufReader<pipe::Receiver>,
    answers: pipe::Sender,
    /// The highest segment of the route that the server has asked for.
    asked: u64,
    /// A segment that the archive lists and that was not delivered, and why.
    failed: Option<String>,
    /// The names of [`Self::lay_twins`].
    twins: Vec<String>,
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> DiskError {
    let path = path.to_owned();
    move |source| DiskError::Io { what: "pass WAL through", path, source }
}

impl<'f> Feed<'f> {
    pub fn new(
        copy: &'f Copy,
        (archive, route): (&'f Archive, &'f Route),
        recent: Option<PathBuf>,
    ) -> Result<Self, DiskError> {
        let (dir, owner) = (dir(&copy.options), copy.programs.owner);
        layout::remove_tree(&dir)?;
        durable::make_dir(&dir, owner)?;
        let open = || {
            let [asks, answers] = ["asks", "answers"].map(|name| dir.join(name));
            for path in [&asks, &answers] {
                nix::unistd::mkfifo(path, Mode::S_IRUSR | Mode::S_IWUSR)?;
                std::os::unix::fs::chown(path, owner.unzip().0, owner.unzip().1)?;
            }
            // With both ends open, a pipe outlasts each command.
            let mut both = pipe::OpenOptions::new();
            both.read_write(true);
            Ok((BufReader::new(both.open_receiver(asks)?), both.open_sender(answers)?))
        };
        let (asks, answers) = open().map_err(failed(&dir))?;
        Ok(Self {
            copy,
            archive,
            route,
            recent,
            asks,
            answers,
            asked: 0,
            failed: None,
            twins: Vec::new(),
        })
    }

    /// The server's `restore_command`.
    pub fn command(&self) -> String {
        let dir = word(&dir(&self.copy.options).display().to_string());
        format!("echo %f >{dir}/asks && read found <{dir}/answers && test $found = true")
    }

    /// Answers the server. Returns only if the pipes fail.
    pub async fn serve(&mut self) -> StageError {
        loop {
            let mut name = String::new();
            let answered = async {
                self.asks.read_line(&mut name).await?;
                let is_there = self.bring(name.trim()).await;
                if is_there {
                    self.lay_twins(name.trim()).map_err(std::io::Error::other)?;
                }
                let answer = format!("{is_there}\n");
                self.answers.write_all(answer.as_bytes()).await
            };
            if let Err(source) = answered.await {
                return failed(&dir(&self.copy.options))(source).into();
            }
        }
    }

    async fn bring(&mut self, name: &str) -> bool {
        let (Copy { options, programs }, Route { line, segment_bytes, .. }) =
            (self.copy, self.route);
        let number = segment_of(name, *segment_bytes);
        let is_history =
            name.strip_suffix(".history").is_some_and(|it| u32::from_str_radix(it, 16).is_ok());
        // PostgreSQL falls back to the file of an older timeline, which has another history beyond the fork.
        if !is_history && number.is_none_or(|number| line.file_of(number, *segment_bytes) != name) {
            return false;
        }
        self.asked = self.asked.max(number.unwrap_or(0));
        if let Some(refusal) = &self.route.foreign_after
            && number.is_some_and(|number| number > self.route.last_archived)
        {
            if !self.route.may_end_with_backup {
                self.failed.get_or_insert_with(|| refusal.clone());
            }
            return false;
        }
        let to = options.data_dir.join(if is_history {
            "pg_wal/RECOVERYHISTORY"
        } else {
            "pg_wal/RECOVERYXLOG"
        });
        let is_listed = number.is_some_and(|number| number <= self.route.last_archived);
        let mut pauses = RETRIES.into_iter().filter(|_| is_listed);
        loop {
            let Err(error) = self.archive.fetch(options, programs, name, &to).await else {
                return true;
            };
            let _ = tokio::fs::remove_file(&to).await;
            if let Some(recent) = &self.recent
                && tokio::fs::copy(recent.join(name), &to).await.is_ok()
            {
                let (uid, gid) = programs.owner.unzip();
                return std::os::unix::fs::chown(&to, uid, gid).is_ok();
            }
            // PostgreSQL needs the history of its target. An archive that began later lacks it.
            if name == timeline_history::file_name(line.timeline) {
                return durable::write_unsynced(&to, &line.text(), programs.owner).is_ok();
            }
            let Some(pause) = pauses.next() else {
                if is_listed {
                    self.failed.get_or_insert(format!(
                        "the WAL segment {name} cannot be fetched: {error}"
                    ));
                }
                return false;
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Copies the segment of a fork to the name of each timeline that ends in it. PostgreSQL reads the record
    /// of a prepared transaction again, under the name of its own timeline. No archive has that file.
    fn lay_twins(&mut self, name: &str) -> Result<(), DiskError> {
        let Route { line, segment_bytes, .. } = self.route;
        let (dir, owner) = (self.copy.options.data_dir.join("pg_wal"), self.copy.programs.owner);
        let number = segment_of(name, *segment_bytes);
        for older in line.ancestors.iter().filter(|it| Some(it.end.0 / segment_bytes) == number) {
            let twin = format!("{:08X}{}", older.timeline, &name[8..]);
            // A twin has records of a later timeline, so it must never reach the archive.
            durable::write_unsynced(&dir.join(format!("archive_status/{twin}.done")), "", owner)?;
            durable::copy(&dir.join("RECOVERYXLOG"), &dir.join(&twin), owner)?;
            self.twins.push(twin);
        }
        Ok(())
    }

    /// Removes the twins after the replay. Its last checkpoint has saved each prepared transaction.
    pub fn remove_twins(&self) -> Result<(), DiskError> {
        let dir = self.copy.options.data_dir.join("pg_wal");
        self.twins.iter().try_for_each(|twin| {
            durable::remove(&dir.join(twin))?;
            durable::remove(&dir.join(format!("archive_status/{twin}.done")))
        })
    }

    /// Why a replay has stopped early, if the archive is the cause.
    pub fn failure(&self) -> Option<StageError> {
        self.failed.as_ref().map(refused)
    }

    /// Fails unless the server has read each archived segment to its end. It asks for the next one only then.
    pub fn is_exhausted(&self) -> Result<(), StageError> {
        let Route { line, segment_bytes, last_archived, .. } = self.route;
        match self.failure() {
            Some(error) => Err(error),
            None if self.asked > *last_archived => Ok(()),
            None => Err(refused(format!(
                "replay stopped before the end of the archive: WAL segment {} is damaged",
                line.file_of(self.asked, *segment_bytes)
            ))),
        }
    }
}
