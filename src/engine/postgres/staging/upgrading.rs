//! The builder's steps of an upgrade. A rehearsal takes each of them that can fail.

use std::time::Duration;

use regent_core::cutover::{CutoverOrder, Depth, Way};
use regent_core::role::Lsn;
use tokio::time::{Instant, timeout};

use super::build::gone;
use super::equal::{self, Side, Witness};
use super::error::refused;
use super::logical::{self, Follower};
use super::sandbox::Reach;
use super::server::{Server, Settings};
use super::tally::Tally;
use super::{Staging, bundle, prepared, subscriptions, upgrade};
use crate::capability::{Progress, StageError};
use crate::postgres::compare::Extent;
use crate::postgres::wal::{pg_wal, timeline_history};

/// The longest time in which clients wait for the last changes to reach an upgraded copy.
const DRAIN: Duration = Duration::from_secs(15);
/// The same for the last comparison, whose time grows with the number of objects.
const COMPARE: Duration = Duration::from_secs(300);
const CHANGED: &str = "the primary was changed during the upgrade";
const DIFFERS: &str = "the copy differs after pg_upgrade";

impl Staging {
    /// Makes the upgraded copy while the service goes on. In the physical way that is a trial.
    pub(super) async fn upgrade(
        &mut self,
        order: &CutoverOrder,
        version: u32,
        way: Way,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        self.follow(order, progress).await?;
        if way == Way::Physical {
            let (mut notes, compared) =
                self.upgrade_at_rest(version, Extent::Rows, progress).await?;
            // The notes on subscriptions are in the plan, and come again with the real run.
            notes.retain(|note| !note.contains("ALTER SUBSCRIPTION"));
            notes.push(format!(
                "proof: in a trial run, pg_upgrade preserved the catalogs and {compared}"
            ));
            notes.extend(upgrade::changed_collations(&self.server()?.psql).await?);
            return Ok(notes);
        }
        let mut notes = self.upgrade_and_follow(version, progress).await?;
        notes.extend(upgrade::changed_collations(&self.server()?.psql).await?);
        if order.depth == Depth::Rehearsal {
            notes.push(self.rehearse_the_pause(progress).await?);
        }
        Ok(notes)
    }

    async fn upgrade_and_follow(
        &mut self,
        version: u32,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        progress(
            "creating a replication slot in every database, which waits for open transactions"
                .to_owned(),
        );
        let primary = self.superuser().await?;
        let follower = Follower::publish(primary.clone(), progress).await?;
        let beyond = logical::position(&primary).await?;
        self.tally = Some(Tally::new(&primary, None).await?);
        self.server()?.until(&format!("pg_last_wal_replay_lsn() >= '{beyond}'"), progress).await?;
        let fork = self.promote(progress).await?;
        let old = self.server()?.psql.clone();
        follower.unpublish(&old).await?;
        self.forked = Some(Witness::of_catalogs(&old).await?);
        let workers = ("max_logical_replication_workers", follower.worker_count().to_string());
        let mut notes = self.convert(version, Settings::from([workers]), progress).await?;
        let (_, server) = self.staged.as_mut().ok_or_else(gone)?;
        follower.subscribe(&server.psql, fork).await?;
        progress("gathering statistics".to_owned());
        notes.extend(upgrade::analyze(&server.psql, false).await?);
        follower.catch_up(server, progress).await?;
        let copy = server.psql.clone();
        // A copy that cannot apply a change would let the comparison wait for ever.
        let watch = async {
            loop {
                tokio::time::sleep(Duration::from_secs(2)).await;
                if let Err(error) = follower.look(server, &drop).await {
                    return error;
                }
            }
        };
        let (proof, busy) = tokio::select! {
            done = equal::while_following(&self.live, &follower, &copy, progress) => done?,
            error = watch => return Err(error),
        };
        notes.push(proof);
        (self.follower, self.busy) = (Some(follower), busy);
        Ok(notes)
    }

    /// Takes the steps of the pause, while clients go on. Afterwards the copy follows no more.
    async fn rehearse_the_pause(&mut self, progress: Progress<'_>) -> Result<String, StageError> {
        progress("rehearsing the steps that run while writes are paused".to_owned());
        let begun = Instant::now();
        self.is_still_fit().await?;
        let (follower, copy) =
            (self.follower.take().ok_or_else(gone)?, self.server()?.psql.clone());
        follower.drain(&copy).await?;
        self.admit(None).await?;
        let took = begun.elapsed().as_secs_f64();
        Ok(format!("applying the last changes and checking the catalogs took {took:.1} s"))
    }

    /// Fails before the pause for what would fail within it.
    pub(super) async fn is_still_fit(&self) -> Result<(), StageError> {
        StageError::unless(self.uncarried().await?)?;
        if let (Some(follower), Some(forked)) = (&self.follower, &self.forked) {
            follower.is_sound().await?;
            forked.confirm(Side::Primary(&self.live, follower.primary()), CHANGED, &drop).await?;
        }
        Ok(())
    }

    /// Of a logical upgrade, while the primary runs without clients.
    ///
    /// # Errors
    /// When the copy does not get the last changes in time, or does not equal the primary.
    pub async fn drain(&mut self) -> Result<(), StageError> {
        let (Some(follower), Some((_, server)), Some(tally), Some(forked)) =
            (self.follower.take(), &self.staged, &mut self.tally, &self.forked)
        else {
            return Err(gone());
        };
        let drain = async {
            let quiet = follower.quiet().await?;
            follower.drain(&server.psql).await.map(|()| quiet)
        };
        let late = |_| refused(format!("the last changes did not reach the copy within {DRAIN:?}"));
        tally.begin_at(timeout(DRAIN, drain).await.map_err(late)??);
        let (primary, begun) = (Side::Primary(&self.live, follower.primary()), Instant::now());
        let compare = async {
            let busy = std::mem::take(&mut self.busy);
            tokio::try_join!(
                forked.confirm(primary, CHANGED, &drop),
                equal::in_the_pause(primary, &server.psql, busy)
            )
        };
        let late = |_| {
            refused(format!(
                "comparing the catalogs of the primary and the upgraded \
            copy did not finish within {COMPARE:?}"
            ))
        };
        timeout(COMPARE, compare).await.map_err(late)??;
        let took = begun.elapsed().as_secs_f64();
        self.notes = vec![format!(
            "proof: catalogs and sequences matched while writes were paused ({took:.1} s)"
        )];
        Ok(())
    }

    /// Of a physical upgrade, when the copy has the primary's last WAL.
    pub(super) async fn upgrade_in_the_pause(
        &mut self,
        version: u32,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        let (mut notes, _) = self.upgrade_at_rest(version, Extent::Sequences, progress).await?;
        notes.push("proof: pg_upgrade preserved the catalogs and the sequences".to_owned());
        Ok(notes)
    }

    /// Upgrades a copy that takes no writes, and compares it with itself. Returns notes, and what was
    /// compared.
    async fn upgrade_at_rest(
        &mut self,
        version: u32,
        extent: Extent,
        progress: Progress<'_>,
    ) -> Result<(Vec<String>, String), StageError> {
        self.promote(progress).await?;
        let before = Witness::before_upgrade(&self.server()?.psql, extent, progress).await?;
        let mut notes = self.convert(version, Settings::new(), progress).await?;
        let new = &self.server()?.psql;
        let compared = before.confirm(Side::Copy(new), DIFFERS, progress).await?;
        notes.extend(upgrade::analyze(new, true).await?);
        Ok((notes, compared))
    }

    /// Promotes the copy. Returns where it has left the primary's WAL.
    async fn promote(&mut self, progress: Progress<'_>) -> Result<Lsn, StageError> {
        let (copy, server) = self.staged.as_mut().ok_or_else(gone)?;
        server.psql.run("postgres", "SELECT pg_promote(false)").await?;
        server.until("NOT pg_is_in_recovery()", progress).await?;
        let dir = &copy.options.data_dir;
        let line = timeline_history::line(dir, pg_wal::newest_timeline(dir, 1)?)?;
        let fork = line
            .ancestors
            .last()
            .ok_or_else(|| refused("the promoted copy has no timeline history"))?;
        // Earlier releases have made tables and a setting that `pg_upgrade` cannot restore.
        server.psql.run("postgres", upgrade::RENUMBER).await?;
        let (_, server) = self.staged.as_ref().ok_or_else(gone)?;
        self.own(server).await?;
        Ok(fork.end)
    }

    /// Upgrades the promoted copy, and starts it. Returns notes.
    async fn convert(
        &mut self,
        version: u32,
        settings: Settings,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        progress("running pg_upgrade on the copy".to_owned());
        let ((copy, server), begun) = (self.staged.take().ok_or_else(gone)?, Instant::now());
        let carried = subscriptions::read(&server.psql).await?;
        let new = self.live.options.programs(version)?;
        let count = self.followed.map_or(0, |(_, count)| count);
        let server = prepared::with_streams(server, count).await;
        let copy = copy.upgrade(server, &new, count > 0).await?;
        let mut server =
            Server::start(&copy.options, &new, Reach::Port(self.free_port()), settings).await?;
        server.until("true", progress).await?;
        if count > 0 {
            bundle::publish(&copy.options.data_dir, new.owner)?;
        }
        self.own(&server).await?;
        carried.write(&server.psql).await?;
        self.staged = Some((copy, server));
        let took = format!("pg_upgrade took {:.1} s", begun.elapsed().as_secs_f64());
        Ok([vec![took], carried.notes].concat())
    }
}
