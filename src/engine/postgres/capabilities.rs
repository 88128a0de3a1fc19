//! The capabilities of [`Postgres`]. Each method calls the one of the same name on the type itself.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::role::observe::Discarded;
use regent_core::spec::Check;

use crate::capability::{ArchiveSurvey, Archiver, Ping, Probes, Rebuilds, Served, Settings, Slots};
use crate::checks::{Health, Pending, Replay, Review};
use crate::engine::{ServerProcess, Turn};
use crate::error::{ChangeError, DiskError, RebuildError, SqlError};
use crate::facts::{
    Cause, Copied, GenerationId, HistoryFile, Login, LostTransactions, Lowered, LoweredSession,
    Override, Relation, SourceLine,
};
use crate::orders::{DeclaredSettings, Secrets, Source, Upstream};
use crate::postgres::instance::Postgres;

#[regent_boxed::boxed]
impl Probes for Postgres {
    async fn probe(&self, within: Duration) -> Result<Login, SqlError> {
        Postgres::probe(self, within).await
    }

    async fn is_stopping(&self) -> bool {
        Postgres::is_stopping(self).await
    }

    async fn knock(&self, address: &str) -> io::Result<()> {
        Postgres::knock(self, address).await
    }

    async fn open_ping(&self, address: &str, within: Duration) -> Result<Box<dyn Ping>, SqlError> {
        Postgres::open_ping(self, address, within).await
    }

    async fn waits(&self, within: Duration) -> Result<Option<Cause>, SqlError> {
        Postgres::waits(self, within).await
    }

    async fn why_logins_wait(&self, within: Duration) -> Result<Option<String>, SqlError> {
        Postgres::why_logins_wait(self, within).await
    }

    async fn touch_disk(&self) -> Result<u64, DiskError> {
        Postgres::touch_disk(self).await
    }

    async fn replay(&self, within: Duration) -> Result<Replay, SqlError> {
        Postgres::replay(self, within).await
    }

    async fn waits_for_delay(&self, within: Duration) -> bool {
        Postgres::waits_for_delay(self, within).await
    }

    async fn health_inputs(&self) -> Result<String, SqlError> {
        Postgres::health_inputs(self).await
    }

    async fn health(&self) -> Result<Health, SqlError> {
        Postgres::health(self).await
    }

    async fn fails(&self, check: &Check, own: &Source) -> Option<String> {
        Postgres::fails(self, check, own).await
    }

    async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<Lowered, SqlError> {
        Postgres::lowered(self, postmaster, within).await
    }
}

#[regent_boxed::boxed]
impl Settings for Postgres {
    async fn review(&self, anew: bool) -> Result<Review, DiskError> {
        Postgres::review(self, anew).await
    }

    async fn judge_settings(
        &self,
        wanted: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError> {
        Postgres::judge_settings(self, wanted).await
    }

    async fn declare(
        &self,
        wanted: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ChangeError> {
        Postgres::declare(self, wanted, postmaster).await
    }

    async fn pending(&self, within: Duration) -> Result<Vec<Pending>, SqlError> {
        Postgres::pending(self, within).await
    }

    async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError> {
        Postgres::overridden(self).await
    }

    async fn served(
        &self,
        last: Option<&Served>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<Served>, ChangeError> {
        Postgres::served(self, last, postmaster).await
    }

    async fn turn_to_restart(&self, source: &Source, within: Duration) -> Result<Turn, SqlError> {
        Postgres::turn_to_restart(self, source, within).await
    }

    fn keep_delay(&self, keeps: bool) {
        Postgres::keep_delay(self, keeps)
    }

    async fn shut_out(
        &self,
        refused: &[Override],
        sessions: &[LoweredSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError> {
        Postgres::shut_out(self, refused, sessions, postmaster, within).await
    }

    async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError> {
        Postgres::admit(self, role, postmaster).await
    }
}

#[regent_boxed::boxed]
impl Slots for Postgres {
    async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ChangeError> {
        Postgres::ensure_slots(self, instances, within).await
    }

    async fn hand_over_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        Postgres::hand_over_slots(self, upstream, within).await
    }

    async fn copy_logical_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        Postgres::copy_logical_slots(self, upstream, within).await
    }

    async fn slot_defect(
        &self,
        upstream: &Source,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError> {
        Postgres::slot_defect(self, upstream, me, within).await
    }
}

#[regent_boxed::boxed]
impl Rebuilds for Postgres {
    async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError> {
        Postgres::init(self, secrets).await
    }

    async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError> {
        Postgres::read_history(self).await
    }

    async fn source_line(&self, source: &Source, within: Duration) -> Result<SourceLine, SqlError> {
        Postgres::source_line(self, source, within).await
    }

    async fn compare(&self, source: &SourceLine) -> Result<Relation, DiskError> {
        Postgres::compare(self, source).await
    }

    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError> {
        Postgres::needs_rewind(self, timeline, history).await
    }

    async fn restream(
        &self,
        upstream: &Upstream,
        line: &SourceLine,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError> {
        Postgres::restream(self, upstream, line, postmaster).await
    }

    async fn rewind(
        &self,
        source: &Source,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError> {
        Postgres::rewind(self, source, timeline, history).await
    }

    fn discarded(&self, within: Duration) -> Option<Discarded> {
        let last = self.discarded.lock();
        last.as_ref().filter(|(_, at)| at.elapsed() < within).map(|(it, _)| it.clone())
    }

    async fn leave_fork(&self, primary: &Source) -> Result<(), RebuildError> {
        Postgres::leave_fork(self, primary).await
    }

    async fn clone_from(
        &self,
        source: &Source,
        discard: bool,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<GenerationId, RebuildError> {
        Postgres::clone_from(self, source, discard, progress).await
    }

    async fn make_tablespaces(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError> {
        Postgres::make_tablespaces(self, source, within).await
    }
}

#[regent_boxed::boxed]
impl Archiver for Postgres {
    async fn prepare_archive(&self) -> Result<usize, DiskError> {
        Postgres::prepare_archive(self).await
    }

    async fn archive_kept(&self) -> Result<usize, DiskError> {
        Postgres::archive_kept(self).await
    }

    async fn survey_archive(&self) -> Result<ArchiveSurvey, DiskError> {
        Postgres::survey_archive(self).await
    }

    async fn back_up(&self) -> Result<(), DiskError> {
        Postgres::back_up(self).await
    }

    async fn last_backup(&self) -> String {
        Postgres::last_backup(self).await
    }

    async fn archive_leftovers(&self, present: &HistoryFile) -> Result<usize, DiskError> {
        Postgres::archive_leftovers(self, present).await
    }

    async fn archive_trouble(&self) -> Result<Option<String>, SqlError> {
        Postgres::archive_trouble(self).await
    }

    async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError> {
        Postgres::reads_archive(self, streams).await
    }
}
