//! The work of the builder, the instance that creates the staged copy for a restore or upgrade. It
//! creates the copy, keeps it current, and completes it after the service stops.

use std::time::Duration;

use regent_core::cutover::{CutoverGoal, CutoverMode, CutoverOrder, StagedCopyInfo, UpgradeMethod};
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::check::{SLOT_LOST_NOTE, unknown_loss_note};
use super::error::refused;
use super::logical;
use super::sandbox::NetworkAccess;
use super::server::{CommandLineSettings, StagedServer};
use super::{Staging, dirs, recover, upgrade};
use crate::capability::{CutoverPhaseError, ProgressCallback, StagedBuildResult};
use crate::engine::Engine as _;
use crate::orders::{CopySourceServer, RolePasswords};
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::pgdata::initdb;
use crate::postgres::wal::pg_wal;

/// The longest wait for a standby to replay what a stopped primary has written.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(120);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

impl Staging {
    /// Creates the staged copy while the service keeps running.
    ///
    /// # Errors
    /// Returns the reason why the copy could not be created.
    pub async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&CopySourceServer>,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError> {
        self.expect_swap(order)?;
        let begun = Instant::now();
        let (mut notes, is_in_place) = match &order.goal {
            CutoverGoal::Restore { of, to, .. } => {
                self.restore(order, (of.as_str(), delayed), *to, progress).await?
            }
            CutoverGoal::Upgrade { version, way } => {
                (self.upgrade(order, *version, *way, progress).await?, false)
            }
            CutoverGoal::Back | CutoverGoal::Discard => return Ok(StagedBuildResult::default()),
        };
        let mut staged = self.describe().await?;
        if matches!(order.goal, CutoverGoal::Upgrade { way: UpgradeMethod::Physical, .. })
            && order.depth == CutoverMode::Whole
        {
            // The first copy was only a trial, so that `pg_upgrade` fails, if at all, before the
            // service stops.
            self.discard().await?;
            self.downstream_copies = order.prepares_standbys.then(|| (self.free_port(), 0));
            self.start_following_copy(order, progress).await?;
            staged = match self.downstream_copies {
                Some((port, _)) => self.describe_unconverted(port).await?,
                None => StagedCopyInfo { port: 0, ..staged },
            };
        }
        notes.insert(0, format!("preparing the copy took {:.1} s", begun.elapsed().as_secs_f64()));
        // After a restore in place the service keeps its own archive, so it joins no other writer.
        if !is_in_place {
            staged.is_archive_in_use =
                self.live.is_archive_in_use(order, self.archive_timeout, progress).await?;
        }
        Ok((notes, staged))
    }

    /// Creates a staged copy that follows the primary as an asynchronous standby.
    pub(super) async fn start_following_copy(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        let copy = self.new_copy(order, self.live.programs().version)?;
        let (plain, source) = copy.clone_local_server(progress).await?;
        let reach = match self.downstream_copies {
            Some((port, _)) => NetworkAccess::Between(source.port, port),
            None => NetworkAccess::Upstream(source.port),
        };
        let server =
            copy.follow((&plain, &source), (reach, CommandLineSettings::new()), progress).await?;
        self.staged = Some((copy, server));
        Ok(())
    }

    /// Creates Regent's roles in the copy with this service's passwords, and deletes its epochs,
    /// which may belong to another cluster.
    pub(super) async fn install_regent_roles(
        &self,
        server: &StagedServer,
    ) -> Result<(), CutoverPhaseError> {
        let of = |role| passfile::password(&self.live.options.passfile, role);
        let secrets = RolePasswords {
            agent: of(AGENT_ROLE)?,
            replication: of(REPLICATION_ROLE)?,
            rewind: of(REWIND_ROLE)?,
        };
        let quiet = "SET log_statement = 'none'; SET log_min_duration_statement = -1;
                     SET log_min_error_statement = 'panic';\n";
        let roles = initdb::create_roles_sql(&secrets, server.psql.programs.version);
        server
            .psql
            .run("postgres", &format!("{quiet}{roles}DELETE FROM regent.epoch"))
            .await
            .map(drop)
    }

    /// Describes the copy's current state. A commit is written after the reported end LSN, so that
    /// standbys can replay past it.
    async fn describe(&mut self) -> Result<StagedCopyInfo, CutoverPhaseError> {
        let (copy, server) = self.staged.as_ref().ok_or_else(copy_missing_error)?;
        let end = logical::insert_lsn(&server.psql).await?;
        server.psql.run("postgres", crate::postgres::replication::canary::CANARY_SQL).await?;
        if self.extensions.is_empty() {
            self.extensions = upgrade::extensions(&server.psql).await?;
        }
        Ok(StagedCopyInfo {
            port: server.psql.port,
            version: copy.programs.version,
            timeline: pg_wal::newest_timeline(&copy.options.data_dir, 1)?,
            end,
            extensions: self.extensions.clone(),
            is_archive_in_use: None,
        })
    }

    /// Does in advance all the work that would otherwise lengthen the write pause.
    ///
    /// # Errors
    /// Fails if the copy cannot catch up.
    pub async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        self.expect_swap(order)?;
        if order.goal == CutoverGoal::Back {
            return Ok(());
        }
        self.refresh_config_files().await?;
        match order.goal {
            CutoverGoal::Upgrade { .. } => self.check_before_write_pause().await?,
            _ => {
                self.notes = match self.live.logical_slot_notes(SLOT_LOST_NOTE).await {
                    Ok(slots) => slots,
                    Err(_) => Vec::from_iter(
                        self.tally.is_some().then(|| unknown_loss_note("logical slots")),
                    ),
                };
            }
        }
        let (_, server) = self.staged.as_mut().ok_or_else(copy_missing_error)?;
        match (&self.logical_follower, &mut self.tally) {
            (Some(follower), _) => follower.catch_up(server, progress).await?,
            (None, Some(tally)) => tally.read(&self.live.options, self.live.programs()).await?,
            (None, None) => {}
        }
        progress("writing checkpoints".to_owned());
        // The live server's checkpoint may fail, because a restore must also work when that server
        // is down.
        let (staged, _) = tokio::join!(
            server.psql.run("postgres", "CHECKPOINT"),
            self.live.checkpoint(CHECKPOINT_TIMEOUT)
        );
        staged?;
        match &self.logical_follower {
            Some(follower) => follower.catch_up(server, progress).await,
            None => self.await_prepared_copies(progress).await,
        }
    }

    /// Completes the copy after the instance's server has stopped, following the upgrade catch-up
    /// rule (R1).
    ///
    /// # Errors
    /// Fails if an upgraded copy might lack a commit.
    pub async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> Result<StagedBuildResult, CutoverPhaseError> {
        self.expect_swap(order)?;
        let (options, programs) = (self.live.options.clone(), self.live.programs().clone());
        if let Some(tally) = &mut self.tally {
            tally.read(&options, &programs).await?;
        }
        self.refresh_config_files().await?;
        let notes = match (&order.goal, &self.tally) {
            (CutoverGoal::Back | CutoverGoal::Discard, _) => {
                return Ok(StagedBuildResult::default());
            }
            (CutoverGoal::Restore { .. }, tally) => {
                tally.iter().flat_map(|it| it.summary("discarded")).collect()
            }
            (CutoverGoal::Upgrade { way: UpgradeMethod::Logical, .. }, tally) => {
                let end = self.clean_shutdown_lsn().await?;
                let tally = tally.as_ref().ok_or_else(copy_missing_error)?;
                CutoverPhaseError::fail_if_any(Vec::from_iter(tally.incomplete_reason()))?;
                if let Some(table) = tally.changed_tables().first() {
                    return Err(refused(format!(
                        "a background worker wrote to {table} after the last change was sent to \
                         the copy, so the upgraded copy would miss that write"
                    )));
                }
                vec![format!(
                    "proof: the copy has every change up to the primary's final marker commit, and \
                     the later WAL up to {end} changes no table"
                )]
            }
            (CutoverGoal::Upgrade { version, .. }, _) => {
                let end = self.clean_shutdown_lsn().await?;
                self.replay_to(end, progress).await?;
                let notes = self.upgrade_during_write_pause(*version, progress).await?;
                let proof =
                    format!("proof: the copy has replayed the primary's WAL to its end at {end}");
                [vec![proof], notes].concat()
            }
        };
        let aside = dirs::previous_data_dir(&options, order.id);
        let kept = format!(
            "the previous data is kept in {} until you run `regent database discard`",
            aside.display()
        );
        Ok(([notes, std::mem::take(&mut self.notes), vec![kept]].concat(), self.describe().await?))
    }

    async fn clean_shutdown_lsn(&self) -> Result<Lsn, CutoverPhaseError> {
        let stop = self.live.clean_stop().await?;
        Ok(stop
            .ok_or_else(|| {
                refused(
                    "the primary did not shut down cleanly, so Regent cannot \
            verify that the copy has all of its changes",
                )
            })?
            .end)
    }

    /// Replays the copy up to `end`. The primary's shutdown does not wait for a lagging standby, so
    /// the remaining WAL may have to be read from its `pg_wal`.
    async fn replay_to(
        &mut self,
        end: Lsn,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        let (copy, mut server) = self.staged.take().ok_or_else(copy_missing_error)?;
        let has = |what: &str| format!("pg_last_wal_{what}_lsn() >= '{end}'");
        if server.psql.run("postgres", &format!("SELECT {}", has("receive"))).await? != "t" {
            server.stop().await?;
            let own = recover::restore_command_for_dir(&self.live.options.data_dir.join("pg_wal"));
            let settings = CommandLineSettings::from([("restore_command", own)]);
            let reach = self
                .downstream_copies
                .map_or(NetworkAccess::Nothing, |(port, _)| NetworkAccess::Port(port));
            server = StagedServer::start(&copy.options, &copy.programs, reach, settings).await?;
        }
        let late = format!("the copy has not replayed the primary's WAL up to {end}");
        server.wait_with_timeout(REPLAY_TIMEOUT, &has("replay"), &late, progress).await?;
        self.staged = Some((copy, server));
        Ok(())
    }

    pub(super) fn server(&mut self) -> Result<&mut StagedServer, CutoverPhaseError> {
        self.staged.as_mut().map(|(_, server)| server).ok_or_else(copy_missing_error)
    }

    /// Returns the configured staging port. By default this is the instance's port plus 100, or any
    /// free port if that is taken.
    pub(super) fn free_port(&self) -> u16 {
        let options = &self.live.options;
        let bind = |port| std::net::TcpListener::bind(("0.0.0.0", port))?.local_addr();
        let usual = || bind(options.port.saturating_add(100)).or_else(|_| bind(0));
        options.staging_port.unwrap_or_else(|| usual().map_or(0, |address| address.port()))
    }
}

pub(super) fn copy_missing_error() -> CutoverPhaseError {
    refused("the staged copy of the data no longer exists")
}
