//! Checks whether a cutover (a restore or upgrade) can run on this host, and describes its plan. No
//! data is changed.

use std::time::Duration;

use regent_core::calendar::format_utc;
use regent_core::cutover::{CutoverGoal, CutoverOrder, UpgradeMethod};
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::error::refused;
use super::newest_commit::NewestCommit;
use super::sandbox::KernelSupport;
use super::{Staging, dirs, logical, preflight, subscriptions};
use crate::capability::{CutoverPhaseError, KnownDataDifferences};
use crate::error::{DiskError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::archive::backup::ArchivedBackup;
use crate::postgres::archive::catalog::LiveCluster;
use crate::postgres::archive::route::{RestoreRoute, RestoreTargetSpec};
use crate::postgres::basebackup::{self, layout, paths};
use crate::postgres::config::trial_start;
use crate::postgres::connection::link::get;
use crate::postgres::options::BackupArchiveOptions;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::wal::timeline_history::TimelineHistory;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Free space that a copy needs for its WAL, on top of its files and another tenth for concurrent
/// writes.
const SPARE_BYTES: u64 = 256 << 20;
/// Age at which a prepared transaction counts as abandoned, and so blocks an upgrade.
const ABANDONED_TRANSACTION_AGE: Duration = Duration::from_secs(60);
pub(super) const SLOT_LOST_NOTE: &str = "is lost: its subscriber must copy the tables again";

/// Returns the note that is shown when the server cannot list the objects that a cutover loses.
pub(super) fn unknown_loss_note(kinds: &str) -> String {
    format!(
        "PostgreSQL does not respond, so Regent cannot list which of these will be lost: {kinds}"
    )
}

impl Staging {
    /// Returns the backup archive of the service `of`, which a restore reads.
    pub(super) fn archive(&self, of: &str) -> Result<BackupArchiveOptions, CutoverPhaseError> {
        let own = self.live.options.archive.clone();
        let own = own.ok_or_else(|| refused("the agent's config file has no [backup] section"))?;
        Ok(BackupArchiveOptions { service: of.to_owned(), ..own })
    }

    /// Chooses the backup and WAL to restore. Also returns the timeline history of the instance's
    /// own data, if that has the same system identifier.
    pub(super) async fn plan_restore_route(
        &self,
        archive: &BackupArchiveOptions,
        to: Option<WallMs>,
        order: &CutoverOrder,
    ) -> Result<(RestoreRoute, Option<TimelineHistory>), CutoverPhaseError> {
        let (options, programs) = (&self.live.options, self.live.programs());
        let is_own = options.archive.as_ref() == Some(archive);
        let live = LiveCluster::read(options, programs).await?.filter(|_| is_own);
        let requested =
            RestoreTargetSpec { to, history: order.history, backup: order.backup.as_deref() };
        let due = live.as_ref().and_then(|live| self.live.first_unarchived_segment(live).ok());
        let route = archive.route((options, programs), live.as_ref(), requested).await;
        // Report a problem with the archive itself first, because an unmounted repository only
        // appears to have no backup.
        if route.is_err()
            && is_own
            && let Err(error @ DiskError::Setting(_)) = self.live.ensure_own_archive().await
        {
            return Err(error.into());
        }
        let (mut route, catalog) = route?;
        if is_own {
            let inspected = live.as_ref().zip(due).map(|(live, due)| (live, due, &catalog));
            self.live
                .reject_foreign_wal(&mut route, inspected, order.history.is_some())
                .await
                .map_err(refused)?;
        }
        let own = live
            .filter(|live| live.system == route.backup.system)
            .map(|live| live.timeline_history());
        Ok((route, own))
    }

    /// Checks whether the cutover can run on this host. On the builder, returns the plan as lines
    /// of text.
    ///
    /// # Errors
    /// Returns the obstacles to the cutover.
    pub async fn check(
        &self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let (options, is_builder) = (&self.live.options, order.builder == self.me);
        if order.goal != CutoverGoal::Discard {
            self.check_swap(order).await?;
            self.check_memory().await?;
        }
        if matches!(
            order.goal,
            CutoverGoal::Restore { .. } | CutoverGoal::Upgrade { way: UpgradeMethod::Logical, .. }
        ) {
            self.ensure_state_dir_access(is_builder).await?;
        }
        let mut is_in_place = false;
        let plan = match &order.goal {
            CutoverGoal::Discard => {
                let all = dirs::retained_dirs(options)?.into_iter();
                let one = |dir: std::path::PathBuf| {
                    format!(
                        "{} deletes {} ({} MiB)",
                        self.me,
                        dir.display(),
                        paths::bytes_below(&dir) >> 20
                    )
                };
                return Ok(all.map(one).collect());
            }
            CutoverGoal::Back => {
                [self.check_rollback(order)?, self.subscription_warnings().await].concat()
            }
            CutoverGoal::Upgrade { version, way } => {
                self.check_upgrade(*version, *way, is_builder).await?
            }
            CutoverGoal::Restore { of, to, delayed: None } => {
                let (route, own) =
                    self.plan_restore_route(&self.archive(of.as_str())?, *to, order).await?;
                is_in_place = own.is_some();
                self.check_restore(of.as_str(), route)?
            }
            CutoverGoal::Restore { to, .. } => {
                self.check_free_space(self.data_size_bytes().await)?;
                match delayed.filter(|_| is_builder) {
                    Some(source) => vec![self.check_delayed(source, *to).await?],
                    None => Vec::new(),
                }
            }
        };
        if durable::read(&options.passfile)?.is_none() {
            let path = options.passfile.display();
            return Err(refused(format!("{path} is missing: copy it from a host of the service")));
        }
        let mut notes = if is_builder {
            [plan, self.loss_notes(&order.goal).await].concat()
        } else {
            Vec::new()
        };
        if is_builder && !is_in_place {
            notes.extend(self.live.archive_writer_note(order).await?);
        }
        let caveat =
            KernelSupport::detect().isolation_warning().filter(|_| order.goal != CutoverGoal::Back);
        notes.extend(caveat.map(|caveat| format!("on {}, {caveat}", self.me)));
        Ok(notes)
    }

    /// Checks a restore from the archive of the service `of`, and returns its plan.
    fn check_restore(
        &self,
        of: &str,
        route: RestoreRoute,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let options = &self.live.options;
        let RestoreRoute { backup, segments: (first, last), segment_bytes, .. } = &route;
        options.programs(backup.version)?;
        self.check_free_space(backup.bytes)?;
        let mut plan = vec![format!(
            "backup {} of {} (PostgreSQL {}, {} MiB), and {} MiB of archived WAL on timeline {}",
            backup.id,
            format_utc(backup.finished_at),
            backup.version,
            backup.bytes >> 20,
            ((last + 1 - first) * segment_bytes) >> 20,
            route.line.timeline
        )];
        let now = pg_control::data_version(&options.data_dir)?.filter(|it| *it != backup.version);
        plan.extend(
            now.map(|now| {
                format!("the service changes from PostgreSQL {now} to {}", backup.version)
            }),
        );
        plan.extend(self.suspect_backup_warning(of, backup));
        plan.extend(route.history_reason.into_iter().chain(route.caveats));
        Ok(plan)
    }

    /// Returns notes on the logical slots, prepared transactions and unlogged tables that the
    /// cutover loses.
    async fn loss_notes(&self, goal: &CutoverGoal) -> Vec<String> {
        let slots =
            self.live.logical_slot_notes(&SLOT_LOST_NOTE.replacen("is", "will be", 1)).await;
        let prepared = match goal {
            CutoverGoal::Upgrade { .. } => {
                self.live
                    .prepared_transaction_notes(
                        Duration::ZERO,
                        "must be committed or rolled back first",
                    )
                    .await
            }
            _ => self.live.prepared_transaction_notes(Duration::ZERO, "will be discarded").await,
        };
        let unlogged = if *goal == CutoverGoal::Back {
            Ok(Vec::new())
        } else {
            self.live.unlogged_table_notes().await
        };
        let answers = [
            ("logical slots", slots),
            ("prepared transactions", prepared),
            ("unlogged tables", unlogged),
        ];
        let unanswered: Vec<_> =
            answers.iter().filter(|(_, answer)| answer.is_err()).map(|(kind, _)| *kind).collect();
        let mut notes: Vec<_> =
            answers.into_iter().flat_map(|(_, answer)| answer).flatten().collect();
        // A new service has no data yet, and so nothing to lose.
        if !unanswered.is_empty() && self.live.options.data_dir.join("PG_VERSION").exists() {
            notes.push(unknown_loss_note(&unanswered.join(", ")));
        }
        notes
    }

    /// Returns the obstacles to any upgrade: logical slots, old prepared transactions and broken
    /// archiving. This is checked again before the write pause.
    pub(super) async fn upgrade_obstacles(&self) -> Result<Vec<String>, CutoverPhaseError> {
        let slots = self
            .live
            .logical_slot_notes("would be lost: drop it, and create it again afterwards")
            .await?;
        let prepared = self
            .live
            .prepared_transaction_notes(
                ABANDONED_TRANSACTION_AGE,
                "has been open for too long: commit it or roll it back",
            )
            .await?;
        let mut all = [slots, prepared].concat();
        // Once the archive is set up for the new version, it no longer accepts WAL of the old one.
        if self.live.options.archive.is_some()
            && let Err(error) = self.live.ensure_own_archive().await
        {
            all.push(format!(
                "archiving must work before the upgrade, or the archive would permanently miss the \
                 last WAL of the current PostgreSQL version: {error}"
            ));
        }
        Ok(all)
    }

    /// Ensures that PostgreSQL's user can enter the state directory, where its programs read WAL.
    /// Release 0.2.0 could leave it owned by root.
    async fn ensure_state_dir_access(&self, is_builder: bool) -> Result<(), CutoverPhaseError> {
        let (dir, programs) = (&self.live.options.state_dir, self.live.programs());
        durable::make_dir(dir, programs.owner)?;
        durable::chown_root_dir(dir, programs.owner)?;
        let args = ["-c".as_ref(), "cd \"$0\"".as_ref(), dir.as_os_str()];
        if !is_builder || programs.run("/bin/sh", &args, &[], "", QUERY_TIMEOUT).await?.ok {
            return Ok(());
        }
        Err(refused(format!(
            "PostgreSQL's user cannot access {}: grant execute permission on every directory \
             above it (chmod o+x)",
            dir.display()
        )))
    }

    /// Tests changed memory settings, because a cutover starts all servers at once and no standby
    /// tries them first. The check is skipped if the server is down, so that it cannot block a
    /// restore.
    async fn check_memory(&self) -> Result<(), CutoverPhaseError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = "SELECT setting, current_setting('huge_pages') AS pages FROM pg_settings
            WHERE name = 'shared_buffers'";
        let ask = async {
            let row = self.live.monitor(by).await?.row("read the memory settings", sql, by).await?;
            Ok::<_, SqlError>([get(&row, "setting")?, get(&row, "pages")?])
        };
        let Ok(running) = ask.await else { return Ok(()) };
        let why =
            trial_start::memory_allocation_error(&self.live.options, self.live.programs(), running)
                .await?;
        CutoverPhaseError::fail_if_any(Vec::from_iter(why.map(|why| {
            format!(
                "shared_buffers or huge_pages has changed, and a test start with the new value \
                 fails: {why}. Revert the change, or run `regent restart` first"
            )
        })))
    }

    /// Fails unless Regent manages the data directory and can move it aside.
    async fn check_swap(&self, order: &CutoverOrder) -> Result<(), CutoverPhaseError> {
        let (options, programs) = (&self.live.options, self.live.programs());
        dirs::can_swap(options, order)?;
        basebackup::owned::ensure_replaceable(options, programs, None, true).await?;
        if paths::is_mount(&options.data_dir) {
            layout::fix_mount_permissions(&options.data_dir, programs.owner)?;
        }
        let dir = &paths::cutover_base_path(&options.data_dir);
        match layout::can_create_sibling(dir, programs.owner) {
            true => Ok(()),
            false => Err(refused(format!("cannot create a directory next to {}", dir.display()))),
        }
    }

    async fn data_size_bytes(&self) -> u64 {
        self.live.data_bytes().await.unwrap_or(0)
    }

    /// Fails unless there is free space for a copy of `bytes` next to the data directory.
    fn check_free_space(&self, bytes: u64) -> Result<(), CutoverPhaseError> {
        self.check_no_tablespaces()?;
        let data = &self.live.options.data_dir;
        let parent = if paths::is_mount(data) { data } else { durable::parent(data) };
        let (needs, (_, free)) =
            (bytes + bytes / 10 + SPARE_BYTES, basebackup::device_and_free_bytes(parent)?);
        if needs <= free {
            return Ok(());
        }
        let kept = match dirs::retained_dirs(&self.live.options)?.is_empty() {
            true => "",
            false => {
                "; `regent database discard` deletes the data kept from earlier restores and \
                 upgrades"
            }
        };
        let (parent, needs, free) = (parent.display(), needs >> 20, free >> 20);
        Err(refused(format!("{parent} has {free} MiB free, and the copy needs {needs} MiB{kept}")))
    }

    /// Fails if the database has tablespaces, because a staged copy would write into the live
    /// tablespace directories.
    pub(super) fn check_no_tablespaces(&self) -> Result<(), CutoverPhaseError> {
        match durable::list_dir(&self.live.options.data_dir.join("pg_tblspc"))?.is_empty() {
            true => Ok(()),
            false => Err(refused(
                "the database has tablespaces, which Regent's restore and upgrade do not support",
            )),
        }
    }

    /// Returns a warning for each subscription, because it may have confirmed changes that the
    /// retained old data lacks.
    async fn subscription_warnings(&self) -> Vec<String> {
        let (sql, by) =
            ("SELECT subname::text AS name FROM pg_subscription", Instant::now() + QUERY_TIMEOUT);
        let rows = async { self.live.monitor(by).await?.rows("list subscriptions", sql, by).await };
        let Ok(rows) = rows.await else {
            return vec![unknown_loss_note("changes from subscriptions")];
        };
        let names = rows.into_iter().filter_map(|row| get(&row, "name").ok());
        names
            .map(|name: String| {
                format!("subscription {name} {}", subscriptions::MISSED_CHANGES_WARNING)
            })
            .collect()
    }

    async fn check_delayed(
        &self,
        source: &CopySourceServer,
        to: Option<WallMs>,
    ) -> Result<String, CutoverPhaseError> {
        let to =
            to.ok_or_else(|| refused("a restore from a delayed standby needs a target time"))?;
        let newest = NewestCommit::of_standby(&self.live.options, source).await?;
        newest.require_not_after(to, "the delayed standby")?;
        Ok(match newest {
            NewestCommit::At(at) => {
                format!("the delayed standby has replayed up to {}", format_utc(at))
            }
            NewestCommit::NotAfter(at) => {
                format!(
                    "the delayed standby has not replayed any commit, and its data has no commit \
                     later than {}",
                    format_utc(at)
                )
            }
        })
    }

    /// Returns a warning if the backup may contain a data difference that `regent verify` has
    /// found.
    fn suspect_backup_warning(&self, of: &str, backup: &ArchivedBackup) -> Option<String> {
        let KnownDataDifferences { are_known, backups_suspect_until } = self.differences;
        let is_own = self.live.options.archive.as_ref().is_some_and(|own| own.service == of);
        let is_suspect =
            are_known || backups_suspect_until.is_some_and(|at| backup.full_finished_at <= at);
        (is_own && is_suspect).then(|| {
            format!(
                "backup {} may contain a data difference that `regent verify` found; if so, the \
                 restore copies it to every instance",
                backup.id
            )
        })
    }

    async fn check_upgrade(
        &self,
        version: u32,
        way: UpgradeMethod,
        is_builder: bool,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let (options, now) = (&self.live.options, self.live.programs().version);
        if version <= now {
            return Err(refused(format!(
                "the database already runs PostgreSQL {now}: specify a later version"
            )));
        }
        let (new, bytes) = (options.programs(version)?, self.data_size_bytes().await);
        self.check_free_space(bytes)?;
        let mut plan = vec![format!(
            "PostgreSQL {now} to {version} ({}), on a copy of {} MiB next to each data directory",
            new.bin.display(),
            bytes >> 20
        )];
        plan.extend(new.untested_version_warning());
        let empty = preflight::EmptyCluster::create(options, &new).await?;
        if !is_builder {
            return Ok(plan);
        }
        if self.differences.are_known {
            plan.push(format!(
                "`regent verify` has found that instances differ: every instance gets the data of {}. \
                 If that data is wrong, switch over first",
                self.me
            ));
        }
        let mut obstacles = self.upgrade_obstacles().await?;
        let primary = match (&options.socket_dir, way) {
            (None, UpgradeMethod::Physical) => None,
            _ => Some(self.superuser_psql().await?),
        };
        let mut catalogs = preflight::CatalogReader::new(&self.live, primary.as_ref());
        obstacles.extend(catalogs.upgrade_blockers(&empty).await?);
        plan.extend(catalogs.unchecked_database_notes());
        if let (Some(primary), UpgradeMethod::Logical) = (&primary, way) {
            obstacles.extend(logical::obstacles(primary).await?);
            plan.push(
                "changing a schema, role or database during the upgrade aborts it".to_owned(),
            );
        }
        CutoverPhaseError::fail_if_any(obstacles)?;
        if let Some(primary) = &primary {
            plan.extend(subscriptions::read(primary).await?.notes);
        }
        Ok(plan)
    }
}
