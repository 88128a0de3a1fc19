//! Maintains the archive from the primary: prepares it, and finds and fills gaps in the WAL.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::role::observe::RestorableRanges;
use tokio::time::Instant;

use super::backup::segment_of;
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::foreign::{self, WalConflicts};
use super::{COMMAND_TIMEOUT, owner};
use crate::capability::ArchiveScan;
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::facts::TimelineHistoryFile;
use crate::postgres::basebackup::owned;
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::BackupArchiveOptions;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::wal::timeline_history::{self, TimelineHistory};

pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Path of the archiver's status files, relative to the data directory.
pub(super) const ARCHIVE_STATUS_DIR: &str = "pg_wal/archive_status";

/// Returns true if a WAL file in this data directory is waiting to be archived.
fn has_unarchived_wal(data_dir: &Path) -> Result<bool, DiskError> {
    Ok(durable::list_dir(&data_dir.join(ARCHIVE_STATUS_DIR))?
        .iter()
        .any(|name| name.ends_with(".ready")))
}

pub(super) fn sql_to_disk_error(error: SqlError) -> DiskError {
    DiskError::Setting(format!("{error}: {}", error.server_message()))
}

impl Postgres {
    pub(super) fn archive(&self) -> Result<&BackupArchiveOptions, DiskError> {
        let missing =
            || DiskError::Setting("the agent's config file has no [backup] section".to_owned());
        self.options.archive.as_ref().ok_or_else(missing)
    }

    /// Prepares the archive for this primary, and returns the number of missing files from former
    /// primaries that it archived.
    ///
    /// A standby marks every segment as archived, even one that its primary had no time to archive.
    /// Without that segment, no backup from before the failover could be recovered past it.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn prepare_archive(&self) -> Result<usize, DiskError> {
        self.prepare().await?;
        let Some((live, due, catalog)) = self.inspect_archive().await? else { return Ok(0) };
        // One damaged file in the archive must not keep the primary from archiving.
        if let Err(error) = self.compare_previous_timeline(&live, &catalog).await {
            tracing::warn!(
                %error,
                "cannot check that the archive's copy of the previous timeline's last WAL matches \
                 this server's; archiving continues"
            );
        }
        let conflicts = foreign::conflicts(&self.update_findings(&live, &catalog).await?);
        self.archive_missing_files(&live, due, (&catalog, &conflicts)).await
    }

    /// Archives the WAL that exists only in data directories replaced by a restore, and returns the
    /// number of segments. Such WAL can remain because a restore stops the server without waiting
    /// for a slow archive.
    ///
    /// # Errors
    /// When the backup program fails, or a retained data directory cannot be read.
    pub async fn archive_kept(&self) -> Result<usize, DiskError> {
        let mut count = 0;
        for dir in owned::recorded_dirs(&self.options, owned::PRE_CUTOVER_INFIX)? {
            match self.archive_retained_wal_in(&dir).await {
                // `regent database discard` has removed the directory in the meantime.
                Err(_) if !dir.join(ARCHIVE_STATUS_DIR).exists() => {}
                added => count += added?,
            }
        }
        Ok(count)
    }

    async fn archive_retained_wal_in(&self, dir: &Path) -> Result<usize, DiskError> {
        let programs = self.programs();
        // Backup programs reject WAL of the major version from before an upgrade.
        if !has_unarchived_wal(dir)? || pg_control::data_version(dir)? != Some(programs.version) {
            return Ok(0);
        }
        let own = pg_control::read(&self.options.data_dir, programs).await?;
        if pg_control::read(dir, programs).await?.system_identifier != own.system_identifier {
            return Ok(0);
        }
        self.ensure_own_archive().await?;
        // Skip segments that another server archived first, because the backup program would reject
        // them forever.
        let conflicts = foreign::conflicts(&self.known_findings(own.system_identifier).await);
        let size = own.segment_bytes;
        let is_selected = |name: &str| {
            segment_of(name, size).is_some() && !foreign::is_conflict(&conflicts, name, size)
        };
        self.archive_ready_files(dir, is_selected).await
    }

    /// Archives the selected files that a stopped server left with a `.ready` status, and returns
    /// their number.
    async fn archive_ready_files(
        &self,
        data_dir: &Path,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<usize, DiskError> {
        let dir = data_dir.join(ARCHIVE_STATUS_DIR);
        let states = durable::list_dir(&dir)?;
        let mut names: Vec<_> = states.iter().filter_map(|it| it.strip_suffix(".ready")).collect();
        names.retain(|name| is_selected(name));
        names.sort_unstable();
        for name in &names {
            self.archive_file(data_dir, name).await?;
            let [ready, done] = ["ready", "done"].map(|state| dir.join(format!("{name}.{state}")));
            let _ = tokio::fs::rename(ready, done).await;
        }
        Ok(names.len())
    }

    /// Runs the backup program's `prepare` command, after checking that the archive is the
    /// service's own.
    pub(super) async fn prepare(&self) -> Result<(), DiskError> {
        self.ensure_own_archive().await?;
        let verb = ["prepare".as_ref()];
        self.archive()?.run(&self.options, self.programs(), &verb, COMMAND_TIMEOUT).await.map(drop)
    }

    /// Fails unless the archive that this host sees is the service's own.
    pub(in crate::postgres) async fn ensure_own_archive(&self) -> Result<(), DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        let known = self.archived_systems().await.map_err(sql_to_disk_error)?;
        // Listing may fail for an archive that has not been prepared yet.
        let listed = match archive.list(options, programs).await {
            Err(error) if !known.is_empty() => return Err(error),
            listed => listed.unwrap_or_default().system_identifiers(),
        };
        let own = pg_control::read(&options.data_dir, programs).await?.system_identifier;
        owner::check_archive_ownership(own, &known, &listed)
            .map_err(|why| DiskError::Setting(why.to_owned()))
    }

    pub(super) fn status_dir(&self) -> PathBuf {
        self.options.data_dir.join(ARCHIVE_STATUS_DIR)
    }

    /// Returns the local cluster's state, the first segment that its archiver has not processed,
    /// and the archive listing, which is read last. Returns `None` if there is no readable cluster.
    pub(super) async fn inspect_archive(
        &self,
    ) -> Result<Option<(LiveCluster, u64, ArchiveCatalog)>, DiskError> {
        let (options, programs) = (&self.options, self.programs());
        let Some(live) = LiveCluster::read(options, programs).await? else { return Ok(None) };
        let due = self.first_unarchived_segment(&live)?;
        let catalog = self.archive()?.list(options, programs).await?;
        Ok(Some((live, due, catalog)))
    }

    /// Returns the number of the first segment that the local archiver has not processed.
    pub(in crate::postgres) fn first_unarchived_segment(
        &self,
        live: &LiveCluster,
    ) -> Result<u64, DiskError> {
        let (line, size) = (live.timeline_history(), live.segment_bytes);
        let is_standby = self.options.data_dir.join("standby.signal").exists();
        // Status files are only meaningful on a primary, whose archiver works in order. A standby
        // marks every segment as done.
        let states = if is_standby { Vec::new() } else { durable::list_dir(&self.status_dir())? };
        let numbers = |state: &'static str| {
            let names = states.iter().filter_map(move |name| name.strip_suffix(state));
            names.filter_map(|name| {
                segment_of(name, size).filter(|it| line.segment_file_name(*it, size) == name)
            })
        };
        let fork = line.ancestors.last().map_or(0, |it| it.end.0 / size);
        let passed = numbers(".done").map(|number| number + 1).fold(fork, u64::max);
        Ok(numbers(".ready").fold(passed, u64::min))
    }

    /// Archives the current timeline's history file and the segments before `due`, if the archive
    /// lacks them and this host still has them. Returns the number of files. Segments within a
    /// conflict with another server's WAL are skipped.
    async fn archive_missing_files(
        &self,
        live: &LiveCluster,
        due: u64,
        (catalog, conflicts): (&ArchiveCatalog, &WalConflicts),
    ) -> Result<usize, DiskError> {
        let (line, size, mut count) = (live.timeline_history(), live.segment_bytes, 0);
        // PostgreSQL archives a history file only on the server that began the timeline, into the
        // archive configured at that time.
        let history = timeline_history::file_name(live.timeline);
        if live.files.contains(&history)
            && !catalog.histories.contains_key(&(live.system, live.timeline))
            && !self.status_dir().join(format!("{history}.ready")).exists()
        {
            self.archive_file(&self.options.data_dir, &history).await?;
            count += 1;
        }
        for name in &live.files {
            let number = segment_of(name, size).filter(|number| *number < due);
            if number.is_some_and(|it| line.segment_file_name(it, size) == *name)
                && catalog.has_gap_at(live.system, name)
                && !foreign::is_conflict(conflicts, name, size)
            {
                self.archive_file(&self.options.data_dir, name).await?;
                count += 1;
            }
        }
        Ok(count)
    }

    async fn archive_file(&self, data_dir: &Path, name: &str) -> Result<(), DiskError> {
        let path = data_dir.join("pg_wal").join(name);
        let verb = ["archive".as_ref(), path.as_ref()];
        self.archive()?.run(&self.options, self.programs(), &verb, COMMAND_TIMEOUT).await.map(drop)
    }

    /// Scans the archive on a primary: fills the WAL gaps that it can, and reports what can be
    /// restored.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn scan_archive(&self) -> Result<ArchiveScan, DiskError> {
        // Ask before the archive is listed, so that the listing is the newer of the two.
        let reported = self.last_segment_of_declared_archiver().await;
        let Some((live, due, mut catalog)) = self.inspect_archive().await? else {
            return Ok(ArchiveScan::default());
        };
        let archive = self.archive()?;
        let mut findings = self.update_findings(&live, &catalog).await?;
        match self
            .archive_missing_files(&live, due, (&catalog, &foreign::conflicts(&findings)))
            .await
        {
            Ok(0) => {}
            Ok(added) => {
                tracing::warn!(
                    added,
                    "WAL segments were missing from the archive; the agent has archived them"
                );
                catalog = archive.list(&self.options, self.programs()).await?;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot archive a WAL segment that the archive lacks")
            }
        }
        let (mut known, listed) = (
            self.archived_systems().await.map_err(sql_to_disk_error)?,
            catalog.system_identifiers(),
        );
        owner::check_archive_ownership(live.system, &known, &listed)
            .map_err(|why| DiskError::Setting(why.to_owned()))?;
        if let Some(segment) = reported {
            segment.check_stored(&live, &catalog)?;
        }
        if listed.contains(&live.system) && known.insert(live.system) {
            self.record_systems(&archive.service, &known).await.map_err(sql_to_disk_error)?;
        }
        self.update_own_conflict(&live, (due, &catalog), &mut findings).await?;
        self.save_findings_copy(live.system, &findings);
        let is_whole = catalog.unreadable.is_empty();
        // A new service without backups is not reported, because the operator schedules the first
        // backup.
        let expects_backup = !catalog.backups.is_empty()
            || !catalog.incomplete.is_empty()
            || owned::recorded_dirs(&self.options, owned::PRE_CUTOVER_INFIX)?
                .iter()
                .any(|dir| dir.exists());
        let foreign = catalog.describe_findings(&live, &findings);
        let highest_timeline = catalog.highest_timeline(&live);
        let catalog = catalog.without_conflicts(
            live.system,
            &foreign::conflicts(&findings),
            live.segment_bytes,
        );
        let coverage = self.read_coverage(&catalog, &live, due).await?;
        let backup_age_limit_ms =
            self.options.backup_schedule.age_limit_ms(catalog.full_backup_duration_ms());
        Ok(ArchiveScan {
            restorable: RestorableRanges {
                highest_timeline,
                backup_age_limit_ms,
                ..coverage.restorable
            },
            foreign,
            gap: coverage.gap.filter(|_| is_whole),
            lacks_backup: coverage.lacks_backup && expects_backup && is_whole,
            damage: coverage.damage,
            unreadable: (!is_whole).then(|| catalog.unreadable.join("; ")),
            is_recorded: known.contains(&live.system),
        })
    }

    /// Returns true if the segment that the archiver is trying to store is already archived with
    /// different content.
    pub(super) async fn is_blocked_at(
        &self,
        live: &LiveCluster,
        due: u64,
        catalog: &ArchiveCatalog,
    ) -> bool {
        let name = live.timeline_history().segment_file_name(due, live.segment_bytes);
        catalog.has_segment(live.system, &name)
            && self.status_dir().join(format!("{name}.ready")).exists()
            && self.is_archived_differently(&name).await.is_ok_and(|differs| differs)
    }

    /// Archives the segments that a former primary had no time to archive, if they are on the
    /// current timeline history. Returns their number. This host may have the only copy, and
    /// `pg_rewind` would remove it.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn archive_leftovers(
        &self,
        present: &TimelineHistoryFile,
    ) -> Result<usize, DiskError> {
        if self.options.archive.is_none() {
            return Ok(0);
        }
        if !has_unarchived_wal(&self.options.data_dir)? {
            return Ok(0);
        }
        let size = pg_control::read(&self.options.data_dir, self.programs()).await?.segment_bytes;
        let line = TimelineHistory::parse(present.timeline, &present.text);
        let is_on_line = |name: &str| {
            segment_of(name, size).is_some_and(|it| line.segment_file_name(it, size) == name)
        };
        self.archive_ready_files(&self.options.data_dir, is_on_line).await
    }

    /// Returns true if a primary is running on the data directory.
    ///
    /// # Errors
    /// When a server is running but does not respond.
    pub async fn is_primary(&self) -> Result<bool, ServerChangeError> {
        if self.options.data_dir.join("standby.signal").exists() {
            return Ok(false);
        }
        if pg_control::pid_file(&self.options.data_dir)?.is_none() {
            return Ok(false);
        }
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = "SELECT NOT pg_is_in_recovery() AS is";
        Ok(get(&self.monitor(by).await?.row("read PostgreSQL's state", sql, by).await?, "is")?)
    }

    /// Claims the archive that this host sees for the service, even if it is empty, belongs to
    /// another database, or contains foreign timelines.
    ///
    /// # Errors
    /// When the backup program fails, or the server does not respond.
    pub async fn claim_archive(&self) -> Result<(), DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        archive.run(options, programs, &["prepare".as_ref()], COMMAND_TIMEOUT).await?;
        let catalog = archive.list(options, programs).await?;
        self.record_systems(&archive.service, &catalog.system_identifiers())
            .await
            .map_err(sql_to_disk_error)?;
        match LiveCluster::read(options, programs).await? {
            Some(live) => self.accept_findings(&live, &catalog).await,
            None => Ok(()),
        }
    }
}
