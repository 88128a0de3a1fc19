//! Takes and lists base backups. [`regent_core::backup`] decides when one is due, and its type.

use std::fs::{File, TryLockError};
use std::time::{Duration, SystemTime};

use regent_core::backup::{
    BackupDue, BackupInitiator, BackupPlan, BackupRelation, BackupSchedule, BackupType,
    ScheduledBackup, UnusableParent, plan_backup,
};
use regent_core::time::WallMs;

use super::backup::{ArchivedBackup, RetentionMode, is_wal_out_of_order, timeline_of};
use super::catalog::{ArchiveCatalog, LiveCluster};
use super::{COMMAND_TIMEOUT, foreign};
use crate::engine::Engine;
use crate::error::DiskError;
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::durable;

/// File in the state directory that changes with each backup, so that the agent scans the archive
/// again.
const BACKUP_TOKEN_FILE: &str = "backed-up";

/// The backups of an archive.
#[derive(Clone, Debug, Default)]
pub struct BackupListing {
    /// The backups, oldest first. The flag is true if WAL replay from that backup reaches the
    /// current data without a gap.
    pub backups: Vec<(ArchivedBackup, bool)>,
    /// The parts of the archive that cannot be read, the incomplete chains, and the warnings of the
    /// backup program.
    pub warnings: Vec<String>,
    /// All backups as the schedule sees them, including those whose chain is incomplete.
    scheduled: Vec<ScheduledBackup>,
    /// The types besides `Full` that the backup program can take.
    other_types: Vec<BackupType>,
    /// The part of the declared schedule that the backup program can follow.
    schedule: BackupSchedule,
    /// True if retention could delete WAL that the newer backups need.
    pub(super) must_keep_wal: bool,
}

/// A backup that has been asked for.
#[derive(Clone, Copy)]
struct BackupOrder {
    requested: BackupType,
    initiator: BackupInitiator,
    retention: RetentionMode,
}

impl BackupListing {
    /// Returns the newest backup from which WAL replay reaches the current data.
    fn newest_current(&self) -> Option<&ArchivedBackup> {
        self.backups.iter().rfind(|(_, is_current)| *is_current).map(|(backup, _)| backup)
    }

    fn can_take(&self, kind: BackupType) -> bool {
        kind == BackupType::Full || self.other_types.contains(&kind)
    }

    /// Plans a backup with a type that the backup program can take.
    pub(super) fn plan(&self, requested: BackupType, initiator: BackupInitiator) -> BackupPlan {
        let plan = plan_backup(requested, initiator, &self.scheduled);
        if self.can_take(plan.kind) { plan } else { BackupPlan { kind: BackupType::Full, ..plan } }
    }

    /// Returns a warning if the backup program cannot follow the declared schedule.
    fn schedule_warning(&self, declared: BackupSchedule) -> Option<String> {
        let text = "the backup program cannot take the differential or incremental backups that \
            the schedule in the agent's config file asks for, so they are not taken";
        (self.schedule != declared).then(|| text.to_owned())
    }
}

/// Explains why a backup has another type than `requested`, if it has.
fn explain_type(plan: BackupPlan, requested: BackupType) -> Option<String> {
    let why = match plan.parent_problem.filter(|_| plan.kind != requested)? {
        UnusableParent::Missing => "is missing",
        UnusableParent::Damaged => "is damaged",
        UnusableParent::OtherHistory => "is not in the history of the current data",
    };
    let (taken, requested) = (plan.kind.as_str(), requested.as_str());
    Some(format!(
        "this backup is {taken} and not {requested}, because the backup to build on {why}"
    ))
}

/// The step that a backup has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupProgress {
    /// Another backup is running on this host.
    Waiting,
    Preparing,
    /// The backup program is running. It may report how many percent it has copied.
    Copying(BackupType, Option<u32>),
    Checking,
}

/// Receives the progress of a backup.
pub type BackupProgressSink<'s> = &'s (dyn Fn(BackupProgress) + Sync);

/// The result of a backup that was to be taken only if it is needed.
#[derive(Clone, Debug)]
pub enum BackupAttempt<Skipped> {
    Skipped(Skipped),
    Taken(Box<ArchivedBackup>),
}

/// This host's backup lock, and the listing that was read under it. The agent's own backup can
/// coincide with a requested one, and pgBackRest would fail the second.
struct BackupTurn {
    _lock: File,
    listing: BackupListing,
}

fn now() -> WallMs {
    WallMs(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
}

impl Postgres {
    /// Returns a token that changes with each backup that this host takes.
    pub async fn last_backup(&self) -> String {
        tokio::fs::read_to_string(self.options.state_dir.join(BACKUP_TOKEN_FILE))
            .await
            .unwrap_or_default()
    }

    /// Returns the archive's backups together with the backup program's warnings.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn backup_listing(&self) -> Result<BackupListing, DiskError> {
        let (catalog, own, current, live) = match self.inspect_archive().await? {
            Some((live, due, catalog)) => {
                let line = live.timeline_history();
                let mut conflicts = catalog.reused_timelines(live.system, &line);
                // Listing must also work while PostgreSQL is down, so this host's copy of the
                // findings is acceptable.
                conflicts.extend(foreign::conflicts(&self.known_findings(live.system).await));
                let mut own =
                    catalog.clone().without_conflicts(live.system, &conflicts, live.segment_bytes);
                let current = own.coverage(&live, due).usable_backups;
                own.backups.retain(|it| it.is_on_history(live.system, &line));
                (catalog, own.backups, current, Some(live))
            }
            None => {
                (self.archive()?.list(&self.options, self.programs()).await?, vec![], vec![], None)
            }
        };
        let (mut listing, declared) =
            (listing_of(catalog, &own, &current, live.as_ref()), self.options.backup_schedule);
        listing.schedule = declared.limited_to(&listing.other_types);
        listing.warnings.extend(listing.schedule_warning(declared));
        Ok(listing)
    }

    /// Takes a backup that an operator or a timer has asked for, unless a backup of the current
    /// data ended after `unless_after`. That backup is then returned as the reason for skipping.
    /// Without `kind`, the schedule decides the type.
    ///
    /// # Errors
    /// When the backup program fails, cannot take this type, or does not list the backup afterwards.
    pub async fn take_requested_backup(
        &self,
        kind: Option<BackupType>,
        unless_after: Option<WallMs>,
        progress: BackupProgressSink<'_>,
    ) -> Result<BackupAttempt<Box<ArchivedBackup>>, DiskError> {
        let turn = self.wait_for_backup_turn(progress).await?;
        let listing = &turn.listing;
        if let Some(kind) = kind.filter(|kind| !listing.can_take(*kind)) {
            let why = format!("the backup program cannot take {} backups", kind.as_str());
            return Err(DiskError::Setting(why));
        }
        let requested =
            kind.unwrap_or_else(|| listing.schedule.default_type(now(), &listing.scheduled));
        // A damaged backup counts as recent, as it does for the schedule.
        let is_recent = |it: &ArchivedBackup| {
            it.kind <= requested && unless_after.is_some_and(|at| it.finished_at > at)
        };
        if let Some((recent, _)) =
            listing.backups.iter().rfind(|(it, is_current)| *is_current && is_recent(it))
        {
            return Ok(BackupAttempt::Skipped(Box::new(recent.clone())));
        }
        // If a recent backup exists, this one is needed only because of a WAL gap or a cutover.
        let retention = match listing.backups.iter().any(|(it, _)| is_recent(it)) {
            true => RetentionMode::Skip,
            false => RetentionMode::Apply,
        };
        let initiator = match unless_after {
            Some(_) => BackupInitiator::Automation,
            None => BackupInitiator::Operator,
        };
        self.take_listed_backup(&turn, BackupOrder { requested, initiator, retention }, progress)
            .await
    }

    /// Takes the backup that the schedule asks for. If none is due, returns when the next one is. A
    /// full backup is also due if none has ended after `full_after`.
    ///
    /// # Errors
    /// When the backup program fails, or does not list the backup afterwards.
    pub async fn take_scheduled_backup(
        &self,
        full_after: WallMs,
    ) -> Result<BackupAttempt<WallMs>, DiskError> {
        let turn = self.wait_for_backup_turn(&|_| {}).await?;
        if let Some(warning) = turn.listing.schedule_warning(self.options.backup_schedule) {
            tracing::warn!("{warning}");
        }
        match turn.listing.schedule.due(now(), full_after, &turn.listing.scheduled) {
            BackupDue::NotBefore(at) => Ok(BackupAttempt::Skipped(at)),
            BackupDue::Now { kind: requested, is_extra } => {
                let retention = if is_extra { RetentionMode::Skip } else { RetentionMode::Apply };
                let order =
                    BackupOrder { requested, initiator: BackupInitiator::Automation, retention };
                self.take_listed_backup(&turn, order, &|_| {}).await
            }
        }
    }

    /// Takes a base backup without expiring older ones. If another backup is running on this host,
    /// waits for it, and takes none if the current data can be restored from that one.
    ///
    /// # Errors
    /// When the backup program fails.
    pub async fn back_up(&self) -> Result<(), DiskError> {
        let before = self.last_backup().await;
        let turn = self.wait_for_backup_turn(&|_| {}).await?;
        if self.last_backup().await != before && turn.listing.newest_current().is_some() {
            return Ok(());
        }
        let order = BackupOrder {
            requested: turn.listing.schedule.default_type(now(), &turn.listing.scheduled),
            initiator: BackupInitiator::Automation,
            retention: RetentionMode::Skip,
        };
        self.take_backup(&turn, order, &|_| {}).await.map(drop)
    }

    async fn wait_for_backup_turn(
        &self,
        progress: BackupProgressSink<'_>,
    ) -> Result<BackupTurn, DiskError> {
        self.archive()?;
        let lock = self.acquire_backup_lock(progress).await?;
        progress(BackupProgress::Preparing);
        let listing = match self.backup_listing().await {
            Ok(listing) => listing,
            // Some programs cannot list an archive that is not prepared yet. Any other failure must
            // not pass for an empty archive, which would call for a full backup.
            Err(_) => {
                self.prepare().await?;
                self.backup_listing().await?
            }
        };
        Ok(BackupTurn { _lock: lock, listing })
    }

    async fn acquire_backup_lock(
        &self,
        progress: BackupProgressSink<'_>,
    ) -> Result<File, DiskError> {
        let path = self.status_dir();
        let failed = |source| DiskError::Io { what: "lock", path: path.clone(), source };
        let dir = File::open(&path).map_err(failed)?;
        let mut waited_s = 0_u64;
        loop {
            match dir.try_lock() {
                Ok(()) => return Ok(dir),
                Err(TryLockError::WouldBlock) => {
                    progress(BackupProgress::Waiting);
                    if waited_s % 600 == 10 {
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

    /// Takes a backup, and checks that the current data can be restored from it.
    async fn take_listed_backup<Skipped>(
        &self,
        turn: &BackupTurn,
        order: BackupOrder,
        progress: BackupProgressSink<'_>,
    ) -> Result<BackupAttempt<Skipped>, DiskError> {
        let warnings = self.take_backup(turn, order, progress).await?;
        let after = self.backup_listing().await?;
        let is_new = |it: &&ArchivedBackup| turn.listing.backups.iter().all(|(was, _)| was != *it);
        let Some(backup) = after.newest_current().filter(is_new) else {
            let unlisted = "the backup program does not list a new backup".to_owned();
            return Err(DiskError::Setting([vec![unlisted], after.warnings].concat().join("; ")));
        };
        Ok(BackupAttempt::Taken(Box::new(ArchivedBackup { warnings, ..backup.clone() })))
    }

    /// Runs the backup program, and returns the warnings for the operator.
    async fn take_backup(
        &self,
        turn: &BackupTurn,
        order: BackupOrder,
        progress: BackupProgressSink<'_>,
    ) -> Result<Vec<String>, DiskError> {
        let (options, programs, archive) = (&self.options, self.programs(), self.archive()?);
        let plan = turn.listing.plan(order.requested, order.initiator);
        let retention = match order.retention {
            _ if plan.parent_problem.is_some() => RetentionMode::Skip,
            RetentionMode::Apply if turn.listing.must_keep_wal => RetentionMode::KeepWal,
            ordered => ordered,
        };
        let kind = plan.kind;
        self.prepare().await?;
        // Until its first checkpoint, a new primary's control file has the old timeline. pgBackRest
        // refuses that.
        if let Err(error) = Engine::checkpoint(self, COMMAND_TIMEOUT).await {
            tracing::warn!(%error, "the checkpoint before the backup has failed; taking the backup anyway");
        }
        progress(BackupProgress::Copying(kind, None));
        let copied = |percent| progress(BackupProgress::Copying(kind, Some(percent)));
        let mut warnings = Vec::from_iter(explain_type(plan, order.requested));
        warnings.extend(archive.back_up(options, programs, (kind, retention), copied).await?);
        progress(BackupProgress::Checking);
        if retention == RetentionMode::Skip {
            warnings.extend(self.expired_backup_warning(&turn.listing).await);
        }
        for warning in &warnings {
            tracing::warn!(warning, "the backup has finished with a warning");
        }
        // The backup has succeeded, so failures of the next two steps are ignored.
        let _ = self.scan_archive().await;
        let mark = format!("{:016x}\n", rand::random::<u64>());
        let _ = durable::write_unsynced(
            &options.state_dir.join(BACKUP_TOKEN_FILE),
            &mark,
            programs.owner,
        );
        Ok(warnings)
    }

    /// Returns a warning if one of the backups in `before` is no longer in the archive. Older
    /// backup programs always apply their retention policy.
    async fn expired_backup_warning(&self, before: &BackupListing) -> Option<String> {
        if before.backups.is_empty() {
            return None;
        }
        let after = self.archive().ok()?.list(&self.options, self.programs()).await.ok()?.backups;
        let (expired, _) =
            before.backups.iter().find(|(it, _)| after.iter().all(|kept| kept.id != it.id))?;
        Some(format!(
            "the backup program expired backup {}, although it was told to skip retention: make \
             it honor REGENT_RETENTION=skip",
            expired.id
        ))
    }
}

/// `own` are the backups on the current timeline history, and `current` those that no gap follows.
pub(super) fn listing_of(
    catalog: ArchiveCatalog,
    own: &[ArchivedBackup],
    current: &[ArchivedBackup],
    live: Option<&LiveCluster>,
) -> BackupListing {
    let timeline = live.map(|live| live.timeline);
    // A part of the archive that cannot be listed may contain a backup of a higher timeline.
    let must_keep_wal = !catalog.unreadable.is_empty()
        || live.is_none_or(|live| {
            let all = catalog.backups.iter().chain(catalog.incomplete.iter().map(|(it, _)| it));
            is_wal_out_of_order(all.filter(|it| it.system == live.system), live.timeline)
        });
    let relation = |it| match (current.contains(it), own.contains(it)) {
        (true, _) => BackupRelation::Current,
        (false, true) => BackupRelation::BeforeGap,
        (false, false) => BackupRelation::OtherHistory,
    };
    let complete = catalog.backups.iter().map(|it| (it, relation(it)));
    let incomplete = catalog.incomplete.iter().map(|(it, _)| (it, BackupRelation::Incomplete));
    let scheduled = complete.chain(incomplete).map(|(it, relation)| ScheduledBackup {
        kind: it.kind,
        finished_at: it.finished_at,
        relation,
        is_damaged: it.damage.is_some(),
        is_of_current_primary: timeline_of(&it.first_segment) == timeline,
    });
    let mut backups: Vec<_> =
        catalog.backups.iter().map(|it| (it.clone(), current.contains(it))).collect();
    backups.sort_by_key(|(backup, _)| backup.finished_at);
    BackupListing {
        backups,
        warnings: catalog.listing_warnings(),
        scheduled: scheduled.collect(),
        other_types: catalog.other_types,
        schedule: BackupSchedule::default(),
        must_keep_wal,
    }
}
