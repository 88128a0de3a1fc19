//! A copy of an earlier state: a base backup or a delayed standby, and WAL up to a moment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::calendar::utc;
use regent_core::role::Lsn;
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::error::refused;
use super::feed::Feed;
use super::newest_commit::NewestCommit;
use super::pace::Pace;
use super::place::Copy;
use super::sandbox::Reach;
use super::server::{Server, Settings};
use crate::capability::{Progress, StageError};
use crate::orders::Source;
use crate::postgres::archive::backup::segment_of;
use crate::postgres::archive::route::Route;
use crate::postgres::archive::{word, writer};
use crate::postgres::basebackup::{layout, paths, writeback};
use crate::postgres::config::host_files;
use crate::postgres::connection::link::{Link, get};
use crate::postgres::options::Archive;
use crate::postgres::pgdata::{durable, pg_control, pg_rewind};
use crate::postgres::wal::timeline_history;

const TELL: Duration = Duration::from_millis(250);
const QUESTION: Duration = Duration::from_secs(60);

/// An older backup does not help against this failure.
const WAL_ENDS: &str = "the WAL ends before";

/// The WAL that a copy keeps of its replay, for a look at the transactions that were open at its end.
const KEPT_WAL: &str = "256MB";

/// Where a replay ends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Target {
    /// The last moment whose commits are replayed; `None`: the end of the WAL.
    pub to: Option<WallMs>,
    /// An earlier record before which it stops instead.
    pub before: Option<Lsn>,
}

/// The server of a copy whose replay has ended, and not after its target.
pub(super) struct Recovered {
    pub server: Server,
    /// Where the replay has begun and ended.
    pub redo: Lsn,
    pub fork: Lsn,
    pub newest: NewestCommit,
}

impl Copy {
    /// Has the backup program write a backup, and closes the copy. Returns the program's warnings, and the
    /// backup's `archive_timeout`.
    pub(super) async fn restore(
        &self,
        archive: &Archive,
        route: &Route,
        progress: Progress<'_>,
    ) -> Result<(Vec<String>, Option<Duration>), StageError> {
        let (options, programs, backup) = (&self.options, &self.programs, &route.backup);
        let dir = &options.data_dir;
        durable::make_dir(dir, programs.owner)?;
        let work = archive.restore(options, programs, &backup.id);
        let (pace, work) = (Pace::begin(), writeback::during(vec![dir.clone()], work));
        tokio::pin!(work);
        let warnings = loop {
            tokio::select! {
                done = &mut work => break done?.map_err(|error| advised(&error.into(), route))?,
                bytes = measure(dir) => {
                    let so_far = pace.at(bytes, backup.bytes);
                    progress(format!("restoring backup {}: {so_far}", backup.id));
                }
            }
        };
        let archive_timeout = writer::timeout_in_backup(dir)?;
        self.make_wal_dir()?;
        host_files::put_back(options, programs, dir).await?;
        pg_rewind::close_copy(options, programs)?;
        let warnings = warnings.iter().map(|it| format!("warning from the backup program: {it}"));
        Ok((warnings.collect(), archive_timeout))
    }

    /// Gives the copy a directory for its WAL, on the disk that this host has for that.
    pub(super) fn make_wal_dir(&self) -> Result<(), crate::DiskError> {
        let (options, programs, dir) = (&self.options, &self.programs, &self.options.data_dir);
        // A backup may have the link of the host that took it. The directory there is not the copy's.
        let link = dir.join("pg_wal");
        if link.is_symlink() {
            durable::remove(&link)?;
            durable::make_dir(&link, programs.owner)?;
        }
        if let Some(wal) = layout::first_wal_dir(options, programs.owner)? {
            layout::remove_tree(&link)?;
            std::os::unix::fs::symlink(&wal, &link).map_err(|source| crate::DiskError::Io {
                what: "link",
                path: link,
                source,
            })?;
        }
        durable::make_dir(&dir.join("pg_wal/archive_status"), programs.owner)
    }

    /// As [`Self::recover`], along a route through the archive. `recent` has WAL that is not archived yet.
    /// Also returns a warning if the replay has ended with the backup's WAL, before the target.
    pub(super) async fn recover_archived(
        &self,
        (archive, route, recent): (&Archive, &Route, Option<PathBuf>),
        (target, least): (Target, u32),
        reach: Reach,
        progress: Progress<'_>,
    ) -> Result<(Recovered, Option<String>), StageError> {
        let start = NewestCommit::of_backup(self, route.backup.ended).await?;
        let (mut feed, pace) = (Feed::new(self, (archive, route), recent)?, Pace::begin());
        let (from, timeline) =
            ((feed.command(), route.line.timeline), least.max(route.newest_timeline + 1));
        let tell = |server: &Server, stall: Option<String>| {
            let (bytes, total) = replayed(server, route);
            progress(stall.unwrap_or_else(|| format!("replaying WAL: {}", pace.at(bytes, total))));
        };
        let replay = async {
            match (
                self.recover(start, from.clone(), (target, timeline), reach, tell).await,
                target.to,
            ) {
                // PostgreSQL reaches a target time only at a later commit, and this WAL has none. The second
                // start finds the WAL replayed, and ends the recovery there.
                (Err(error), Some(to)) if route.may_end_with_backup && is_end_of_wal(&error) => {
                    let done = self
                        .recover(start, from, (Target::default(), timeline), reach, tell)
                        .await?;
                    done.newest.demand_not_after(to, "the restored copy")?;
                    Ok((done, true))
                }
                (done, _) => Ok((done?, false)),
            }
        };
        let done: Result<_, StageError> = tokio::select! {
            done = replay => done,
            error = feed.serve() => Err(error),
        };
        let (done, ends_with_backup) = done.map_err(|error| match feed.failure() {
            Some(failure) => failure,
            None if is_end_of_wal(&error) => error,
            None => advised(&error, route),
        })?;
        feed.remove_twins()?;
        if target.to.is_none() || ends_with_backup {
            feed.is_exhausted()?;
        }
        let shortfall = ends_with_backup.then(|| {
            format!(
                "the WAL ends with backup {}, so commits of the last seconds before {} may be missing",
                route.backup.id,
                utc(route.backup.ended)
            )
        });
        Ok((done, shortfall))
    }

    /// Replays from the state `start` to the moment, or to the end of the WAL, and begins `timeline` there.
    /// Fails if the result may contain a commit after the moment.
    pub(super) async fn recover(
        &self,
        start: NewestCommit,
        (command, line): (String, u32),
        (Target { to, before }, timeline): (Target, u32),
        reach: Reach,
        tell: impl Fn(&Server, Option<String>),
    ) -> Result<Recovered, StageError> {
        let (dir, owner) = (&self.options.data_dir, self.programs.owner);
        durable::remove(&dir.join("standby.signal"))?;
        durable::write(&dir.join("recovery.signal"), "", owner)?;
        let redo = pg_control::read(dir, &self.programs).await?.redo;
        timeline_history::reserve(dir, line, timeline, owner)?;
        let mut settings = replay_settings(command, line);
        match (before, to) {
            (Some(before), _) => settings.extend([
                ("recovery_target_lsn", before.to_string()),
                ("recovery_target_inclusive", "off".to_owned()),
            ]),
            (None, Some(to)) => settings.extend([
                ("recovery_target_time", utc(to).replace('T', " ").replace('Z', "+00")),
                ("wal_keep_size", KEPT_WAL.to_owned()),
            ]),
            (None, None) => {}
        }
        // The new timeline's files wait for the archiver of the instance's own server.
        settings.extend([("archive_mode", "on".to_owned()), ("archive_command", String::new())]);
        let mut server = Server::start(&self.options, &self.programs, reach, settings).await?;
        server.wait("true", tell).await.map_err(|error| explained(error, to))?;
        timeline_history::unreserve(dir, 0)?;
        let begun = pg_control::read(dir, &self.programs).await?.timeline;
        let begun = crate::postgres::wal::pg_wal::newest_timeline(dir, begun)?;
        // Only the replay finds the timeline that holds the moment: the times of commits need not rise.
        let line = timeline_history::correct(dir, begun, owner)?;
        let parent = line.ancestors.last();
        let fork =
            parent.ok_or_else(|| refused("the restored copy did not start a new timeline"))?.end;
        let newest = start.after_replay(&server).await?;
        if let Some(to) = to {
            newest.demand_not_after(to, "the restored copy")?;
        }
        Ok(Recovered { server, redo, fork, newest })
    }

    /// Copies the WAL that a delayed standby has received into `into`, and returns its newest timeline.
    pub(super) async fn take_wal(&self, source: &Source, into: &Path) -> Result<u32, StageError> {
        let by = || Instant::now() + QUESTION;
        let link = Link::reach(&self.options, source, QUESTION, by()).await?;
        let cluster = pg_control::read(&self.options.data_dir, &self.programs).await?;
        let sql = "SELECT name FROM pg_ls_dir('pg_wal', true, false) name
            WHERE name ~ '^([0-9A-F]{24}|[0-9A-F]{8}\\.history)$' ORDER BY name";
        durable::make_dir(into, self.programs.owner)?;
        let (size, mut timeline) = (cluster.segment_bytes, cluster.timeline);
        for row in link.rows("list the delayed standby's WAL", sql, by()).await? {
            let name: String = get(&row, "name")?;
            if segment_of(&name, size).is_some_and(|number| number < cluster.redo.0 / size) {
                continue;
            }
            timeline = timeline.max(u32::from_str_radix(&name[..8], 16).unwrap_or(0));
            let sql = format!("SELECT pg_read_binary_file('pg_wal/{name}') AS bytes");
            let (row, path) =
                (link.row("read the delayed standby's WAL", &sql, by()).await?, into.join(&name));
            let written = std::fs::write(&path, get::<&[u8]>(&row, "bytes")?).and_then(|()| {
                let (uid, gid) = self.programs.owner.unzip();
                std::os::unix::fs::chown(&path, uid, gid)
            });
            written.map_err(|source| crate::DiskError::Io { what: "write", path, source })?;
        }
        Ok(timeline)
    }
}

/// Settings for a replay along the timeline `line`. Without readers it needs no setting as high as it was.
pub(super) fn replay_settings(command: String, line: u32) -> Settings {
    Settings::from([
        ("restore_command", command),
        ("recovery_target_timeline", line.to_string()),
        ("recovery_target_action", "promote".to_owned()),
        ("hot_standby", "off".to_owned()),
    ])
}

/// A `restore_command` that reads a directory.
pub(super) fn from_dir(dir: &Path) -> String {
    format!("cp {}/%f %p 2>/dev/null", word(&dir.display().to_string()))
}

/// The bytes of the segments of `route` that a server has replayed, and their total.
pub(super) fn replayed(server: &Server, route: &Route) -> (u64, u64) {
    let (tail, size, (first, last)) = (server.tail(), route.segment_bytes, route.segments);
    let names = tail.split("restored log file \"").skip(1);
    let at = names.filter_map(|rest| segment_of(rest.get(..24)?, size)).last().unwrap_or(first);
    (at.saturating_sub(first) * size, (last + 1 - first) * size)
}

async fn measure(dir: &Path) -> u64 {
    let (dir, begun) = (dir.to_owned(), Instant::now());
    let bytes = regent_tasks::spawn_blocking(move || paths::bytes_below(&dir)).await;
    // A directory with a million files is looked at less often.
    tokio::time::sleep(TELL.max(begun.elapsed() * 10)).await;
    bytes.unwrap_or(0)
}

fn is_end_of_wal(error: &StageError) -> bool {
    error.to_string().starts_with(WAL_ENDS)
}

fn explained(error: StageError, to: Option<WallMs>) -> StageError {
    match to.filter(|_| error.to_string().contains("before configured recovery target")) {
        Some(to) => refused(format!(
            "{WAL_ENDS} {}: a segment is missing, or nothing has committed since (PostgreSQL needs \
             a later commit to recognize the target time)",
            utc(to)
        )),
        None => error,
    }
}

/// A failure that the backup may have caused, with the next backup to try.
pub(super) fn advised(error: &StageError, route: &Route) -> StageError {
    StageError::Refused(vec![error.with_causes(), route.advice()])
}
