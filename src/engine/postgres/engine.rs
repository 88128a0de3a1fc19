//! Implements [`Engine`] for [`Postgres`], and the inherent methods behind its capability traits.
//! Each method delegates to the module that does the work.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use regent_core::id::Epoch;
use regent_core::role::Position;
use tokio::time::{Instant, timeout_at};

use super::auth::{borrowed, hba_rules};
use super::clients::admission::{self, ClientAdmission};
use super::clients::synchronous_commit;
use super::config::managed::ManagedSettings;
use super::config::{declared, review, standby_minimums};
use super::connection::{link, login, observe, ping};
use super::instance::{self, Postgres};
use super::names::SYNC_NAMES_SETTING;
use super::pgdata::{initdb, pg_control, pg_rewind, start};
use super::replication::canary::CANARY_SQL;
use super::replication::{
    external_primary, identify_system, logical_slots, replay, restart_lock, slots, standby,
    synchronous_standbys, timeline_fork, wait_events,
};
use super::wal::{
    checkpoint, disk_probe, shutdown_checkpoint, switch_wal, timeline_history, waldump,
};
use super::{DeclaredSettings, basebackup};
use crate::capability::{CloneRequest, CloneSource};
use crate::checks::{ConfigReview, PendingRestartSetting, WalReplayState};
use crate::engine::{Engine, ServerProcess, StandbyRestartGuard};
use crate::error::{DiskError, RebuildError, ServerChangeError, SqlError, SyncCommitError};
use crate::facts::{
    CloneByteProgress, CommitWaitCause, DataDirInspection, DataGenerationId, LostTransactions,
    PeerPrimaryTimeline, ServerObservation, ShutdownWalEnd, SuccessfulLogin, SyncCommitBypassScan,
    SyncCommitBypassSession, SyncCommitOverride, TimelineHistoryFile, TimelineRelation,
    TimelineSwitch,
};
use crate::orders::{
    CopySourceServer, RolePasswords, ServerStartRole, StartCommand, SyncStandbyNames, Upstream,
};

fn deadline_after(within: Duration) -> Instant {
    Instant::now() + within
}

#[regent_boxed::boxed]
impl Engine for Postgres {
    async fn wait_for_cancelled_writes(&self) {
        drop(self.lock_data_dir().await);
    }

    async fn check(&self) -> Result<DataDirInspection, DiskError> {
        pg_control::discover(&self.options, self.programs()).await
    }

    async fn prepare_start(&self, start: &ServerStartRole) -> Result<StartCommand, DiskError> {
        // A clone may have brought the rules that the adoption of another instance kept.
        self.run_file_io(|options, _| super::auth::adopted_rules::load(options)).await?;
        hba_rules::resolve_effective_rules(&self.options, self.programs()).await;
        start::prepare_all(self, start.clone()).await
    }

    async fn persist_detached_standby(&self) -> Result<(), DiskError> {
        hba_rules::resolve_effective_rules(&self.options, self.programs()).await;
        let closed = ServerStartRole::Standby { upstream: None };
        self.modify_files(move |options, programs| {
            start::prepare(options, programs, &closed).map(drop)
        })
        .await
    }

    async fn apply_standby_minimums(
        &self,
        start: &ServerStartRole,
        mut command: StartCommand,
    ) -> StartCommand {
        if let Err(error) = standby_minimums::adjust_start_command(
            &self.options,
            self.programs(),
            start,
            &mut command,
        )
        .await
        {
            tracing::warn!(
                %error,
                "cannot check PostgreSQL's settings before the start; starting anyway"
            );
        }
        command
    }

    async fn after_start(&self) -> Result<(), DiskError> {
        self.modify_files(|options, _| start::remove_start_options(options)).await
    }

    async fn accepts_clients(&self, within: Duration) -> Result<bool, SqlError> {
        // A server with no free connection counts as accepting clients, because locking clients out
        // would have ended their sessions.
        Ok(link::accepts_clients(&self.options, deadline_after(within)).await? != Some(false))
    }

    async fn observe(&self, within: Duration) -> Result<ServerObservation, SqlError> {
        observe::read_server_state(self, deadline_after(within)).await
    }

    async fn commit_locally(&self, within: Duration) -> Result<(), ServerChangeError> {
        let by = deadline_after(within);
        synchronous_standbys::prompt_standby_replies(&*self.monitor(by).await?, by).await
    }

    async fn commit_canary(&self, within: Duration) -> Result<Duration, SyncCommitError> {
        self.canary.run(&self.options, CANARY_SQL, deadline_after(within)).await
    }

    async fn write_epoch(
        &self,
        epoch: Epoch,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError> {
        // Always write a row, because a transaction that changed nothing would not wait for the
        // synchronous standbys.
        let statement = format!(
            "INSERT INTO regent.epoch (incarnation, revision) VALUES ({}, {})
             ON CONFLICT (incarnation, revision) DO UPDATE SET at = now()",
            epoch.incarnation, epoch.revision
        );
        let by = deadline_after(within);
        borrowed::create_regent_roles(self, by).await?;
        let names = self
            .run_file_io(|options, programs| {
                Ok(ManagedSettings::load(&options.data_dir, programs.owner)?
                    .get(SYNC_NAMES_SETTING)
                    .to_owned())
            })
            .await?;
        if !self.epoch.is_ready(&names, by).await? {
            synchronous_standbys::ensure_loaded(self, &names, postmaster, by).await?;
        }
        Ok(self.epoch.run_with_names(&self.options, &names, &statement, by).await?)
    }

    async fn promote(
        &self,
        timeline: u32,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<TimelineSwitch, ServerChangeError> {
        standby::promote(self, timeline, postmaster, deadline_after(within)).await
    }

    async fn erase_upstream(&self) -> Result<(), DiskError> {
        standby::clear_upstream(self).await
    }

    async fn detach(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError> {
        let began = Instant::now();
        standby::detach(self, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn finish_replay(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Position, ServerChangeError> {
        standby::replay_to_end(self, postmaster, deadline_after(within)).await
    }

    fn expect_upstreams(&self, sources: &[CopySourceServer], begins: bool) {
        self.early_logins.set_candidates(&self.options, sources, begins);
    }

    async fn may_follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<bool, ServerChangeError> {
        timeline_fork::may_follow(self, upstream, postmaster, deadline_after(within)).await
    }

    async fn follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError> {
        standby::follow(self, upstream, postmaster).await
    }

    async fn ensure_sessions(&self, within: Duration) -> Result<(), SqlError> {
        instance::open_all(self, deadline_after(within)).await
    }

    async fn set_sync_names(
        &self,
        names: &SyncStandbyNames,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<Duration, ServerChangeError> {
        let began = Instant::now();
        borrowed::create_regent_roles(self, began + within).await?;
        synchronous_standbys::set(self, names, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn open_clients(
        &self,
        refused: &[SyncCommitOverride],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError> {
        hba_rules::resolve_effective_rules(&self.options, self.programs()).await;
        admission::admit_clients(
            self,
            ClientAdmission::Open(refused),
            postmaster,
            deadline_after(within),
        )
        .await
    }

    async fn allow_logins_only(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError> {
        hba_rules::resolve_effective_rules(&self.options, self.programs()).await;
        admission::admit_clients(
            self,
            ClientAdmission::Greeting,
            postmaster,
            deadline_after(within),
        )
        .await
    }

    async fn close_clients(
        &self,
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError> {
        hba_rules::resolve_effective_rules(&self.options, self.programs()).await;
        admission::lock_out_clients(self, postmaster, deadline_after(within)).await
    }

    async fn checkpoint(&self, within: Duration) -> Result<(), SqlError> {
        let by = deadline_after(within);
        let link = self.checkpoints.link(&self.options, by).await?;
        timeout_at(by, checkpoint::write(&link, self.programs().version))
            .await
            .map_err(|_| SqlError::TimedOut("run a checkpoint"))?
    }

    async fn clean_stop(&self) -> Result<Option<ShutdownWalEnd>, DiskError> {
        if let Some(stop) =
            self.run_file_io(|options, _| Ok(shutdown_checkpoint::read(&options.data_dir))).await?
        {
            return Ok(Some(stop));
        }
        let dir = &self.options.data_dir;
        let cluster = pg_control::read(dir, self.programs()).await?;
        waldump::clean_stop(dir, self.programs(), &cluster).await
    }

    async fn wal_end(&self) -> Result<ShutdownWalEnd, DiskError> {
        let dir = &self.options.data_dir;
        let cluster = pg_control::read(dir, self.programs()).await?;
        let (end, line) = waldump::end_of_wal(dir, self.programs(), &cluster).await?;
        Ok(ShutdownWalEnd { end, timeline: line.timeline })
    }
}

impl Postgres {
    /// See [`crate::RebuildOperations::init`].
    pub async fn init(&self, secrets: &RolePasswords) -> Result<DataGenerationId, RebuildError> {
        self.init_with_users(secrets, &initdb::InitialUsers::default()).await
    }

    /// See [`crate::ServerSettings::review`].
    pub async fn review(&self, anew: bool) -> Result<ConfigReview, DiskError> {
        let mut review = review::review(self, anew).await?;
        review.faults.extend(self.refusals.faults());
        Ok(review)
    }

    /// See [`crate::ServerSettings::judge_settings`].
    pub async fn judge_settings(
        &self,
        desired: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError> {
        let problems = declared::validate(&self.options, self.programs(), desired).await?;
        if !problems.is_empty() {
            return Ok(problems);
        }
        super::config::late_settings::validate(&self.options, self.programs(), &desired.parameters)
            .await
    }

    /// See [`crate::ServerSettings::declare`].
    pub async fn declare(
        &self,
        desired: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ServerChangeError> {
        declared::apply(self, desired, postmaster).await
    }

    /// See [`crate::ServerSettings::pending`].
    pub async fn pending(&self, within: Duration) -> Result<Vec<PendingRestartSetting>, SqlError> {
        let by = deadline_after(within);
        let link = self.monitor(by).await?;
        declared::pending_restart_settings(self, &link, by).await
    }

    /// See [`crate::HealthProbes::replay`].
    pub async fn replay(&self, within: Duration) -> Result<WalReplayState, SqlError> {
        let by = deadline_after(within);
        let link = self.monitor(by).await?;
        replay::state(self, &link, by).await
    }

    /// See [`crate::ServerSettings::turn_to_restart`].
    pub fn turn_to_restart<'a>(
        &'a self,
        source: &'a CopySourceServer,
        within: Duration,
    ) -> BoxFuture<'a, Result<StandbyRestartGuard, SqlError>> {
        Box::pin(async move {
            let lock = restart_lock::acquire(
                &self.options,
                self.programs(),
                source,
                deadline_after(within),
            );
            Ok(Box::new(lock.await?) as StandbyRestartGuard)
        })
    }

    /// See [`crate::HealthProbes::probe`].
    pub async fn probe(&self, within: Duration) -> Result<SuccessfulLogin, SqlError> {
        let login = login::probe(&self.options, Instant::now() + within).await;
        if login.as_ref().is_err_and(SqlError::cannot_connect_now) {
            super::instance::close_all_if_stopping(self).await;
        }
        login
    }

    /// See [`crate::HealthProbes::knock`].
    pub async fn knock(&self, address: &str) -> std::io::Result<()> {
        ping::check_responds(address).await
    }

    /// See [`crate::HealthProbes::waits`].
    pub async fn waits(&self, within: Duration) -> Result<Option<CommitWaitCause>, SqlError> {
        let by = deadline_after(within);
        let link = self.monitor(by).await?;
        wait_events::canary_wait_cause(&link, by).await
    }

    /// See [`crate::HealthProbes::why_logins_wait`].
    pub async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError> {
        let by = deadline_after(within);
        let link = self.monitor(by).await?;
        login::diagnose_slow_login(&link, by).await
    }

    /// See [`crate::HealthProbes::touch_disk`].
    pub async fn touch_disk(&self) -> Result<u64, DiskError> {
        disk_probe::probe_disk(&self.options, self.programs().owner).await
    }

    /// See [`crate::RebuildOperations::read_history`].
    pub async fn read_history(&self) -> Result<Vec<TimelineHistoryFile>, DiskError> {
        self.run_file_io(|o, _| timeline_history::read_all(&o.data_dir)).await
    }

    /// See [`crate::RebuildOperations::restream`].
    pub async fn restream(
        &self,
        upstream: &Upstream,
        line: &PeerPrimaryTimeline,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError> {
        standby::refresh_upstream(self, upstream, postmaster).await?;
        crate::postgres::wal::restore_command::allow_if_needed(self, line).await
    }

    /// See [`crate::ReplicationSlots::ensure_slots`].
    pub async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ServerChangeError> {
        slots::ensure(self, instances, deadline_after(within)).await
    }

    /// See [`crate::ReplicationSlots::hand_over_slots`].
    pub async fn hand_over_slots(
        &self,
        upstream: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError> {
        slots::move_to_primary(self, upstream, deadline_after(within)).await
    }

    /// See [`crate::ReplicationSlots::copy_logical_slots`].
    pub async fn copy_logical_slots(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError> {
        logical_slots::sync_slots(self, source, within).await
    }

    /// See [`crate::ReplicationSlots::slot_defect`].
    pub async fn slot_defect(
        &self,
        upstream: &CopySourceServer,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ServerChangeError> {
        slots::upstream_slot_problem(self, upstream, me, deadline_after(within)).await
    }

    /// See [`crate::HealthProbes::lowered`].
    pub async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<SyncCommitBypassScan, SqlError> {
        synchronous_commit::find_lowered_sessions(self, postmaster, deadline_after(within)).await
    }

    /// See [`crate::ServerSettings::shut_out`].
    pub async fn shut_out(
        &self,
        refused: &[SyncCommitOverride],
        sessions: &[SyncCommitBypassSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError> {
        synchronous_commit::lock_out_lowered_sessions(
            self,
            refused,
            sessions,
            postmaster,
            deadline_after(within),
        )
        .await
    }

    /// See [`crate::RebuildOperations::source_line`].
    pub async fn source_line(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<PeerPrimaryTimeline, SqlError> {
        match self.options.external_source_at(&source.host, source.port) {
            Some(it) => {
                Ok(external_primary::fetch_external_history(&self.options, (source, &it), within)
                    .await?
                    .0)
            }
            None => identify_system::fetch_source_history(&self.options, source, within).await,
        }
    }

    /// See [`crate::RebuildOperations::compare`].
    pub async fn compare(
        &self,
        source: &PeerPrimaryTimeline,
    ) -> Result<TimelineRelation, DiskError> {
        pg_rewind::compare(self, source).await
    }

    /// See [`crate::RebuildOperations::needs_rewind`].
    pub async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError> {
        let parting =
            pg_rewind::find_divergence(&self.options, self.programs(), timeline, history).await?;
        Ok(parting.fork_lsn.is_none_or(|from| from < parting.wal_end))
    }

    /// See [`crate::RebuildOperations::rewind`].
    pub async fn rewind(
        &self,
        source: &CopySourceServer,
        timeline: u32,
        history: &str,
    ) -> Result<(DataGenerationId, LostTransactions), RebuildError> {
        pg_rewind::rewind(self, source, timeline, history).await
    }

    /// See [`crate::RebuildOperations::leave_fork`].
    pub async fn leave_fork(&self, primary: &CopySourceServer) -> Result<(), RebuildError> {
        switch_wal::leave_fork_segment(&self.options, primary, None).await
    }

    /// See [`crate::RebuildOperations::clone_from`].
    pub async fn clone_from(
        &self,
        source: &CopySourceServer,
        discard: bool,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<DataGenerationId, RebuildError> {
        let (from, primary) = (CloneSource::Primary, source.clone());
        let order = CloneRequest { from, primary, instance: String::new(), discard };
        basebackup::copy(self, &order, None, progress).await
    }

    /// See [`crate::RebuildOperations::data_bytes`].
    pub async fn data_bytes(&self) -> Option<u64> {
        let sum = self.run_file_io(|options, _| {
            let parts = ["base", "global", "pg_xact"].map(|it| options.data_dir.join(it));
            Ok(parts.iter().map(|dir| basebackup::paths::bytes_below(dir)).sum())
        });
        sum.await.ok()
    }

    /// See [`crate::RebuildOperations::make_tablespaces`].
    pub async fn make_tablespaces(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError> {
        basebackup::create_tablespace_dirs(self, source, deadline_after(within)).await
    }
}
