//! Implements the capability traits for [`Postgres`]. For a method without a body, the `boxed`
//! macro generates a call to the inherent method of the same name.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::agent::outside::ExternalHostStatus;
use regent_core::agent::retention::{DiskSpace, WalRetention};
use regent_core::role::Position;
use regent_core::role::logical_slots::LogicalSlotSample;
use regent_core::role::observe::{DiscardedCommits, TimelineForkPoint};
use regent_core::spec::HealthCheckQuery;
use tokio::time::Instant;

use crate::capability::{
    ArchiveScan, Archiver, CloneRequest, CloneSource, ExternalStandbyOperations, HealthProbes,
    PeerPingSession, RebuildOperations, ReplicationSlots, ServedCertificate, ServerSettings,
};
use crate::checks::PeerLoginFailure;
use crate::checks::{ConfigReview, DatabaseHealth, PendingRestartSetting, WalReplayState};
use crate::engine::{ServerProcess, StandbyRestartGuard};
use crate::error::{DiskError, RebuildError, ServerChangeError, SqlError};
use crate::facts::{
    CloneByteProgress, CommitWaitCause, DataGenerationId, LostTransactions, PeerPrimaryTimeline,
    SuccessfulLogin, SyncCommitBypassScan, SyncCommitBypassSession, SyncCommitOverride,
    TimelineHistoryFile, TimelineRelation,
};
use crate::orders::{
    CopySourceServer, DeclaredSettings, ExternalPrimarySource, RolePasswords, Upstream,
};
use crate::postgres::basebackup;
use crate::postgres::instance::Postgres;
use crate::postgres::replication::retention;

#[regent_boxed::boxed]
impl HealthProbes for Postgres {
    async fn probe(&self, within: Duration) -> Result<SuccessfulLogin, SqlError>;
    async fn is_stopping(&self) -> bool;
    async fn knock(&self, address: &str) -> io::Result<()>;
    async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Result<Box<dyn PeerPingSession>, SqlError>;
    async fn waits(&self, within: Duration) -> Result<Option<CommitWaitCause>, SqlError>;
    async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError>;
    async fn touch_disk(&self) -> Result<u64, DiskError>;
    async fn replay(&self, within: Duration) -> Result<WalReplayState, SqlError>;
    async fn waits_for_delay(&self, within: Duration) -> bool;
    async fn health_inputs(&self) -> Result<String, SqlError>;
    async fn health(&self) -> Result<DatabaseHealth, SqlError>;
    async fn fails(&self, check: &HealthCheckQuery, own: &CopySourceServer) -> Option<String>;
    async fn try_peer(&self, peer: &CopySourceServer) -> Option<PeerLoginFailure>;
    async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<SyncCommitBypassScan, SqlError>;
}

#[regent_boxed::boxed]
impl ServerSettings for Postgres {
    async fn review(&self, anew: bool) -> Result<ConfigReview, DiskError>;
    async fn judge_settings(
        &self,
        declared: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError>;
    async fn declare(
        &self,
        declared: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ServerChangeError>;
    async fn pending(&self, within: Duration) -> Result<Vec<PendingRestartSetting>, SqlError>;
    async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError>;
    async fn served(
        &self,
        last: Option<&ServedCertificate>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<ServedCertificate>, ServerChangeError>;
    async fn turn_to_restart(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<StandbyRestartGuard, SqlError>;

    fn keep_delay(&self, keeps: bool) {
        Postgres::keep_delay(self, keeps)
    }

    async fn shut_out(
        &self,
        refused: &[SyncCommitOverride],
        sessions: &[SyncCommitBypassSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError>;
    async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError>;
}

#[regent_boxed::boxed]
impl ExternalStandbyOperations for Postgres {
    fn set_external_source(&self, source: Option<ExternalPrimarySource>) {
        *self.options.shared.source.lock() = source;
    }

    fn is_external_copy(&self) -> bool {
        self.options.borrowed().is_some()
    }

    async fn become_copy(&self) -> Result<u32, DiskError>;
    async fn ask_source(&self, host: &CopySourceServer, within: Duration) -> ExternalHostStatus;
    async fn lacks_wal(&self, host: &CopySourceServer, from: Position) -> bool;
    async fn ends_with_shutdown(&self, end: Position) -> Result<bool, DiskError>;
    async fn end_copy(&self, server: &dyn ServerProcess) -> Result<(), ServerChangeError>;
}

#[regent_boxed::boxed]
impl ReplicationSlots for Postgres {
    async fn advance_slot(
        &self,
        instance: &str,
        standby: &CopySourceServer,
    ) -> Result<(), SqlError>;
    async fn has_failover_slots(&self) -> Result<bool, SqlError>;
    async fn sample_logical_slots(&self, within: Duration) -> Result<LogicalSlotSample, SqlError>;
    async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ServerChangeError>;
    async fn hand_over_slots(
        &self,
        upstream: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError>;
    async fn review_leftover_slots(
        &self,
        query: &crate::capability::LeftoverSlotQuery,
        within: Duration,
    ) -> Result<Vec<regent_core::agent::slots::SlotStatus>, ServerChangeError>;
    async fn copy_logical_slots(
        &self,
        upstream: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<String>, ServerChangeError>;
    async fn slot_defect(
        &self,
        upstream: &CopySourceServer,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ServerChangeError>;

    async fn disk_space(&self) -> Result<(DiskSpace, DiskSpace), DiskError> {
        retention::wal_and_data_space(self).await
    }

    async fn retention(&self, within: Duration) -> Result<WalRetention, ServerChangeError> {
        retention::read_retention(self, Instant::now() + within).await
    }

    async fn drop_inactive_slot(
        &self,
        name: &str,
        within: Duration,
    ) -> Result<bool, ServerChangeError> {
        retention::drop_unused_slot(self, name, Instant::now() + within).await
    }
}

#[regent_boxed::boxed]
impl RebuildOperations for Postgres {
    async fn init(&self, secrets: &RolePasswords) -> Result<DataGenerationId, RebuildError>;
    async fn read_history(&self) -> Result<Vec<TimelineHistoryFile>, DiskError>;
    async fn source_line(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<PeerPrimaryTimeline, SqlError>;
    async fn compare(&self, source: &PeerPrimaryTimeline) -> Result<TimelineRelation, DiskError>;
    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError>;
    async fn restream(
        &self,
        upstream: &Upstream,
        line: &PeerPrimaryTimeline,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError>;
    async fn rewind(
        &self,
        source: &CopySourceServer,
        timeline: u32,
        history: &str,
    ) -> Result<(DataGenerationId, LostTransactions), RebuildError>;

    fn discarded(&self, within: Duration) -> Option<DiscardedCommits> {
        let last = self.discarded.lock();
        last.as_ref().filter(|(_, at)| at.elapsed() < within).map(|(it, _)| it.clone())
    }

    fn ended_at_fork(&self) -> Option<TimelineForkPoint> {
        *self.ended_at_fork.lock()
    }

    async fn clone_by(
        &self,
        order: &CloneRequest,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<Option<DataGenerationId>, RebuildError> {
        match &order.from {
            CloneSource::Archive { newer_than } => {
                self.clone_archive(order, *newer_than, progress).await
            }
            CloneSource::Declared(standby) => {
                basebackup::clone_from_declared_source(self, order, standby, progress).await
            }
            CloneSource::Standby(standby) => {
                basebackup::clone_from_standby(self, order, standby, progress).await
            }
            CloneSource::Primary => basebackup::copy(self, order, None, progress).await.map(Some),
        }
    }

    async fn data_bytes(&self) -> Option<u64>;
    async fn leave_fork(&self, primary: &CopySourceServer) -> Result<(), RebuildError>;
    async fn clone_from(
        &self,
        source: &CopySourceServer,
        discard: bool,
        progress: &(dyn Fn(CloneByteProgress) + Sync),
    ) -> Result<DataGenerationId, RebuildError>;
    async fn make_tablespaces(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError>;
}

#[regent_boxed::boxed]
impl Archiver for Postgres {
    async fn prepare_archive(&self) -> Result<usize, DiskError>;
    async fn archive_kept(&self) -> Result<usize, DiskError>;
    async fn scan_archive(&self) -> Result<ArchiveScan, DiskError>;
    async fn has_next_timeline(&self) -> bool;
    async fn back_up(&self) -> Result<(), DiskError>;
    async fn last_backup(&self) -> String;
    async fn archive_leftovers(&self, present: &TimelineHistoryFile) -> Result<usize, DiskError>;
    async fn archive_trouble(&self) -> Result<Option<String>, SqlError>;
    async fn is_archiving(&self) -> Result<bool, SqlError>;
    async fn unarchived_wal_files(&self) -> Result<Vec<String>, DiskError>;
    async fn final_restore_obstacle(&self) -> Result<Option<String>, DiskError>;
    async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError>;
}
