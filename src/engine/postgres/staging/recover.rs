//! Point-in-time recovery of a staged copy: starts from a base backup or a delayed standby, and
//! replays WAL up to a target.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::calendar::format_utc;
use regent_core::role::Lsn;
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::error::refused;
use super::feed::WalFeed;
use super::newest_commit::NewestCommit;
use super::progress_estimate::ProgressEstimator;
use super::sandbox::NetworkAccess;
use super::server::{CommandLineSettings, StagedServer};
use super::staged_copy::StagedCopy;
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::orders::CopySourceServer;
use crate::postgres::archive::backup::segment_of;
use crate::postgres::archive::route::RestoreRoute;
use crate::postgres::archive::{shell_quote, writer};
use crate::postgres::basebackup::{layout, paths, writeback};
use crate::postgres::config::host_files;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::BackupArchiveOptions;
use crate::postgres::pgdata::{durable, pg_control, pg_rewind};
use crate::postgres::wal::timeline_history;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Start of the error message for WAL that ends before the target. An older backup would not help
/// in this case.
const WAL_ENDS_PREFIX: &str = "the WAL ends before";

/// Amount of replayed WAL that a copy retains, so that the transactions open at the target can be
/// inspected.
const WAL_KEEP_SIZE: &str = "256MB";

/// The point at which a replay stops.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplayTarget {
    /// The latest commit time to replay. `None` means the end of the WAL.
    pub to: Option<WallMs>,
    /// If set, the replay stops just before the record at this LSN instead.
    pub before: Option<Lsn>,
}

/// The running server of a copy whose replay has ended at or before its target.
pub(super) struct RecoveredCopy {
    pub server: StagedServer,
    /// LSN at which the replay began. It ended at `fork`.
    pub redo: Lsn,
    pub fork: Lsn,
    pub newest_commit: NewestCommit,
}

impl StagedCopy {
    /// Restores a backup into the copy and configures it to reject clients. Returns the backup
    /// program's warnings and the backup's `archive_timeout`.
    pub(super) async fn restore(
        &self,
        archive: &BackupArchiveOptions,
        route: &RestoreRoute,
        progress: ProgressCallback<'_>,
    ) -> Result<(Vec<String>, Option<Duration>), CutoverPhaseError> {
        let (options, programs, backup) = (&self.options, &self.programs, &route.backup);
        let dir = &options.data_dir;
        durable::make_dir(dir, programs.owner)?;
        let work = archive.restore(options, programs, &backup.id);
        let (estimator, work) =
            (ProgressEstimator::begin(), writeback::with_periodic_sync(vec![dir.clone()], work));
        tokio::pin!(work);
        let warnings = loop {
            tokio::select! {
                done = &mut work => break done?.map_err(|error| with_backup_advice(&error.into(), route))?,
                bytes = poll_dir_size(dir) => {
                    let so_far = estimator.update(bytes, backup.bytes);
                    progress(format!("restoring backup {}: {so_far}", backup.id));
                }
            }
        };
        let archive_timeout = writer::timeout_in_backup(dir)?;
        self.make_wal_dir()?;
        host_files::restore_saved(options, programs, dir).await?;
        pg_rewind::finalize_copy(options, programs)?;
        let warnings = warnings.iter().map(|it| format!("warning from the backup program: {it}"));
        Ok((warnings.collect(), archive_timeout))
    }

    /// Creates the copy's WAL directory, on this host's WAL disk if it has one.
    pub(super) fn make_wal_dir(&self) -> Result<(), crate::DiskError> {
        let (options, programs, dir) = (&self.options, &self.programs, &self.options.data_dir);
        // A backup may contain the `pg_wal` link of the host that took it, whose target does not
        // belong to this copy.
        let link = dir.join("pg_wal");
        if link.is_symlink() {
            durable::remove(&link)?;
            durable::make_dir(&link, programs.owner)?;
        }
        if let Some(wal) = layout::create_initial_wal_dir(options, programs.owner)? {
            layout::remove_tree(&link)?;
            std::os::unix::fs::symlink(&wal, &link).map_err(|source| crate::DiskError::Io {
                what: "link",
                path: link,
                source,
            })?;
        }
        durable::make_dir(&dir.join("pg_wal/archive_status"), programs.owner)
    }

    /// Recovers the copy with WAL from the archive, and from `recent` for WAL that is not archived
    /// yet. Also returns a warning if the WAL ended with the backup, before the target.
    pub(super) async fn recover_archived(
        &self,
        (archive, route, recent): (&BackupArchiveOptions, &RestoreRoute, Option<PathBuf>),
        (target, least): (ReplayTarget, u32),
        reach: NetworkAccess,
        progress: ProgressCallback<'_>,
    ) -> Result<(RecoveredCopy, Option<String>), CutoverPhaseError> {
        let start = NewestCommit::of_backup(self, route.backup.finished_at).await?;
        let (mut feed, estimator) =
            (WalFeed::new(self, (archive, route), recent)?, ProgressEstimator::begin());
        let (from, timeline) =
            ((feed.restore_command(), route.line.timeline), least.max(route.newest_timeline + 1));
        let tell =
            |server: &StagedServer, stall: Option<String>| {
                let (bytes, total) = replay_progress(server, route);
                progress(stall.unwrap_or_else(|| {
                    format!("replaying WAL: {}", estimator.update(bytes, total))
                }));
            };
        let replay = async {
            match (
                self.recover(start, from.clone(), (target, timeline), reach, tell).await,
                target.to,
            ) {
                // PostgreSQL recognizes a target time only at a later commit, and this WAL has
                // none. A second start without a target finds the WAL replayed and ends recovery
                // there.
                (Err(error), Some(to)) if route.may_end_with_backup && is_end_of_wal(&error) => {
                    let done = self
                        .recover(start, from, (ReplayTarget::default(), timeline), reach, tell)
                        .await?;
                    done.newest_commit.require_not_after(to, "the restored copy")?;
                    Ok((done, true))
                }
                (done, _) => Ok((done?, false)),
            }
        };
        let done: Result<_, CutoverPhaseError> = tokio::select! {
            done = replay => done,
            error = feed.serve() => Err(error),
        };
        let (done, ends_with_backup) = done.map_err(|error| match feed.archive_failure() {
            Some(failure) => failure,
            None if is_end_of_wal(&error) => error,
            None => with_backup_advice(&error, route),
        })?;
        feed.remove_duplicate_segments()?;
        if target.to.is_none() || ends_with_backup {
            feed.check_fully_replayed()?;
        }
        let shortfall = ends_with_backup.then(|| {
            format!(
                "the WAL ends with backup {}, so commits of the last seconds before {} may be missing",
                route.backup.id,
                format_utc(route.backup.finished_at)
            )
        });
        Ok((done, shortfall))
    }

    /// Replays from the state `start` to the target or the end of the WAL, and starts `timeline`
    /// there. Fails if the result may contain a commit after the target time.
    pub(super) async fn recover(
        &self,
        start: NewestCommit,
        (command, line): (String, u32),
        (ReplayTarget { to, before }, timeline): (ReplayTarget, u32),
        reach: NetworkAccess,
        tell: impl Fn(&StagedServer, Option<String>),
    ) -> Result<RecoveredCopy, CutoverPhaseError> {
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
                ("recovery_target_time", format_utc(to).replace('T', " ").replace('Z', "+00")),
                ("wal_keep_size", WAL_KEEP_SIZE.to_owned()),
            ]),
            (None, None) => {}
        }
        // An empty `archive_command` keeps the new timeline's files until the instance's own server
        // archives them.
        settings.extend([("archive_mode", "on".to_owned()), ("archive_command", String::new())]);
        let mut server =
            StagedServer::start(&self.options, &self.programs, reach, settings).await?;
        server
            .wait_with_callback("true", tell)
            .await
            .map_err(|error| explain_unreached_target(error, to))?;
        timeline_history::remove_placeholders(dir, 0)?;
        let begun = pg_control::read(dir, &self.programs).await?.timeline;
        let begun = crate::postgres::wal::pg_wal::newest_timeline(dir, begun)?;
        // Only the replay can determine which timeline contains the target time, because commit
        // times are not monotonic.
        let line = timeline_history::correct_history_file(dir, begun, owner)?;
        let parent = line.ancestors.last();
        let fork =
            parent.ok_or_else(|| refused("the restored copy did not start a new timeline"))?.end;
        let newest_commit = start.after_replay(&server).await?;
        if let Some(to) = to {
            newest_commit.require_not_after(to, "the restored copy")?;
        }
        Ok(RecoveredCopy { server, redo, fork, newest_commit })
    }

    /// Copies the WAL that a delayed standby has received into `into`, and returns its newest timeline.
    pub(super) async fn fetch_standby_wal(
        &self,
        source: &CopySourceServer,
        into: &Path,
    ) -> Result<u32, CutoverPhaseError> {
        let by = || Instant::now() + QUERY_TIMEOUT;
        let link = SqlSession::connect_remote(&self.options, source, QUERY_TIMEOUT, by()).await?;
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

/// Returns the settings for a replay along the timeline `line`. With `hot_standby` off, no setting
/// has to be as high as on the primary.
pub(super) fn replay_settings(command: String, line: u32) -> CommandLineSettings {
    CommandLineSettings::from([
        ("restore_command", command),
        ("recovery_target_timeline", line.to_string()),
        ("recovery_target_action", "promote".to_owned()),
        ("hot_standby", "off".to_owned()),
    ])
}

/// Returns a `restore_command` that copies WAL from `dir`.
pub(super) fn restore_command_for_dir(dir: &Path) -> String {
    format!("cp {}/%f %p 2>/dev/null", shell_quote(&dir.display().to_string()))
}

/// Returns the bytes of the restore's WAL segments that the server has replayed, and their total.
pub(super) fn replay_progress(server: &StagedServer, route: &RestoreRoute) -> (u64, u64) {
    let (tail, size, (first, last)) = (server.log_tail(), route.segment_bytes, route.segments);
    let names = tail.split("restored log file \"").skip(1);
    let at = names.filter_map(|rest| segment_of(rest.get(..24)?, size)).last().unwrap_or(first);
    (at.saturating_sub(first) * size, (last + 1 - first) * size)
}

async fn poll_dir_size(dir: &Path) -> u64 {
    let (dir, begun) = (dir.to_owned(), Instant::now());
    let bytes = regent_tasks::spawn_blocking(move || paths::bytes_below(&dir)).await;
    // Poll less often when measuring is slow, as in a directory with a million files.
    tokio::time::sleep(PROGRESS_INTERVAL.max(begun.elapsed() * 10)).await;
    bytes.unwrap_or(0)
}

fn is_end_of_wal(error: &CutoverPhaseError) -> bool {
    error.to_string().starts_with(WAL_ENDS_PREFIX)
}

fn explain_unreached_target(error: CutoverPhaseError, to: Option<WallMs>) -> CutoverPhaseError {
    match to.filter(|_| error.to_string().contains("before configured recovery target")) {
        Some(to) => refused(format!(
            "{WAL_ENDS_PREFIX} {}: a segment is missing, or nothing has committed since (PostgreSQL needs \
             a later commit to recognize the target time)",
            format_utc(to)
        )),
        None => error,
    }
}

/// Adds advice on which backup to try next to an error that the backup may have caused.
pub(super) fn with_backup_advice(
    error: &CutoverPhaseError,
    route: &RestoreRoute,
) -> CutoverPhaseError {
    CutoverPhaseError::Refused(vec![error.with_causes(), route.failure_advice()])
}
