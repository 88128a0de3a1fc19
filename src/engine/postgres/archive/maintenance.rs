//! What the primary does for its archive: it prepares it, finds and closes gaps, and takes backups.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use regent_core::role::observe::RestorableRanges;
use tokio::time::Instant;

use super::backup::{ArchivedBackup, RetentionMode, segment_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::foreign::{self, WalConflicts};
use super::{COMMAND_TIMEOUT, owner};
use crate::capability::ArchiveScan;
use crate::engine::Engine;
use crate::error::{ChangeError, DiskError, SqlError};
use crate::facts::HistoryFile;
use crate::postgres::basebackup::owned;
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::Archive;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::wal::timeline_history::{self, TimelineHistory};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A command that hangs counts no failure. An archiver that saves nothing for so long is stuck.
const ARCHIVER_STUCK_AFTER: &str = "2 min";
/// In the state directory: it changes with each backup, so that the agent looks at the archive again.
const BACKUP_TOKEN_FILE: &str = "backed-up";
/// In a data directory: the archiver's state of each WAL file.
const ARCHIVE_STATUS_DIR: &str = "pg_wal/archive_status";

/// The backups of an archive.
#[derive(Clone, Debug, Default)]
pub struct BackupListing {
    /// Oldest first, each with whether it leads to the present data without a gap.
    pub backups: Vec<(ArchivedBackup, bool)>,
    /// The parts of the archive that cannot be read, and other warnings of the backup program.
    pub warnings: Vec<String>,
}

/// Whether a file of this data waits for the archiver.
fn has_unarchived_wal(data_dir: &Path) -> Result<bool, DiskError> {
    Ok(durable::list_dir(&data_dir.join(ARCHIVE_STATUS_DIR))?
        .iter()
        .any(|name| name.ends_with(".ready")))
}

pub(super) fn sql_to_disk_error(error: SqlError) -> DiskError {
    DiskError::Setting(format!("{error}: {}", error.server_message()))
}

impl Postgres {
    pub(super) fn archive(&self) -> Result<&Archive, DiskError> {
        let missing =
            || DiskError::Setting("the agent's config file has no [backup] section".to_owned());
        self.options.archive.as_ref().ok_or_else(missing)
    }

    /// Makes the archive ready for this primary, and returns how many segments of former primaries it lacked.
    ///
    /// A standby marks each segment as archived, also one that its primary had no time to archive. Without
    /// that segment no backup from before the failover reaches beyond it.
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

    /// Archives the WAL that is only in the data that a restore has replaced, because the stop of a restore
    /// does not wait for a slow archive. Returns the number of segments.
    ///
    /// # Errors
    /// When the backup program fails, or the kept data cannot be read.
    pub async fn archive_kept(&self) -> Result<usize, DiskError> {
        let mut count = 0;
        for dir in owned::recorded_dirs(&self.options, owned::PRE_CUTOVER_INFIX)? {
            match self.archive_retained_wal_in(&dir).await {
                // `regent database discard` has removed it.
                Err(_) if !dir.join(ARCHIVE_STATUS_DIR).exists() => {}
                added => count += added?,
            }
        }
        Ok(count)
    }

    async fn archive_retained_wal_in(&self, dir: &Path) -> Result<usize, DiskError> {
        let programs = self.programs();
        // A backup program takes no WAL of the version before an upgrade.
        if !has_unarchived_wal(dir)? || pg_control::data_version(dir)? != Some(programs.version) {
            return Ok(0);
        }
        let own = pg_control::read(&self.options.data_dir, programs).await?;
        if pg_control::read(dir, programs).await?.system_identifier != own.system_identifier {
            return Ok(0);
        }
        self.ensure_own_archive().await?;
        // The backup program would refuse forever what another server has archived first.
        let conflicts = foreign::conflicts(&self.known_findings(own.system_identifier).await);
        let size = own.segment_bytes;
        let is_selected = |name: &str| {
            segment_of(name, size).is_some() && !foreign::is_conflict(&conflicts, name, size)
        };
        self.archive_ready_files(dir, is_selected).await
    }

    /// Archives the wanted files that the archiver of a stopped server has left, and returns their number.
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

    /// Runs the verb `prepare`, if the archive is the service's own.
    async fn prepare(&self) -> Result<(), DiskError> {
        self.ensure_own_archive().await?;
        let verb = ["prepare".as_ref()];
        self.archive()?.run(&self.options, self.programs(), &verb, COMMAND_TIMEOUT).await.map(drop)
    }

    /// Fails unless the archive that this host sees is the service's own.
    pub(in crate::postgres) async fn ensure_own_archive(&self) -> Result<(), DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        let known = self.archived_systems().await.map_err(sql_to_disk_error)?;
        // An archive that is not prepared yet may not be listed.
        let listed = match archive.list(options, programs).await {
            Err(error) if !known.is_empty() => return Err(error),
            listed => listed.unwrap_or_default().systems(),
        };
        let own = pg_control::read(&options.data_dir, programs).await?.system_identifier;
        owner::check_archive_ownership(own, &known, &listed)
            .map_err(|why| DiskError::Setting(why.to_owned()))
    }

    fn status_dir(&self) -> PathBuf {
        self.options.data_dir.join(ARCHIVE_STATUS_DIR)
    }

    /// The instance's data, the first segment that its archiver has not come to, and then the archive's list.
    pub(super) async fn inspect_archive(
        &self,
    ) -> Result<Option<(LiveCluster, u64, ArchiveCatalog)>, DiskError> {
        let (options, programs) = (&self.options, self.programs());
        let Some(live) = LiveCluster::read(options, programs).await? else { return Ok(None) };
        let (line, size) = (live.timeline_history(), live.segment_bytes);
        let is_standby = options.data_dir.join("standby.signal").exists();
        // A standby marks each segment as done. The archiver of a primary works in order.
        let states = if is_standby { Vec::new() } else { durable::list_dir(&self.status_dir())? };
        let numbers = |state: &'static str| {
            let names = states.iter().filter_map(move |name| name.strip_suffix(state));
            names.filter_map(|name| {
                segment_of(name, size).filter(|it| line.segment_file_name(*it, size) == name)
            })
        };
        let fork = line.ancestors.last().map_or(0, |it| it.end.0 / size);
        let passed = numbers(".done").map(|number| number + 1).fold(fork, u64::max);
        let due = numbers(".ready").fold(passed, u64::min);
        let catalog = self.archive()?.list(options, programs).await?;
        Ok(Some((live, due, catalog)))
    }

    /// Archives the history of the present timeline and the segments before `due`, if the archive lacks them
    /// and this host still has them. Returns their number. It adds nothing behind another server's WAL.
    async fn archive_missing_files(
        &self,
        live: &LiveCluster,
        due: u64,
        (catalog, conflicts): (&ArchiveCatalog, &WalConflicts),
    ) -> Result<usize, DiskError> {
        let (line, size, mut count) = (live.timeline_history(), live.segment_bytes, 0);
        // Only the server that begins a timeline archives its history, into the archive of that time.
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

    /// On a primary: closes the gaps that it can, and says what the archive can restore.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn scan_archive(&self) -> Result<ArchiveScan, DiskError> {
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
        let (mut known, listed) =
            (self.archived_systems().await.map_err(sql_to_disk_error)?, catalog.systems());
        owner::check_archive_ownership(live.system, &known, &listed)
            .map_err(|why| DiskError::Setting(why.to_owned()))?;
        if listed.contains(&live.system) && known.insert(live.system) {
            self.record_systems(&archive.service, &known).await.map_err(sql_to_disk_error)?;
        }
        self.update_own_conflict(&live, (due, &catalog), &mut findings).await?;
        self.save_findings_copy(live.system, &findings);
        let is_whole = catalog.unreadable.is_empty();
        // The first backup of a new service is the operator's to schedule.
        let expects_backup = !catalog.backups.is_empty()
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
        Ok(ArchiveScan {
            restorable: RestorableRanges { highest_timeline, ..coverage.restorable },
            foreign,
            gap: coverage.gap.filter(|_| is_whole),
            lacks_backup: coverage.lacks_backup && expects_backup && is_whole,
            damage: coverage.damage,
            unreadable: (!is_whole).then(|| catalog.unreadable.join("; ")),
            is_recorded: known.contains(&live.system),
        })
    }

    /// Whether the segment that the archiver tries to store is in the archive already, with other content.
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

    /// A text that changes with each backup that this host takes.
    pub async fn last_backup(&self) -> String {
        tokio::fs::read_to_string(self.options.state_dir.join(BACKUP_TOKEN_FILE))
            .await
            .unwrap_or_default()
    }

    /// On a former primary: archives the segments that its archiver had no time for, if they lie on the
    /// present history. No other host may have them, and a rewind removes them. Returns their number.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn archive_leftovers(&self, present: &HistoryFile) -> Result<usize, DiskError> {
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

    /// Why the server's WAL does not reach the archive; `None`: it does.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn archive_trouble(&self) -> Result<Option<String>, SqlError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        static SQL: LazyLock<String> = LazyLock::new(|| {
            format!(
                "SELECT current_setting('archive_mode') <> 'off' AS is_on,
               current_setting('archive_command') LIKE '%{}' AS is_ours,
               CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity')
                 THEN last_failed_wal END AS failed,
               CASE WHEN coalesce(last_archived_time, '-infinity') < now() - '{ARCHIVER_STUCK_AFTER}'::interval
                 THEN (SELECT min(split_part(name, '.', 1)) FROM pg_ls_archive_statusdir()
                   WHERE name LIKE '%.ready' AND modification < now() - '{ARCHIVER_STUCK_AFTER}'::interval)
               END AS waiting FROM pg_stat_archiver",
                crate::postgres::names::ARCHIVE_COMMAND_MARKER
            )
        });
        let row =
            self.monitor(by).await?.prepared_row("read the archiver's status", &SQL, by).await?;
        let is_on = get::<bool>(&row, "is_on")?;
        if self.options.archive.is_some() && !(is_on && get(&row, "is_ours")?) {
            return Ok(Some(
                "PostgreSQL archives nothing until you restart it with `regent restart`".to_owned(),
            ));
        }
        let failed = get::<Option<String>>(&row, "failed")?.map(|name| {
            format!(
                "{name} cannot be archived, so WAL is filling the disk: see PostgreSQL's log for \
                 the cause"
            )
        });
        let waiting = get::<Option<String>>(&row, "waiting")?.map(|name| {
            let why = "check whether archive_command hangs, is empty, or refers to a missing \
                program";
            format!("{name} has been waiting {ARCHIVER_STUCK_AFTER} to be archived: {why}")
        });
        Ok(failed.or(waiting).filter(|_| is_on))
    }

    /// The backups of the archive, oldest first, and whether each leads to the present data without a gap.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn backups(&self) -> Result<Vec<(ArchivedBackup, bool)>, DiskError> {
        Ok(self.backup_listing().await?.backups)
    }

    /// The same with the warnings of the backup program.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn backup_listing(&self) -> Result<BackupListing, DiskError> {
        let (catalog, current) = match self.inspect_archive().await? {
            Some((live, due, catalog)) => {
                let mut conflicts = catalog.reused_timelines(live.system, &live.timeline_history());
                // The list is also needed while the server is down.
                conflicts.extend(foreign::conflicts(&self.known_findings(live.system).await));
                let own =
                    catalog.clone().without_conflicts(live.system, &conflicts, live.segment_bytes);
                let current = own.coverage(&live, due).usable_backups;
                (catalog, current)
            }
            None => (self.archive()?.list(&self.options, self.programs()).await?, Vec::new()),
        };
        let mut all: Vec<_> =
            catalog.backups.iter().map(|it| (it.clone(), current.contains(it))).collect();
        all.sort_by_key(|(backup, _)| backup.finished_at);
        Ok(BackupListing { backups: all, warnings: catalog.caveats() })
    }

    /// Whether a primary runs on the data directory.
    ///
    /// # Errors
    /// When a server runs and does not answer.
    pub async fn is_primary(&self) -> Result<bool, ChangeError> {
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

    /// Waits until no other process of this host takes a backup. The agent's own and that of a timer can
    /// meet, and pgBackRest fails the second one. The turn lasts until the file is dropped.
    ///
    /// # Errors
    /// When the lock cannot be taken.
    pub async fn acquire_backup_lock(&self) -> Result<File, DiskError> {
        let path = self.status_dir();
        let failed = |source| DiskError::Io { what: "lock", path: path.clone(), source };
        let dir = File::open(&path).map_err(failed)?;
        let mut waited_s = 0_u64;
        loop {
            match dir.try_lock() {
                Ok(()) => return Ok(dir),
                Err(TryLockError::WouldBlock) => {
                    if waited_s.is_multiple_of(600) {
                        tracing::warn!(
                            waited_s,
                            "another backup is running on this host; waiting for it to finish"
                        );
                    }
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    waited_s += 1;
                }
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
        }
    }

    /// Takes a base backup that expires no other one, after one that runs on this host.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn back_up(&self) -> Result<(), DiskError> {
        self.back_up_with_warnings(RetentionMode::Skip).await.map(drop)
    }

    /// The same with a choice of the retention. Returns the warnings of the backup program.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn back_up_with_warnings(
        &self,
        retention: RetentionMode,
    ) -> Result<Vec<String>, DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        let _turn = self.acquire_backup_lock().await?;
        self.prepare().await?;
        // Until its first checkpoint, a new primary's control file has the old timeline. pgBackRest refuses
        // that.
        if let Err(error) = Engine::checkpoint(self, COMMAND_TIMEOUT).await {
            tracing::warn!(%error, "the checkpoint before the backup has failed; taking the backup anyway");
        }
        let to_keep = match retention {
            RetentionMode::Skip => archive.list(options, programs).await?.backups,
            RetentionMode::Apply => Vec::new(),
        };
        let mut warnings = archive.back_up(options, programs, retention).await?;
        warnings.extend(self.expired_backup_warning(&to_keep).await);
        for warning in &warnings {
            tracing::warn!(warning, "the backup program printed a warning during the backup");
        }
        // The backup is there, whatever becomes of these two.
        let _ = self.scan_archive().await;
        let mark = format!("{:016x}\n", rand::random::<u64>());
        let _ = durable::write_unsynced(
            &options.state_dir.join(BACKUP_TOKEN_FILE),
            &mark,
            programs.owner,
        );
        Ok(warnings)
    }

    /// A warning if the archive has lost one of these backups. An older backup program always applies its
    /// retention.
    async fn expired_backup_warning(&self, before: &[ArchivedBackup]) -> Option<String> {
        if before.is_empty() {
            return None;
        }
        let after = self.archive().ok()?.list(&self.options, self.programs()).await.ok()?.backups;
        let expired = before.iter().find(|it| after.iter().all(|kept| kept.id != it.id))?;
        Some(format!(
            "the backup program expired backup {}, although it was told to skip retention: make \
             it honor REGENT_RETENTION=skip",
            expired.id
        ))
    }

    /// Makes the archive that this host sees the service's own, although it is empty or another database's,
    /// or has foreign timelines.
    ///
    /// # Errors
    /// When the backup program fails, or the server does not answer.
    pub async fn claim_archive(&self) -> Result<(), DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        archive.run(options, programs, &["prepare".as_ref()], COMMAND_TIMEOUT).await?;
        let catalog = archive.list(options, programs).await?;
        self.record_systems(&archive.service, &catalog.systems())
            .await
            .map_err(sql_to_disk_error)?;
        match LiveCluster::read(options, programs).await? {
            Some(live) => self.accept_findings(&live, &catalog).await,
            None => Ok(()),
        }
    }
}
