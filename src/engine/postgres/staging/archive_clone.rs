//! Clones a standby from the backup archive. It restores the newest backup and replays WAL up to a
//! checkpoint that the primary writes, as the clone freshness rule (D21) requires.
//!
//! Both steps run next to the old data and resume after an interruption. The backup program's
//! `update` fetches only the files that differ from an earlier attempt or from a local copy of the
//! old data.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use regent_core::time::WallMs;
use tokio::time::{Instant, timeout};

use super::error::refused;
use super::feed::WalFeed;
use super::recover;
use super::sandbox::{self, NetworkAccess};
use super::server::StagedServer;
use super::staged_copy::StagedCopy;
use crate::capability::{CloneRequest, CutoverPhaseError};
use crate::error::{DiskError, RebuildError, SqlError};
use crate::facts::{CloneByteProgress, DataGenerationId, PeerPrimaryTimeline};
use crate::postgres::archive::backup::segment_of;
use crate::postgres::archive::route::RestoreRoute;
use crate::postgres::basebackup::freshness::{self, CloneCheckpoint};
use crate::postgres::basebackup::paths::bytes_below;
use crate::postgres::basebackup::{self, PreparedClone, layout, origin, watch, writeback};
use crate::postgres::config::host_files;
use crate::postgres::config::primary_files::PrimaryFiles;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::instance::{CloneFailures, Postgres};
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};
use crate::postgres::pgdata::{durable, lock_files, pg_rewind};
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Marker file in the clone that records that its backup is restored, and for which history. A
/// failover may change the WAL to replay, and the repair of a data difference may make the backup
/// untrustworthy.
const RESTORED_MARKER: &str = "regent.replays";
/// Number of consecutive attempts without progress after which the instance takes a base backup
/// instead.
const MAX_STALLED_ATTEMPTS: u32 = 3;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A replay round that takes longer than this is followed by another, so that the primary need not
/// retain much WAL.
const CAUGHT_UP_TIME: Duration = Duration::from_secs(30);
const LOCAL_COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// One attempt to clone the instance from the archive.
struct ArchiveCloneAttempt<'a> {
    live: &'a Postgres,
    order: &'a CloneRequest,
    archive: &'a BackupArchiveOptions,
    copy: StagedCopy,
    route: RestoreRoute,
    /// The backup must have ended after this time.
    newer_than: Option<WallMs>,
    progress: &'a (dyn Fn(CloneByteProgress) + Sync),
}

impl Postgres {
    /// See [`crate::RebuildOperations::clone_by`].
    pub(crate) async fn clone_archive(
        &self,
        order: &CloneRequest,
        newer_than: Option<WallMs>,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<Option<DataGenerationId>, RebuildError> {
        let has_hope = self.clone_failures.lock().no_progress_count < MAX_STALLED_ATTEMPTS;
        let Some(archive) = self.options.archive.as_ref().filter(|_| has_hope) else {
            return Ok(None);
        };
        let line =
            match self.source_line(&order.primary, QUERY_TIMEOUT).await {
                Ok(line) => line,
                // Fall back to a base backup, which needs only the replication login.
                Err(
                    SqlError::Connect(_) | SqlError::Statement { .. } | SqlError::NoPassword(_),
                ) if self.leave_fork(&order.primary).await.is_ok() => return Ok(None),
                // Do not fall back. No other method works without the primary either, and each
                // would discard the progress made.
                Err(error) => return Err(error.into()),
            };
        let reached = AtomicU64::new(0);
        let progress = |copied: CloneByteProgress| {
            reached.fetch_max(copied.bytes, Relaxed);
            progress(copied);
        };
        let error = match self.restore_beside((archive, newer_than), order, line, &progress).await {
            Ok(Ok(begun)) => return basebackup::install_clone(self, begun).await.map(Some),
            Ok(Err(why)) => {
                tracing::info!(
                    why,
                    "cannot clone this instance from the backup archive; taking a base backup \
                     from a running server instead"
                );
                return Ok(None);
            }
            Err(CutoverPhaseError::Rebuild(
                error @ (RebuildError::NotOurs { .. }
                | RebuildError::InsufficientSpace { .. }
                | RebuildError::LastCopy { .. }),
            )) => return Err(error),
            Err(error) => error.with_causes(),
        };
        let (CloneFailures { no_progress_count, furthest, .. }, reached) =
            (&mut *self.clone_failures.lock(), reached.load(Relaxed));
        *no_progress_count =
            if reached > *furthest + (64 << 20) { 1 } else { *no_progress_count + 1 };
        *furthest = reached.max(*furthest);
        if *no_progress_count >= MAX_STALLED_ATTEMPTS {
            tracing::warn!(
                error,
                "the clone from the archive fails repeatedly; taking a base backup from a running \
                 server instead"
            );
            return Ok(None);
        }
        Err(DiskError::Setting(error).into())
    }

    /// Restores a backup next to the old data and replays its WAL. The inner error is the reason
    /// why the archive cannot be used.
    async fn restore_beside(
        &self,
        (archive, newer_than): (&BackupArchiveOptions, Option<WallMs>),
        order: &CloneRequest,
        PeerPrimaryTimeline { system_identifier, history, oldest_segment }: PeerPrimaryTimeline,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<Result<PreparedClone, String>, CutoverPhaseError> {
        let options = &self.options;
        let listed =
            timeout(options.copy_stall_timeout, archive.list(options, self.programs())).await;
        let catalog = match listed
            .map_err(|_| refused("the backup program does not respond"))
            .and_then(|it| Ok(it?))
        {
            Err(error) if self.clone_failures.lock().furthest == 0 => {
                return Ok(Err(error.with_causes()));
            }
            listed => listed?,
        };
        let link = SqlSession::connect_remote(
            options,
            &order.primary,
            QUERY_TIMEOUT,
            Instant::now() + QUERY_TIMEOUT,
        )
        .await?;
        let size = CloneCheckpoint::read(&link).await?.segment_bytes;
        let refused_segment = failing_segment(&link).await?;
        drop(link);
        if let Some(name) =
            refused_segment.filter(|name| catalog.has_segment(system_identifier, name))
        {
            return Ok(Err(format!(
                "the archive may have another server's WAL in place of {name}: the primary fails \
                 to archive that segment, yet the archive already has it"
            )));
        }
        let Some(oldest) = segment_of(&format!("00000000{oldest_segment}"), size) else {
            return Ok(Err("the primary's oldest WAL segment is unknown".to_owned()));
        };
        let line = TimelineHistory::parse(history.timeline, &history.text);
        let catalog = catalog.without_reused_timelines(system_identifier, &line);
        let route = match catalog.plan_clone_from_archive(
            (system_identifier, line),
            size,
            oldest,
            newer_than,
        ) {
            Ok(route) => route,
            Err(why) => return Ok(Err(why)),
        };
        let origin = origin::inspect_source(options, &order.primary).await?;
        if !origin.tablespaces.is_empty() {
            return Ok(Err("the database has tablespaces".to_owned()));
        }
        let primary_files = PrimaryFiles::read(options, &order.primary).await?;
        let begun =
            basebackup::prepare_clone(self, order, origin, Some(primary_files), true).await?;
        let (data_dir, wal_dir) = (begun.layout.staging_dir.clone(), begun.layout.wal.clone());
        let options = PostgresOptions {
            data_dir,
            wal_dir,
            shared: Arc::default(),
            ..PostgresOptions::clone(options)
        };
        let copy = StagedCopy { options, programs: self.programs().clone() };
        ArchiveCloneAttempt { live: self, order, archive, copy, route, newer_than, progress }
            .run(catalog.can_update)
            .await?;
        Ok(Ok(begun))
    }
}

/// Returns the WAL file that the primary is currently failing to archive, if any.
async fn failing_segment(primary: &SqlSession) -> Result<Option<String>, SqlError> {
    let sql = "SELECT CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
        THEN last_failed_wal END AS failed FROM pg_stat_archiver";
    get(
        &primary.row("read the archiver's status", sql, Instant::now() + QUERY_TIMEOUT).await?,
        "failed",
    )
}

impl ArchiveCloneAttempt<'_> {
    fn dir(&self) -> &Path {
        &self.copy.options.data_dir
    }

    fn report_progress(&self, bytes: u64) {
        let RestoreRoute { backup, segments: (first, last), segment_bytes, .. } = &self.route;
        (self.progress)(CloneByteProgress {
            bytes,
            total: backup.bytes + (last + 1 - first) * segment_bytes,
        });
    }

    async fn run(&self, can_update: bool) -> Result<(), CutoverPhaseError> {
        let (RestoreRoute { backup, line, .. }, since) = (&self.route, Instant::now());
        let repair = self.newer_than.map(|at| format!(" {}", at.0)).unwrap_or_default();
        let (record, history) = (
            self.dir().join(RESTORED_MARKER),
            format!("{} {}{repair}\n", backup.system, line.timeline),
        );
        if durable::read(&record)?.as_ref() != Some(&history) {
            durable::remove(&record)?;
            self.restore(can_update).await?;
            durable::write(&record, &history, self.copy.programs.owner)?;
        }
        let mut before = Duration::MAX;
        loop {
            let (begun, mark) = (
                Instant::now(),
                CloneCheckpoint::write(&self.live.options, &self.order.primary).await?,
            );
            freshness::reserve_wal(&self.live.options, self.order, since).await;
            self.replay_to(mark).await?;
            mark.ensure_reached(self.dir(), &self.copy.programs).await?;
            if !(CAUGHT_UP_TIME..std::mem::replace(&mut before, begun.elapsed()))
                .contains(&begun.elapsed())
            {
                break;
            }
        }
        // The server may not have synced the segments from the archive.
        self.copy.programs.sync(self.dir()).await?;
        sandbox::allow_tablespaces(self.dir())?;
        Ok(durable::remove(&record)?)
    }

    /// Runs `work`, a program that fills the directory, while monitoring its progress.
    async fn run_monitored<T>(
        &self,
        work: impl Future<Output = T>,
        measure: impl Fn() -> (u64, u64) + Clone + Send + 'static,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<T, RebuildError> {
        let watched = watch::run_with_stall_detection(self.live, work, measure, progress);
        writeback::with_periodic_sync(vec![self.dir().to_owned()], watched).await?
    }

    /// Prepares the directory for the backup program's `update`, reusing local files if possible.
    /// Returns the bytes that may not need downloading.
    async fn seed(&self, can_update: bool) -> Result<u64, CutoverPhaseError> {
        let (dir, programs) = (self.dir().to_owned(), &self.copy.programs);
        let old = self.live.options.data_dir.join("base");
        if can_update && !dir.join("PG_VERSION").exists() && old.is_dir() && !old.is_symlink() {
            tracing::info!(
                "starting the clone from a local copy of this instance's existing data files, so \
                 that only the files that differ from the backup must be downloaded"
            );
            let args =
                ["-an".as_ref(), "--reflink=auto".as_ref(), old.as_os_str(), dir.as_os_str()];
            let env = [(watch::CLONE_DIR_ENV, dir.as_os_str())];
            // A failed copy is harmless, because any file that could not be read is downloaded.
            let copy = programs.run_exclusive(
                self.live.lock_data_dir().await,
                "/bin/cp",
                &args,
                &env,
                LOCAL_COPY_TIMEOUT,
            );
            let dir = dir.clone();
            let measure = move || [bytes_below(&dir); 2].into();
            self.run_monitored(copy, measure, &|bytes| self.report_progress(bytes)).await??;
        }
        let prepare = self.live.modify_files(move |_, programs| {
            let bytes = if can_update { bytes_below(&dir.join("base")) } else { 0 };
            lock_files::remove_stale_pid_file(&dir)?;
            layout::remove_tree(&if bytes == 0 { dir.clone() } else { dir.join("pg_wal") })?;
            durable::make_dir(&dir, programs.owner)?;
            if bytes > 0 {
                durable::write(
                    &dir.join("PG_VERSION"),
                    &format!("{}\n", programs.version),
                    programs.owner,
                )?;
            }
            Ok(bytes)
        });
        Ok(prepare.await?)
    }

    async fn restore(&self, can_update: bool) -> Result<(), CutoverPhaseError> {
        let (StagedCopy { options, programs }, backup) = (&self.copy, &self.route.backup);
        let (present, dir) = (self.seed(can_update).await?, self.dir().to_owned());
        tracing::info!(
            backup = backup.id,
            mib = backup.bytes >> 20,
            present_mib = present >> 20,
            "restoring a backup"
        );
        let work = async {
            tokio::select! {
                done = self.archive.restore(options, programs, &backup.id), if present == 0 => done,
                done = self.archive.update(options, programs, &backup.id), if present > 0 => done,
                never = watch::throttle(self.live, self.dir()) => never,
            }
        };
        let measure = move || {
            let (written, read) = (bytes_below(&dir), watch::bytes_read(&dir));
            // Count reads in whole MiB, because even a stalled program reads a few bytes.
            (written.saturating_sub(present) + read.min(present), written + (read >> 20))
        };
        for warning in self
            .run_monitored(work, measure, &|it| self.report_progress(it.min(backup.bytes)))
            .await??
        {
            tracing::warn!(warning, "the backup program printed a warning; continuing the clone");
        }
        self.copy.make_wal_dir()?;
        host_files::restore_saved(options, programs, self.dir()).await?;
        pg_rewind::finalize_copy(options, programs)?;
        Ok(())
    }

    /// Replays the archive, streams the rest, and shuts down after the checkpoint of `mark`.
    async fn replay_to(&self, mark: CloneCheckpoint) -> Result<(), CutoverPhaseError> {
        let (StagedCopy { options, programs }, primary) = (&self.copy, &self.order.primary);
        tracing::info!(to = %mark.checkpoint, "replaying archived WAL in the clone");
        let mut feed = WalFeed::new(&self.copy, (self.archive, &self.route), None)?;
        let mut settings =
            recover::replay_settings(feed.restore_command(), self.route.line.timeline);
        settings.extend(self.copy.streaming_settings(primary));
        settings.extend([
            ("recovery_target_lsn", mark.checkpoint.to_string()),
            ("recovery_target_inclusive", "on".to_owned()),
            ("recovery_target_action", "shutdown".to_owned()),
        ]);
        let mut server =
            StagedServer::start(options, programs, NetworkAccess::Upstream(primary.port), settings)
                .await?;
        let seen = Arc::new(parking_lot::Mutex::new((0, 0)));
        let tell = |server: &StagedServer, stall: Option<String>| {
            let (bytes, sign) = *seen.lock();
            *seen.lock() = (
                recover::replay_progress(server, &self.route).0.max(bytes),
                sign + u64::from(stall.is_none()),
            );
        };
        let work = async {
            tokio::select! {
                ended = server.wait_with_callback("false", tell) => ended,
                error = feed.serve() => Err(error),
            }
        };
        let (shared, restored) = (Arc::clone(&seen), self.route.backup.bytes);
        let ended =
            watch::run_with_stall_detection(self.live, work, move || *shared.lock(), &|it| {
                self.report_progress(restored + it)
            })
            .await;
        if !server.has_shut_down() {
            ended
                .map_err(CutoverPhaseError::from)
                .flatten()
                .map_err(|error| feed.archive_failure().unwrap_or(error))?;
        }
        Ok(feed.remove_duplicate_segments()?)
    }
}
