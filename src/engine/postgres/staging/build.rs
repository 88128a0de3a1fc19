//! The builder's part of a cutover: it makes the staged copy, keeps it current, and completes it.

use std::time::Duration;

use regent_core::cutover::{CutoverOrder, Depth, Goal, Staged, Way};
use regent_core::role::Lsn;
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::error::refused;
use super::logical::{self, Follower};
use super::place::Copy;
use super::sandbox::Reach;
use super::server::{Server, Settings};
use super::tally::Tally;
use super::{Staging, dirs, recover, subscriptions, upgrade};
use crate::capability::{Built, Progress, StageError};
use crate::engine::Engine as _;
use crate::orders::{Secrets, Source};
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT, REPLICATION, REWIND};
use crate::postgres::pgdata::{initdb, pg_control};
use crate::postgres::wal::{pg_wal, timeline_history};

/// The longest time in which clients wait for the last changes to reach an upgraded copy.
const DRAIN: Duration = Duration::from_secs(15);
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
            self.follow(order, progress).await?;
            staged.port = 0;
        }
        notes.insert(0, format!("the copy took {:.1} s", begun.elapsed().as_secs_f64()));
        Ok((notes, staged))
    }

    async fn restore(
        &mut self,
        order: &CutoverOrder,
        (of, delayed): (&str, Option<&Source>),
        to: Option<WallMs>,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        let (options, reach) = (self.live.options.clone(), Reach::Port(self.free_port()));
        let (copy, (server, (redo, fork)), lost_from) = if let Some(source) = delayed {
            let copy = self.copy_of(order, self.live.programs().version)?;
            copy.clone_from(source, progress).await?;
            let wal = copy.options.state_dir.join("wal");
            let own = options.data_dir.join("pg_wal");
            let line =
                pg_wal::newest_timeline(&options.data_dir, copy.take_wal(source, &wal).await?)?;
            // A standby that has not streamed since a failover lacks the newest WAL. Its slot keeps that
            // here.
            let command = format!("{} || {}", recover::from_dir(&own), recover::from_dir(&wal));
            let (from, to) = ((command, line), (to, order.timeline.max(line + 1)));
            let done =
                copy.recover(from, to, reach, |_| progress("replays WAL".to_owned())).await?;
            let (_, fork) = done.1;
            (copy, done, Some(fork))
        } else {
            let archive = self.archive(of)?;
            let (route, _, own) = self.route(&archive, (to, order.history)).await?;
            let copy = self.copy_of(order, route.backup.version)?;
            copy.restore(&archive, &route, progress).await?;
            let wal = (&archive, &route, own.as_ref().map(|_| options.data_dir.join("pg_wal")));
            let done = copy.recover_archived(wal, (to, order.timeline), reach, progress).await?;
            // On another history, all that the instance has beyond the common part is given up.
            let (_, fork) = done.1;
            (copy, done, own.map(|own| route.line.parts_from(fork, &own).unwrap_or(fork)))
        };
        let sql = "SELECT to_char(pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC', \
                   'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')";
        let last = server.psql.run("postgres", sql).await?;
        let mut notes = vec![format!("the last restored commit is of {last}, at {fork}")];
        self.own(&server).await?;
        let is_other = options.archive.as_ref().is_some_and(|own| own.service != of);
        notes.extend(subscriptions::restored(&server.psql, !is_other).await?);
        if let Some(from) = lost_from {
            progress("lists the later commits".to_owned());
            let list = options.state_dir.join(format!("after-{}.txt", order.id));
            let mut tally = Tally::new(&server.psql, Some(list.clone())).await?;
            tally.read_after((redo.min(from), from), &options, self.live.programs()).await?;
            notes.extend(tally.summary("after the moment, so far"));
            notes.push(format!("{} lists each transaction in {}", self.me, list.display()));
            self.tally = Some(tally);
        } else if pg_control::data_version(&options.data_dir)?.is_some() {
            notes.push("the present data is of another system: all of it is put aside".to_owned());
        }
        self.staged = Some((copy, server));
        Ok(notes)
    }

    /// Makes a copy that follows the primary as a standby. No commit waits for it.
    async fn follow(
        &mut self,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        let copy = self.copy_of(order, self.live.programs().version)?;
        let source = Source { host: "127.0.0.1".to_owned(), port: self.live.options.port };
        // The certificate does not name the loopback address.
        let copy = Copy { options: crate::postgres::Options { tls: None, ..copy.options }, ..copy };
        copy.clone_from(&source, progress).await?;
        let server = copy.follow(&source, Settings::new()).await?;
        let options =
            crate::postgres::Options { tls: self.live.options.tls.clone(), ..copy.options };
        self.staged = Some((Copy { options, ..copy }, server));
        Ok(())
    }

    async fn upgrade(
        &mut self,
        order: &CutoverOrder,
        version: u32,
        way: Way,
        progress: Progress<'_>,
    ) -> Result<Vec<String>, StageError> {
        self.follow(order, progress).await?;
        let mut settings = Settings::new();
        if way == Way::Logical && order.depth == Depth::Whole {
            progress("makes a slot in each database, which waits for open transactions".to_owned());
            let primary = self.superuser().await?;
            let follower = Follower::publish(primary.clone()).await?;
            let beyond = logical::position(&primary).await?;
            self.tally = Some(Tally::new(&primary, None).await?);
            self.server()?.until(&format!("pg_last_wal_replay_lsn() >= '{beyond}'")).await?;
            settings.insert("max_logical_replication_workers", follower.worker_count().to_string());
            self.follower = Some(follower);
        }
        let begun = Instant::now();
        let (fork, _) = self.convert(version, settings, progress).await?;
        let took = begun.elapsed().as_secs_f64();
        let (_, server) = self.staged.as_mut().ok_or_else(gone)?;
        if let Some(follower) = &self.follower {
            follower.subscribe(&server.psql, fork).await?;
            progress("gathers statistics".to_owned());
            upgrade::analyze(&server.psql, false).await?;
            follower.catch_up(server, progress).await?;
        }
        Ok(vec![format!("pg_upgrade took {took:.1} s")])
    }

    /// Promotes the copy, upgrades it, and starts it. Returns where it has left the primary's WAL, and
    /// notes.
    async fn convert(
        &mut self,
        version: u32,
        settings: Settings,
        progress: Progress<'_>,
    ) -> Result<(Lsn, Vec<String>), StageError> {
        progress("runs pg_upgrade on the copy".to_owned());
        let (copy, mut server) = self.staged.take().ok_or_else(gone)?;
        server.psql.run("postgres", "SELECT pg_promote(false)").await?;
        server.until("NOT pg_is_in_recovery()").await?;
        let dir = &copy.options.data_dir;
        let fork = timeline_history::line(dir, pg_wal::newest_timeline(dir, 1)?)?
            .ancestors
            .last()
            .map(|it| it.end);
        let fork = fork.ok_or_else(|| refused("the promoted copy has no history"))?;
        if let Some(follower) = &self.follower {
            follower.unpublish(&server.psql).await?;
        }
        // Earlier releases have made tables and a setting that `pg_upgrade` cannot restore.
        server.psql.run("postgres", upgrade::RENUMBER).await?;
        self.own(&server).await?;
        let carried = subscriptions::read(&server.psql).await?;
        let new = self.live.options.programs(version)?;
        let copy = copy.upgrade(server, &new).await?;
        let mut server =
            Server::start(&copy.options, &new, Reach::Port(self.free_port()), settings).await?;
        server.until("true").await?;
        self.own(&server).await?;
        carried.write(&server.psql).await?;
        self.staged = Some((copy, server));
        Ok((fork, carried.notes))
    }

    /// Gives a copy Regent's roles with this service's passwords. Its epochs may be of another cluster.
    async fn own(&self, server: &Server) -> Result<(), StageError> {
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
        let (_, server) = self.staged.as_mut().ok_or_else(gone)?;
        match (&self.follower, &mut self.tally) {
            (Some(follower), _) => follower.catch_up(server, progress).await?,
            (None, Some(tally)) => tally.read(&self.live.options, self.live.programs()).await?,
            (None, None) => {}
        }
        progress("writes checkpoints".to_owned());
        // A restore also runs beside a server that is dead.
        let (staged, _) = tokio::join!(
            server.psql.run("postgres", "CHECKPOINT"),
            self.live.checkpoint(CHECKPOINT)
        );
        staged?;
        match &self.follower {
            Some(follower) => follower.catch_up(server, progress).await,
            None => Ok(()),
        }
    }

    /// Of a logical upgrade, while the primary runs without clients.
    ///
    /// # Errors
    /// When the copy does not get the last changes in time.
    pub async fn drain(&mut self) -> Result<(), StageError> {
        let (Some(follower), Some((_, server)), Some(tally)) =
            (self.follower.take(), &self.staged, &mut self.tally)
        else {
            return Err(gone());
        };
        let late = |_| refused(format!("the last changes did not reach the copy within {DRAIN:?}"));
        tally.begin_at(
            tokio::time::timeout(DRAIN, follower.drain(&server.psql)).await.map_err(late)??,
        );
        Ok(())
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
        let notes = match (&order.goal, &self.tally) {
            (Goal::Back | Goal::Discard, _) => return Ok(Built::default()),
            (Goal::Restore { .. }, tally) => {
                tally.iter().flat_map(|it| it.summary("given up")).collect()
            }
            (Goal::Upgrade { way: Way::Logical, .. }, tally) => {
                let end = self.clean_end().await?;
                let tally = tally.as_ref().filter(|it| it.is_whole).ok_or_else(gone)?;
                if let Some(table) = tally.changed().first() {
                    return Err(refused(format!(
                        "a worker of the server wrote to {table} after the last mark"
                    )));
                }
                vec![format!(
                    "proof: the copy has the last mark, and the WAL up to {end} changes no table after it"
                )]
            }
            (Goal::Upgrade { version, .. }, _) => {
                let end = self.clean_end().await?;
                self.replay_to(end).await?;
                let (_, notes) = self.convert(*version, Settings::new(), progress).await?;
                upgrade::analyze(&self.server()?.psql, true).await?;
                let proof =
                    format!("proof: the copy has replayed the primary's WAL to its end at {end}");
                [vec![proof], notes].concat()
            }
        };
        let aside = dirs::before(&options, order.id);
        let kept =
            format!("the former data stays in {} until `regent database discard`", aside.display());
        Ok(([notes, vec![kept]].concat(), self.describe().await?))
    }

    async fn clean_end(&self) -> Result<Lsn, StageError> {
        let stop = self.live.clean_stop().await?;
        Ok(stop.ok_or_else(|| refused("the primary did not stop in order"))?.end)
    }

    /// The stop of the primary does not wait for a standby that lags, so the rest may have to come from
    /// files.
    async fn replay_to(&mut self, end: Lsn) -> Result<(), StageError> {
        let (copy, mut server) = self.staged.take().ok_or_else(gone)?;
        let has = |what: &str| format!("pg_last_wal_{what}_lsn() >= '{end}'");
        if server.psql.run("postgres", &format!("SELECT {}", has("receive"))).await? != "t" {
            server.stop().await?;
            let own = recover::from_dir(&self.live.options.data_dir.join("pg_wal"));
            let settings = Settings::from([("restore_command", own)]);
            server = Server::start(&copy.options, &copy.programs, Reach::Nothing, settings).await?;
        }
        let late = |_| refused(format!("the copy has not replayed the primary's WAL up to {end}"));
        tokio::time::timeout(REPLAY, server.until(&has("replay"))).await.map_err(late)??;
        self.staged = Some((copy, server));
        Ok(())
    }

    pub(super) fn server(&mut self) -> Result<&mut Server, StageError> {
        self.staged.as_mut().map(|(_, server)| server).ok_or_else(gone)
    }

    /// The configured port, or any free one if none is configured and the usual one is taken.
    fn free_port(&self) -> u16 {
        let options = &self.live.options;
        let bind = |port| std::net::TcpListener::bind(("0.0.0.0", port))?.local_addr();
        let usual = || bind(options.port.saturating_add(100)).or_else(|_| bind(0));
        options.staging_port.unwrap_or_else(|| usual().map_or(0, |address| address.port()))
    }
}

fn gone() -> StageError {
    refused("the staged copy is gone")
}
