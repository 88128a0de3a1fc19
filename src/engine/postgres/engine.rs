//! [`Postgres`] as an [`Engine`], and the methods behind its capabilities. Each method leads
//! to the file that does the work.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use regent_core::id::Epoch;
use regent_core::role::Position;
use tokio::time::{Instant, timeout_at};

use super::auth::{borrowed, hba_rules};
use super::clients::admission::{self, Doors};
use super::clients::synchronous_commit;
use super::config::managed::Managed;
use super::config::{declared, review, standby_minimums};
use super::connection::{link, login, observe, ping};
use super::instance::{self, Postgres};
use super::names::NAMES;
use super::pgdata::{initdb, pg_control, pg_rewind, start};
use super::replication::canary::CANARY;
use super::replication::{
    identify_system, logical_slots, outside, replay, restart_lock, slots, standby,
    synchronous_standbys, timeline_fork, wait_events,
};
use super::wal::{
    checkpoint, disk_probe, shutdown_checkpoint, switch_wal, timeline_history, waldump,
};
use super::{DeclaredSettings, basebackup};
use crate::capability::{CloneOrder, CloneSource};
use crate::checks::{Pending, Replay, Review};
use crate::engine::{Engine, ServerProcess, Turn};
use crate::error::{ChangeError, CommitError, DiskError, RebuildError, SqlError};
use crate::facts::{
    Cause, CleanStop, Copied, Discovery, GenerationId, HistoryFile, Login, LostTransactions,
    Lowered, LoweredSession, Observation, Override, Relation, SourceLine, Switch,
};
use crate::orders::{Secrets, Source, StartAs, StartCommand, SyncNames, Upstream};

fn after(within: Duration) -> Instant {
    Instant::now() + within
}

#[regent_boxed::boxed]
impl Engine for Postgres {
    async fn settled(&self) {
        drop(self.turn().await);
    }

    async fn check(&self) -> Result<Discovery, DiskError> {
        pg_control::discover(&self.options, self.programs()).await
    }

    async fn prepare_start(&self, start: &StartAs) -> Result<StartCommand, DiskError> {
        hba_rules::settle(&self.options, self.programs()).await;
        start::prepare_all(self, start.clone()).await
    }

    async fn close_on_disk(&self) -> Result<(), DiskError> {
        hba_rules::settle(&self.options, self.programs()).await;
        let closed = StartAs::Standby { upstream: None };
        self.change(move |options, programs| start::prepare(options, programs, &closed).map(drop))
            .await
    }

    async fn fit_start(&self, start: &StartAs, mut command: StartCommand) -> StartCommand {
        if let Err(error) =
            standby_minimums::fit(&self.options, self.programs(), start, &mut command).await
        {
            tracing::warn!(
                %error,
                "cannot check PostgreSQL's settings before the start; starting anyway"
            );
        }
        command
    }

    async fn after_start(&self) -> Result<(), DiskError> {
        self.change(|options, _| start::after(options)).await
    }

    async fn is_open(&self, within: Duration) -> Result<bool, SqlError> {
        // A server without a free connection is full of clients: the closed list ends all of them.
        Ok(link::lets_clients_in(&self.options, after(within)).await? != Some(false))
    }

    async fn observe(&self, within: Duration) -> Result<Observation, SqlError> {
        observe::facts(self, after(within)).await
    }

    async fn nudge(&self, within: Duration) -> Result<(), ChangeError> {
        let by = after(within);
        synchronous_standbys::nudge(&*self.monitor(by).await?, by).await
    }

    async fn canary(&self, within: Duration) -> Result<Duration, CommitError> {
        self.canary.run(&self.options, CANARY, after(within)).await
    }

    async fn write_epoch(
        &self,
        epoch: Epoch,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        // Writes in any case: a transaction that changed nothing would return without a wait.
        let statement = format!(
            "INSERT INTO regent.epoch (incarnation, revision) VALUES ({}, {})
             ON CONFLICT (incarnation, revision) DO UPDATE SET at = now()",
            epoch.incarnation, epoch.revision
        );
        let by = after(within);
        borrowed::make(self, by).await?;
        let names = self
            .disk(|options, programs| {
                Ok(Managed::load(&options.data_dir, programs.owner)?.get(NAMES).to_owned())
            })
            .await?;
        if !self.epoch.is_ready(&names, by).await? {
            synchronous_standbys::in_use(self, &names, postmaster, by).await?;
        }
        Ok(self.epoch.run_under(&self.options, &names, &statement, by).await?)
    }

    async fn promote(
        &self,
        timeline: u32,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Switch, ChangeError> {
        standby::promote(self, timeline, postmaster, after(within)).await
    }

    async fn erase_upstream(&self) -> Result<(), DiskError> {
        standby::erase(self).await
    }

    async fn detach(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        let began = Instant::now();
        standby::detach(self, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn recruit(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Position, ChangeError> {
        standby::recruit(self, postmaster, after(within)).await
    }

    fn expect_upstreams(&self, sources: &[Source], begins: bool) {
        self.early_logins.aim(&self.options, sources, begins);
    }

    async fn may_follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<bool, ChangeError> {
        timeline_fork::may_follow(self, upstream, postmaster, after(within)).await
    }

    async fn follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError> {
        standby::follow(self, upstream, postmaster).await
    }

    async fn stay_connected(&self, within: Duration) -> Result<(), SqlError> {
        instance::open_all(self, after(within)).await
    }

    async fn set_sync_names(
        &self,
        names: &SyncNames,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        let began = Instant::now();
        borrowed::make(self, began + within).await?;
        synchronous_standbys::set(self, names, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn open_clients(
        &self,
        refused: &[Override],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError> {
        hba_rules::settle(&self.options, self.programs()).await;
        admission::open(self, Doors::Open(refused), postmaster, after(within)).await
    }

    async fn greet_clients(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError> {
        hba_rules::settle(&self.options, self.programs()).await;
        admission::open(self, Doors::Greeting, postmaster, after(within)).await
    }

    async fn close_clients(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError> {
        hba_rules::settle(&self.options, self.programs()).await;
        admission::close(self, postmaster, after(within)).await
    }

    async fn checkpoint(&self, within: Duration) -> Result<(), SqlError> {
        let by = after(within);
        let link = self.checkpoints.link(&self.options, by).await?;
        timeout_at(by, checkpoint::write(&link, self.programs().version))
            .await
            .map_err(|_| SqlError::TimedOut("run a checkpoint"))?
    }

    async fn clean_stop(&self) -> Result<Option<CleanStop>, DiskError> {
        if let Some(stop) =
            self.disk(|options, _| Ok(shutdown_checkpoint::read(&options.data_dir))).await?
        {
            return Ok(Some(stop));
        }
        let dir = &self.options.data_dir;
        let cluster = pg_control::read(dir, self.programs()).await?;
        waldump::clean_stop(dir, self.programs(), &cluster).await
    }

    async fn wal_end(&self) -> Result<CleanStop, DiskError> {
        let dir = &self.options.data_dir;
        let cluster = pg_control::read(dir, self.programs()).await?;
        let (end, line) = waldump::end(dir, self.programs(), &cluster).await?;
        Ok(CleanStop { end, timeline: line.timeline })
    }
}

impl Postgres {
    /// See [`crate::Rebuilds::init`].
    pub async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError> {
        self.init_with(secrets, &initdb::FirstUsers::default()).await
    }

    /// See [`crate::Settings::review`].
    pub async fn review(&self, anew: bool) -> Result<Review, DiskError> {
        let mut review = review::review(self, anew).await?;
        review.faults.extend(self.refusals.faults());
        Ok(review)
    }

    /// See [`crate::Settings::judge_settings`].
    pub async fn judge_settings(
        &self,
        wanted: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError> {
        let problems = declared::judge(&self.options, self.programs(), wanted).await?;
        if !problems.is_empty() {
            return Ok(problems);
        }
        super::config::late_settings::judge(&self.options, self.programs(), &wanted.parameters)
            .await
    }

    /// See [`crate::Settings::declare`].
    pub async fn declare(
        &self,
        wanted: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ChangeError> {
        declared::apply(self, wanted, postmaster).await
    }

    /// See [`crate::Settings::pending`].
    pub async fn pending(&self, within: Duration) -> Result<Vec<Pending>, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        declared::pending(self, &link, by).await
    }

    /// See [`crate::Probes::replay`].
    pub async fn replay(&self, within: Duration) -> Result<Replay, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        replay::state(self, &link, by).await
    }

    /// See [`crate::Settings::turn_to_restart`].
    pub fn turn_to_restart<'a>(
        &'a self,
        source: &'a Source,
        within: Duration,
    ) -> BoxFuture<'a, Result<Turn, SqlError>> {
        Box::pin(async move {
            let lock = restart_lock::take(&self.options, self.programs(), source, after(within));
            Ok(Box::new(lock.await?) as Turn)
        })
    }

    /// See [`crate::Probes::probe`].
    pub async fn probe(&self, within: Duration) -> Result<Login, SqlError> {
        let login = login::probe(&self.options, Instant::now() + within).await;
        if login.as_ref().is_err_and(SqlError::cannot_connect_now) {
            super::instance::close_all_if_stopping(self).await;
        }
        login
    }

    /// See [`crate::Probes::knock`].
    pub async fn knock(&self, address: &str) -> std::io::Result<()> {
        ping::knock(address).await
    }

    /// See [`crate::Probes::waits`].
    pub async fn waits(&self, within: Duration) -> Result<Option<Cause>, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        wait_events::ask(&link, by).await
    }

    /// See [`crate::Probes::why_logins_wait`].
    pub async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        login::why_slow(&link, by).await
    }

    /// See [`crate::Probes::touch_disk`].
    pub async fn touch_disk(&self) -> Result<u64, DiskError> {
        disk_probe::touch(&self.options, self.programs().owner).await
    }

    /// See [`crate::Rebuilds::read_history`].
    pub async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError> {
        self.disk(|o, _| timeline_history::read_all(&o.data_dir)).await
    }

    /// See [`crate::Rebuilds::restream`].
    pub async fn restream(
        &self,
        upstream: &Upstream,
        line: &SourceLine,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError> {
        standby::restream(self, upstream, postmaster).await?;
        crate::postgres::wal::restore_command::allow_if_needed(self, line).await
    }

    /// See [`crate::Slots::ensure_slots`].
    pub async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ChangeError> {
        slots::ensure(self, instances, after(within)).await
    }

    /// See [`crate::Slots::hand_over_slots`].
    pub async fn hand_over_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        slots::hand_over(self, upstream, after(within)).await
    }

    /// See [`crate::Slots::copy_logical_slots`].
    pub async fn copy_logical_slots(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        logical_slots::copy(self, source, within).await
    }

    /// See [`crate::Slots::slot_defect`].
    pub async fn slot_defect(
        &self,
        upstream: &Source,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError> {
        slots::defect(self, upstream, me, after(within)).await
    }

    /// See [`crate::Probes::lowered`].
    pub async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<Lowered, SqlError> {
        synchronous_commit::look(self, postmaster, after(within)).await
    }

    /// See [`crate::Settings::shut_out`].
    pub async fn shut_out(
        &self,
        refused: &[Override],
        sessions: &[LoweredSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError> {
        synchronous_commit::shut_out(self, refused, sessions, postmaster, after(within)).await
    }

    /// See [`crate::Rebuilds::source_line`].
    pub async fn source_line(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<SourceLine, SqlError> {
        match self.options.outside(&source.host, source.port) {
            Some(it) => Ok(outside::line(&self.options, (source, &it), within).await?.0),
            None => identify_system::line(&self.options, source, within).await,
        }
    }

    /// See [`crate::Rebuilds::compare`].
    pub async fn compare(&self, source: &SourceLine) -> Result<Relation, DiskError> {
        pg_rewind::compare(self, source).await
    }

    /// See [`crate::Rebuilds::needs_rewind`].
    pub async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError> {
        let parting = pg_rewind::parting(&self.options, self.programs(), timeline, history).await?;
        Ok(parting.from.is_none_or(|from| from < parting.end))
    }

    /// See [`crate::Rebuilds::rewind`].
    pub async fn rewind(
        &self,
        source: &Source,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError> {
        pg_rewind::rewind(self, source, timeline, history).await
    }

    /// See [`crate::Rebuilds::leave_fork`].
    pub async fn leave_fork(&self, primary: &Source) -> Result<(), RebuildError> {
        switch_wal::leave(&self.options, primary, None).await
    }

    /// See [`crate::Rebuilds::clone_from`].
    pub async fn clone_from(
        &self,
        source: &Source,
        discard: bool,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<GenerationId, RebuildError> {
        let (from, primary) = (CloneSource::Primary, source.clone());
        let order = CloneOrder { from, primary, instance: String::new(), discard };
        basebackup::copy(self, &order, None, progress).await
    }

    /// See [`crate::Rebuilds::data_bytes`].
    pub async fn data_bytes(&self) -> Option<u64> {
        let sum = self.disk(|options, _| {
            let parts = ["base", "global", "pg_xact"].map(|it| options.data_dir.join(it));
            Ok(parts.iter().map(|dir| basebackup::paths::bytes_below(dir)).sum())
        });
        sum.await.ok()
    }

    /// See [`crate::Rebuilds::make_tablespaces`].
    pub async fn make_tablespaces(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError> {
        basebackup::make_spaces(self, source, after(within)).await
    }
}
