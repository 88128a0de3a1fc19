//! The steps of a major version upgrade on the instance that builds the upgraded copy. A rehearsal
//! runs every step that can fail.

use std::time::Duration;

use regent_core::cutover::{CutoverMode, CutoverOrder, UpgradeMethod};
use regent_core::role::Lsn;
use tokio::time::{Instant, timeout};

use super::build::copy_missing_error;
use super::equal::{self, DataFingerprint, UpgradeServer};
use super::error::refused;
use super::logical::{self, UpgradeReplication};
use super::sandbox::NetworkAccess;
use super::server::{CommandLineSettings, StagedServer};
use super::tally::CommitTally;
use super::{Staging, bundle, prepared, subscriptions, upgrade};
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::postgres::compare::DataHashExtent;
use crate::postgres::wal::{pg_wal, timeline_history};

/// Maximum time that clients wait for the last changes to reach the upgraded copy.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time that clients wait for the final comparison, which takes longer with more database
/// objects.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(300);
const PRIMARY_CHANGED_ERROR: &str = "the primary was changed during the upgrade";
const COPY_DIFFERS_ERROR: &str = "the copy differs after pg_upgrade";

impl Staging {
    /// Builds the upgraded copy while the service keeps running. For a physical upgrade, this is
    /// only a trial run.
    pub(super) async fn upgrade(
        &mut self,
        order: &CutoverOrder,
        version: u32,
        way: UpgradeMethod,
        progress: ProgressCallback<'_>,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        self.start_following_copy(order, progress).await?;
        if way == UpgradeMethod::Physical {
            let (mut notes, compared) =
                self.upgrade_and_verify(version, DataHashExtent::Rows, progress).await?;
            // Drop the subscription notes, because the plan already shows them and the real run
            // repeats them.
            notes.retain(|note| !note.contains("ALTER SUBSCRIPTION"));
            notes.push(format!(
                "proof: in a trial run, pg_upgrade preserved the catalogs and {compared}"
            ));
            notes.extend(upgrade::changed_collations(&self.server()?.psql).await?);
            return Ok(notes);
        }
        let mut notes = self.upgrade_and_follow(version, progress).await?;
        notes.extend(upgrade::changed_collations(&self.server()?.psql).await?);
        if order.depth == CutoverMode::Rehearsal {
            notes.push(self.rehearse_write_pause(progress).await?);
        }
        Ok(notes)
    }

    async fn upgrade_and_follow(
        &mut self,
        version: u32,
        progress: ProgressCallback<'_>,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        progress(
            "creating a replication slot in every database, which waits for open transactions"
                .to_owned(),
        );
        let primary = self.superuser_psql().await?;
        let follower =
            UpgradeReplication::create_publications_and_slots(primary.clone(), progress).await?;
        let beyond = logical::insert_lsn(&primary).await?;
        self.tally = Some(CommitTally::new(&primary, None).await?);
        self.server()?
            .wait_until(&format!("pg_last_wal_replay_lsn() >= '{beyond}'"), progress)
            .await?;
        let fork = self.promote(progress).await?;
        let old = self.server()?.psql.clone();
        follower.unpublish(&old).await?;
        self.initial_catalogs = Some(DataFingerprint::of_catalogs(&old).await?);
        let workers = ("max_logical_replication_workers", follower.worker_count().to_string());
        let mut notes =
            self.upgrade_and_start(version, CommandLineSettings::from([workers]), progress).await?;
        let (_, server) = self.staged.as_mut().ok_or_else(copy_missing_error)?;
        follower.subscribe(&server.psql, fork).await?;
        progress("gathering statistics".to_owned());
        notes.extend(upgrade::analyze(&server.psql, false).await?);
        follower.catch_up(server, progress).await?;
        let copy = server.psql.clone();
        // Watch for replication errors, because the comparison would wait forever for a copy that
        // cannot apply a change.
        let watch = async {
            loop {
                tokio::time::sleep(Duration::from_secs(2)).await;
                if let Err(error) = follower.check_progress(server, &drop).await {
                    return error;
                }
            }
        };
        let (proof, busy) = tokio::select! {
            done = equal::compare_while_replicating(&self.live, &follower, &copy, progress) => done?,
            error = watch => return Err(error),
        };
        notes.push(proof);
        (self.logical_follower, self.busy_rows) = (Some(follower), busy);
        Ok(notes)
    }

    /// Rehearses the steps that normally run while writes are paused, without pausing clients.
    /// Afterwards the copy no longer replicates from the primary.
    async fn rehearse_write_pause(
        &mut self,
        progress: ProgressCallback<'_>,
    ) -> Result<String, CutoverPhaseError> {
        progress("rehearsing the steps that run while writes are paused".to_owned());
        let begun = Instant::now();
        self.check_before_write_pause().await?;
        let (follower, copy) = (
            self.logical_follower.take().ok_or_else(copy_missing_error)?,
            self.server()?.psql.clone(),
        );
        follower.drain(&copy).await?;
        self.set_superuser_access(None).await?;
        let took = begun.elapsed().as_secs_f64();
        Ok(format!("applying the last changes and checking the catalogs took {took:.1} s"))
    }

    /// Checks for problems before writes are paused, so that they do not fail the upgrade while
    /// clients are waiting.
    pub(super) async fn check_before_write_pause(&self) -> Result<(), CutoverPhaseError> {
        CutoverPhaseError::fail_if_any(self.upgrade_obstacles().await?)?;
        if let (Some(follower), Some(forked)) = (&self.logical_follower, &self.initial_catalogs) {
            follower.check_replicable().await?;
            forked
                .verify_server_matches(
                    UpgradeServer::Primary(&self.live, follower.primary_psql()),
                    PRIMARY_CHANGED_ERROR,
                    &drop,
                )
                .await?;
        }
        Ok(())
    }

    /// Applies the last changes of a logical upgrade to the copy, and compares the copy with the
    /// primary. The primary must be running without clients.
    ///
    /// # Errors
    /// Fails if the copy does not receive the last changes in time, or differs from the primary.
    pub async fn drain(&mut self) -> Result<(), CutoverPhaseError> {
        let (Some(follower), Some((_, server)), Some(tally), Some(forked)) =
            (self.logical_follower.take(), &self.staged, &mut self.tally, &self.initial_catalogs)
        else {
            return Err(copy_missing_error());
        };
        let drain = async {
            let quiet = follower.wait_for_writes_to_end().await?;
            follower.drain(&server.psql).await.map(|()| quiet)
        };
        let late = |_| {
            refused(format!("the last changes did not reach the copy within {DRAIN_TIMEOUT:?}"))
        };
        tally.begin_at(timeout(DRAIN_TIMEOUT, drain).await.map_err(late)??);
        let (primary, begun) =
            (UpgradeServer::Primary(&self.live, follower.primary_psql()), Instant::now());
        let compare = async {
            let busy = std::mem::take(&mut self.busy_rows);
            tokio::try_join!(
                forked.verify_server_matches(primary, PRIMARY_CHANGED_ERROR, &drop),
                equal::compare_during_pause(primary, &server.psql, busy)
            )
        };
        let late = |_| {
            refused(format!(
                "comparing the catalogs of the primary and the upgraded \
            copy did not finish within {COMPARE_TIMEOUT:?}"
            ))
        };
        timeout(COMPARE_TIMEOUT, compare).await.map_err(late)??;
        let took = begun.elapsed().as_secs_f64();
        self.notes = vec![format!(
            "proof: catalogs and sequences matched while writes were paused ({took:.1} s)"
        )];
        Ok(())
    }

    /// Runs the real `pg_upgrade` of a physical upgrade, after the copy has received the primary's
    /// last WAL.
    pub(super) async fn upgrade_during_write_pause(
        &mut self,
        version: u32,
        progress: ProgressCallback<'_>,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let (mut notes, _) =
            self.upgrade_and_verify(version, DataHashExtent::Sequences, progress).await?;
        notes.push("proof: pg_upgrade preserved the catalogs and the sequences".to_owned());
        Ok(notes)
    }

    /// Upgrades a copy that receives no writes, and compares its contents before and after. Returns
    /// notes for the operator and a description of what was compared.
    async fn upgrade_and_verify(
        &mut self,
        version: u32,
        extent: DataHashExtent,
        progress: ProgressCallback<'_>,
    ) -> Result<(Vec<String>, String), CutoverPhaseError> {
        self.promote(progress).await?;
        let before =
            DataFingerprint::before_upgrade(&self.server()?.psql, extent, progress).await?;
        let mut notes =
            self.upgrade_and_start(version, CommandLineSettings::new(), progress).await?;
        let new = &self.server()?.psql;
        let compared = before
            .verify_server_matches(UpgradeServer::Copy(new), COPY_DIFFERS_ERROR, progress)
            .await?;
        notes.extend(upgrade::analyze(new, true).await?);
        Ok((notes, compared))
    }

    /// Promotes the copy, and returns the LSN at which its timeline forks from the primary's.
    async fn promote(&mut self, progress: ProgressCallback<'_>) -> Result<Lsn, CutoverPhaseError> {
        let (copy, server) = self.staged.as_mut().ok_or_else(copy_missing_error)?;
        server.psql.run("postgres", "SELECT pg_promote(false)").await?;
        server.wait_until("NOT pg_is_in_recovery()", progress).await?;
        let dir = &copy.options.data_dir;
        let line = timeline_history::read_history(dir, pg_wal::newest_timeline(dir, 1)?)?;
        let fork = line
            .ancestors
            .last()
            .ok_or_else(|| refused("the promoted copy has no timeline history"))?;
        // Earlier Regent releases created tables and a setting that `pg_upgrade` cannot restore.
        server.psql.run("postgres", upgrade::REASSIGN_TABLE_OIDS_SQL).await?;
        let (_, server) = self.staged.as_ref().ok_or_else(copy_missing_error)?;
        self.install_regent_roles(server).await?;
        Ok(fork.end)
    }

    /// Runs `pg_upgrade` on the promoted copy and starts its server. Returns notes for the
    /// operator.
    async fn upgrade_and_start(
        &mut self,
        version: u32,
        settings: CommandLineSettings,
        progress: ProgressCallback<'_>,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        progress("running pg_upgrade on the copy".to_owned());
        let ((copy, server), begun) =
            (self.staged.take().ok_or_else(copy_missing_error)?, Instant::now());
        let carried = subscriptions::read(&server.psql).await?;
        let new = self.live.options.programs(version)?;
        let count = self.downstream_copies.map_or(0, |(_, count)| count);
        let server = prepared::wait_for_streams(server, count).await;
        let copy = copy.upgrade(server, &new, count > 0).await?;
        let mut server = StagedServer::start(
            &copy.options,
            &new,
            NetworkAccess::Port(self.free_port()),
            settings,
        )
        .await?;
        server.wait_until("true", progress).await?;
        if count > 0 {
            bundle::publish(&copy.options.data_dir, new.owner)?;
        }
        self.install_regent_roles(&server).await?;
        carried.restore_in_upgraded_cluster(&server.psql).await?;
        self.staged = Some((copy, server));
        let took = format!("pg_upgrade took {:.1} s", begun.elapsed().as_secs_f64());
        Ok([vec![took], carried.notes].concat())
    }
}
