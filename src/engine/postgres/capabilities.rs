//! The capabilities of [`Postgres`]. Each method calls the one of the same name on the type itself.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::agent::outside::SourceHost;
use regent_core::agent::retention::{Retention, Space};
use regent_core::role::Position;
use regent_core::role::observe::{Discarded, Fork};
use regent_core::spec::Check;
use tokio::time::Instant;

use crate::capability::{
    ArchiveSurvey, Archiver, CloneOrder, CloneSource, Followers, Ping, Probes, Rebuilds, Served,
    Settings, Slots,
};
use crate::checks::PeerFault;
use crate::checks::{Health, Pending, Replay, Review};
use crate::engine::{ServerProcess, Turn};
use crate::error::{ChangeError, DiskError, RebuildError, SqlError};
use crate::facts::{
    Cause, Copied, GenerationId, HistoryFile, Login, LostTransactions, Lowered, LoweredSession,
    Override, Relation, SourceLine,
};
use crate::orders::{DeclaredSettings, OutsideSource, Secrets, Source, Upstream};
use crate::postgres::basebackup;
use crate::postgres::instance::Postgres;
use crate::postgres::replication::retention;

#[regent_boxed::boxed]
impl Probes for Postgres {
    async fn probe(&self, within: Duration) -> Result<Login, SqlError>;
    async fn is_stopping(&self) -> bool;
    async fn knock(&self, address: &str) -> io::Result<()>;
    async fn open_ping(&self, address: &str, within: Duration) -> Result<Box<dyn Ping>, SqlError>;
    async fn waits(&self, within: Duration) -> Result<Option<Cause>, SqlError>;
    async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError>;
    async fn touch_disk(&self) -> Result<u64, DiskError>;
    async fn replay(&self, within: Duration) -> Result<Replay, SqlError>;
    async fn waits_for_delay(&self, within: Duration) -> bool;
    async fn health_inputs(&self) -> Result<String, SqlError>;
    async fn health(&self) -> Result<Health, SqlError>;
    async fn fails(&self, check: &Check, own: &Source) -> Option<String>;
    async fn try_peer(&self, peer: &Source) -> Option<PeerFault>;
    async fn lowered(&self, postmaster: Option<i32>, within: Duration)
    -> Result<Lowered, SqlError>;
}

#[regent_boxed::boxed]
impl Settings for Postgres {
    async fn review(&self, anew: bool) -> Result<Review, DiskError>;
    async fn judge_settings(
        &self,
        wanted: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError>;
    async fn declare(
        &self,
        wanted: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ChangeError>;
    async fn pending(&self, within: Duration) -> Result<Vec<Pending>, SqlError>;
    async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError>;
    async fn served(
        &self,
        last: Option<&Served>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<Served>, ChangeError>;
    async fn turn_to_restart(&self, source: &Source, within: Duration) -> Result<Turn, SqlError>;

    fn keep_delay(&self, keeps: bool) {
        Postgres::keep_delay(self, keeps)
    }

    async fn shut_out(
        &self,
        refused: &[Override],
        sessions: &[LoweredSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError>;
    async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError>;
}

#[regent_boxed::boxed]
impl Followers for Postgres {
    fn name_source(&self, source: Option<OutsideSource>) {
        *self.options.shared.source.lock() = source;
    }

    fn is_copy(&self) -> bool {
        self.options.borrowed().is_some()
    }

    async fn become_copy(&self) -> Result<u32, DiskError>;
    async fn ask_source(&self, host: &Source, within: Duration) -> SourceHost;
    async fn lacks_wal(&self, host: &Source, from: Position) -> bool;
    async fn ends_with_shutdown(&self, end: Position) -> Result<bool, DiskError>;
    async fn end_copy(&self, server: &dyn ServerProcess) -> Result<(), ChangeError>;
}

#[regent_boxed::boxed]
impl Slots for Postgres {
    async fn advance_slot(&self, instance: &str, standby: &Source) -> Result<(), SqlError>;
    async fn has_failover_slots(&self) -> Result<bool, SqlError>;
    async fn ensure_slots(&self, instances: &[String], within: Duration)
    -> Result<(), ChangeError>;
    async fn hand_over_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;
    async fn copy_logical_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError>;
    async fn slot_defect(
        &self,
        upstream: &Source,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError>;

    async fn spaces(&self) -> Result<(Space, Space), DiskError> {
        retention::spaces(self).await
    }

    async fn retention(&self, within: Duration) -> Result<Retention, ChangeError> {
        retention::look(self, Instant::now() + within).await
    }

    async fn give_up_slot(&self, name: &str, within: Duration) -> Result<bool, ChangeError> {
        retention::give_up(self, name, Instant::now() + within).await
    }
}

#[regent_boxed::boxed]
impl Rebuilds for Postgres {
    async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError>;
    async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError>;
    async fn source_line(&self, source: &Source, within: Duration) -> Result<SourceLine, SqlError>;
    async fn compare(&self, source: &SourceLine) -> Result<Relation, DiskError>;
    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError>;
    async fn restream(
        &self,
        upstream: &Upstream,
        line: &SourceLine,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError>;
    async fn rewind(
        &self,
        source: &Source,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError>;

    fn discarded(&self, within: Duration) -> Option<Discarded> {
        let last = self.discarded.lock();
        last.as_ref().filter(|(_, at)| at.elapsed() < within).map(|(it, _)| it.clone())
    }

    fn ended_at_fork(&self) -> Option<Fork> {
        *self.ended_at_fork.lock()
    }

    async fn clone_by(
        &self,
        order: &CloneOrder,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<Option<GenerationId>, RebuildError> {
        match &order.from {
            CloneSource::Archive { newer_than } => {
                self.clone_archive(order, *newer_than, progress).await
            }
            CloneSource::Declared(standby) => {
                basebackup::of_declared(self, order, standby, progress).await
            }
            CloneSource::Standby(standby) => {
                basebackup::of_standby(self, order, standby, progress).await
            }
            CloneSource::Primary => basebackup::copy(self, order, None, progress).await.map(Some),
        }
    }

    async fn data_bytes(&self) -> Option<u64>;
    async fn leave_fork(&self, primary: &Source) -> Result<(), RebuildError>;
    async fn clone_from(
        &self,
        source: &Source,
        discard: bool,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<GenerationId, RebuildError>;
    async fn make_tablespaces(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError>;
}

#[regent_boxed::boxed]
impl Archiver for Postgres {
    async fn prepare_archive(&self) -> Result<usize, DiskError>;
    async fn archive_kept(&self) -> Result<usize, DiskError>;
    async fn survey_archive(&self) -> Result<ArchiveSurvey, DiskError>;
    async fn has_next_timeline(&self) -> bool;
    async fn back_up(&self) -> Result<(), DiskError>;
    async fn last_backup(&self) -> String;
    async fn archive_leftovers(&self, present: &HistoryFile) -> Result<usize, DiskError>;
    async fn archive_trouble(&self) -> Result<Option<String>, SqlError>;
    async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError>;
}
