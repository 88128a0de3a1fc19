//! The builder's part of a cutover: it makes the staged copy, keeps it current, and completes it.

use std::time::Duration;

use regent_core::cutover::{CutoverOrder, Depth, Goal, Staged, Way};
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::check::{SLOT_IS_LOST, unknown_loss};
use super::error::refused;
use super::logical;
use super::sandbox::Reach;
use super::server::{Server, Settings};
use super::{Staging, dirs, recover, upgrade};
use crate::capability::{Built, Progress, StageError};
use crate::engine::Engine as _;
use crate::orders::{Secrets, Source};
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT, REPLICATION, REWIND};
use crate::postgres::pgdata::initdb;
use crate::postgres::wal::pg_wal;

/// The longest wait for a standby to replay what a stopped primary has written.
const REPLAY: Duration = Duration::from_secs(120);
const CHECKPOINT: Duration = Duration::from_secs(600);

impl Staging {
    /// Makes the staged copy while the service goes on.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn build(
        &mut self,
        order: &CutoverOrder,
        delayed: Option<&Source>,
        progress: Progress<'_>,
    ) -> Result<Built, StageError> {
        self.expect_swap(order)?;
        let begun = Instant::now();
        let mut notes = match &order.goal {
            Goal::Restore { of, to, .. } => {
                self.restore(order, (of.as_str(), delayed), *to, progress).await?
            }
            Goal::Upgrade { version, way } => self.upgrade(order, *version, *way, progress).await?,
            Goal::Back | Goal::Discard => return Ok(Built::default()),
        };
        let mut staged = self.describe().await?;
        if matches!(order.goal, Goal::Upgrade { way: Way::Physical, .. })
            && order.depth == Depth::Whole
        {
            // That was a trial: what can fail in `pg_upgrade` has failed before anything stops.
            self.discard().await?;
            self.followed = order.prepares_standbys.then(|| (self.free_port(), 0));
            self.follow(order, progress).await?;
            staged = match self.followed {
                Some((port, _)) => self.describe_unconverted(port).await?,
                None => Staged { port: 0, ..staged },
            };
        }
        notes.insert(0, format!("preparing the copy took {:.1} s", begun.elapsed().as_secs_f64()));
        staged.is_archive_in_use =
            self.live.is_archive_in_use(order, self.archive_timeout, progress).await?;
        Ok((notes, staged))
    }

    /// Makes a copy that follows the primary as a standby. No commit waits for it.
    pub(super) async fn follow(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        let copy = self.copy_of(order, self.live.programs().version)?;
        let (plain, source) = copy.clone_own(progress).await?;
        let reach = match self.followed {
            Some((port, _)) => Reach::Between(source.port, port),
            None => Reach::Upstream(source.port),
        };
        let server = copy.follow((&plain, &source), (reach, Settings::new()), progress).await?;
        self.staged = Some((copy, server));
        Ok(())
    }

    /// Gives a copy Regent's roles with this service's passwords. Its epochs may be of another cluster.
    pub(super) async fn own(&self, server: &Server) -> Result<(), StageError> {
        let of = |role| passfile::password(&self.live.options.passfile, role);
        let secrets =
            Secrets { agent: of(AGENT)?, replication: of(REPLICATION)?, rewind: of(REWIND)? };
        let quiet = "SET log_statement = 'none'; SET log_min_duration_statement = -1;
                     SET log_min_error_statement = 'panic';\n";
        let roles = initdb::roles(&secrets, server.psql.programs.version);
        server
            .psql
            .run("postgres", &format!("{quiet}{roles}DELETE FROM regent.epoch"))
            .await
            .map(drop)
    }

    /// The copy as it is now. A commit follows its end, so that standbys replay beyond that.
    async fn describe(&mut self) -> Result<Staged, StageError> {
        let (copy, server) = self.staged.as_ref().ok_or_else(gone)?;
        let end = logical::position(&server.psql).await?;
        server.psql.run("postgres", crate::postgres::replication::canary::CANARY).await?;
        if self.extensions.is_empty() {
            self.extensions = upgrade::extensions(&server.psql).await?;
        }
        Ok(Staged {
            port: server.psql.port,
            version: copy.programs.version,
            timeline: pg_wal::newest_timeline(&copy.options.data_dir, 1)?,
            end,
            extensions: self.extensions.clone(),
            is_archive_in_use: None,
        })
    }

    /// Does before the stop all that would make it longer.
    ///
    /// # Errors
    /// When the copy cannot catch up.
    pub async fn get_ready(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        self.expect_swap(order)?;
        if order.goal == Goal::Back {
            return Ok(());
        }
        self.renew_files().await?;
        match order.goal {
            Goal::Upgrade { .. } => self.is_still_fit().await?,
            _ => {
                self.notes = match self.live.logical_slots(SLOT_IS_LOST).await {
                    Ok(slots) => slots,
                    Err(_) => {
                        Vec::from_iter(self.tally.is_some().then(|| unknown_loss("logical slots")))
                    }
                };
            }
        }
        let (_, server) = self.staged.as_mut().ok_or_else(gone)?;
        match (&self.follower, &mut self.tally) {
            (Some(follower), _) => follower.catch_up(server, progress).await?,
            (None, Some(tally)) => tally.read(&self.live.options, self.live.programs()).await?,
            (None, None) => {}
        }
        progress("writing checkpoints".to_owned());
        // A restore also runs beside a server that is dead.
        let (staged, _) = tokio::join!(
            server.psql.run("postgres", "CHECKPOINT"),
            self.live.checkpoint(CHECKPOINT)
        );
        staged?;
        match &self.follower {
            Some(follower) => follower.catch_up(server, progress).await,
            None => self.await_prepared_copies(progress).await,
        }
    }

    /// Completes the copy after the instance's server has stopped (R1).
    ///
    /// # Errors
    /// When the copy of an upgrade may lack a commit.
    pub async fn complete(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<Built, StageError> {
        self.expect_swap(order)?;
        let (options, programs) = (self.live.options.clone(), self.live.programs().clone());
        if let Some(tally) = &mut self.tally {
            tally.read(&options, &programs).await?;
        }
        self.renew_files().await?;
        let notes = match (&order.goal, &self.tally) {
            (Goal::Back | Goal::Discard, _) => return Ok(Built::default()),
            (Goal::Restore { .. }, tally) => {
                tally.iter().flat_map(|it| it.summary("discarded")).collect()
            }
            (Goal::Upgrade { way: Way::Logical, .. }, tally) => {
                let end = self.clean_end().await?;
                let tally = tally.as_ref().ok_or_else(gone)?;
                StageError::unless(Vec::from_iter(tally.unread()))?;
                if let Some(table) = tally.changed().first() {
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
            (Goal::Upgrade { version, .. }, _) => {
                let end = self.clean_end().await?;
                self.replay_to(end, progress).await?;
                let notes = self.upgrade_in_the_pause(*version, progress).await?;
                let proof =
                    format!("proof: the copy has replayed the primary's WAL to its end at {end}");
                [vec![proof], notes].concat()
            }
        };
        let aside = dirs::before(&options, order.id);
        let kept = format!(
            "the previous data is kept in {} until you run `regent database discard`",
            aside.display()
        );
        Ok(([notes, std::mem::take(&mut self.notes), vec![kept]].concat(), self.describe().await?))
    }

    async fn clean_end(&self) -> Result<Lsn, StageError> {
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

    /// The stop of the primary does not wait for a standby that lags, so the rest may have to come from
    /// files.
    async fn replay_to(&mut self, end: Lsn, progress: Progress<'_>) -> Result<(), StageError> {
        let (copy, mut server) = self.staged.take().ok_or_else(gone)?;
        let has = |what: &str| format!("pg_last_wal_{what}_lsn() >= '{end}'");
        if server.psql.run("postgres", &format!("SELECT {}", has("receive"))).await? != "t" {
            server.stop().await?;
            let own = recover::from_dir(&self.live.options.data_dir.join("pg_wal"));
            let settings = Settings::from([("restore_command", own)]);
            let reach = self.followed.map_or(Reach::Nothing, |(port, _)| Reach::Port(port));
            server = Server::start(&copy.options, &copy.programs, reach, settings).await?;
        }
        let late = format!("the copy has not replayed the primary's WAL up to {end}");
        server.within(REPLAY, &has("replay"), &late, progress).await?;
        self.staged = Some((copy, server));
        Ok(())
    }

    pub(super) fn server(&mut self) -> Result<&mut Server, StageError> {
        self.staged.as_mut().map(|(_, server)| server).ok_or_else(gone)
    }

    /// The configured port, or any free one if none is configured and the usual one is taken.
    pub(super) fn free_port(&self) -> u16 {
        let options = &self.live.options;
        let bind = |port| std::net::TcpListener::bind(("0.0.0.0", port))?.local_addr();
        let usual = || bind(options.port.saturating_add(100)).or_else(|_| bind(0));
        options.staging_port.unwrap_or_else(|| usual().map_or(0, |address| address.port()))
    }
}

pub(super) fn gone() -> StageError {
    refused("the staged copy of the data no longer exists")
}
