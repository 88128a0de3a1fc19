//! Computes the replication part of a health summary: the state and lag of each instance, and the
//! acknowledged commits that would be lost if the primary or its region failed now.

use std::collections::BTreeMap;

use super::evidence::HealthEvidence;
use super::lag::WalHistory;
use super::value::{
    DataLossExposure, HealthProblem, InstanceState, InstanceSummary, StandbyReceiveLag,
};
use crate::agent::STREAM_SILENT_MS;
use crate::decide::catalog::Code;
use crate::decide::health::ServiceHealth;
use crate::id::InstanceName;
use crate::reason;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::role::{Lsn, Position, SyncSet};
use crate::spec::{EngineKind, InstanceSpec, ReplicationMode};
use crate::state::permits::StopCheckResult;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::time::{ClockReading, Micros};

/// Time without progress after which replay is reported as stuck. It is twice as long as a query
/// may delay replay under PostgreSQL's default settings.
const REPLAY_STUCK_MS: u64 = 60_000;
/// Time without a report after which an agent counts as long silent. Even an idle primary writes
/// several test commits in this time.
const LONG_SILENCE_MS: u64 = 15_000;
const ONE_TEST_COMMIT_BYTES: u64 = 128;

/// For each streaming standby, the replayed LSN and the last time at which replay advanced or had
/// no backlog.
pub(super) type ReplayProgress = BTreeMap<InstanceName, (u64, ClockReading)>;

impl HealthEvidence<'_> {
    pub fn sample_replay(&self, replay: &mut ReplayProgress) {
        let streams = |name: &InstanceName| self.state_of(name) == InstanceState::Streaming;
        replay.retain(|name, _| streams(name));
        for name in self.spec.instances.iter().map(|it| &it.name).filter(|name| streams(name)) {
            let Some(seen) = self.recent_report(name) else { continue };
            let replayed =
                seen.position.map_or(0, |at| at.end.0.saturating_sub(seen.replay_lag_bytes));
            if seen.replay_lag_bytes == 0 || replay.get(name).is_none_or(|(was, _)| replayed > *was)
            {
                replay.insert(name.clone(), (replayed, self.view.now));
            }
        }
    }

    pub fn stuck_replay(&self, replay: &ReplayProgress) -> Option<HealthProblem> {
        let stuck =
            replay.iter().filter(|(_, (_, at))| self.view.now.since(*at).as_ms() > REPLAY_STUCK_MS);
        let instances: Vec<_> = stuck.map(|(name, _)| name).collect();
        let what = reason!(health_replay_stuck, instances);
        let problem = HealthProblem::new(Code::ReplayStuck, what, reason!(next_check_replay));
        match instances[..] {
            [] => None,
            [one] => Some(problem.for_instance(one)),
            _ => Some(problem),
        }
    }

    pub fn sample_wal(&self, history: &mut WalHistory) {
        let Some(role) = self.role else { return };
        history.reset_if_new_epoch(role.epoch);
        let fact = self.primary_spec().and_then(|it| self.recent_received_report(&it.name));
        let fact = fact.filter(|it| it.observation.run_state == ServerRunState::Primary);
        let of_source = self
            .external_primary_reports()
            .filter(|(_, it)| it.writable_host.is_some())
            .filter_map(|(fact, it)| {
                Some((
                    it.furthest_position?,
                    fact.received_at.minus(Micros::from_ms(it.probe_age_ms)),
                ))
            });
        let own = fact.and_then(|it| Some((it.observation.position?, it.received_at)));
        let Some((position, at)) =
            own.or(of_source.max_by_key(|(it, at)| (it.external_sort_key(), at.boottime_us)))
        else {
            return;
        };
        // Use each standby's own report, because it is older than the primary's view of that
        // standby and is all that remains if the primary dies.
        let own = |it: &InstanceSpec| self.recent_report(&it.name).and_then(|seen| seen.position);
        let ends = self.spec.instances.iter().map(|it| own(it).map_or(Lsn(0), |at| at.end));
        history.record_wal_end(position.end, at, ends.min().unwrap_or_default());
    }

    pub fn instance_summaries(&self, history: &WalHistory) -> Vec<InstanceSummary> {
        let set = self.role.and_then(|role| role.set.as_ref());
        // A primary may have written after its last report.
        let is_gone =
            self.primary_report().is_none_or(|seen| seen.run_state != ServerRunState::Primary)
                && self.external_primary_reports().all(|(_, it)| it.writable_host.is_none());
        let or_more = |lag: StandbyReceiveLag| StandbyReceiveLag {
            is_lower_bound: lag.is_lower_bound || is_gone,
            ..lag
        };
        let lag_of = |at| match history.lag_of(at) {
            // A new Raft leader has samples only since its election, while the watermarks in the
            // Raft log reach further back.
            Some(lag) if lag.is_lower_bound => {
                let by_log = self.lag_from_watermarks(at).map_or(lag.ms, |it| it.ms);
                Some(StandbyReceiveLag { ms: lag.ms.max(by_log), ..lag })
            }
            exact => exact.or_else(|| self.lag_from_watermarks(at)),
        };
        let health = ServiceHealth::of(self.view, &self.spec.name);
        let one = |it: &InstanceSpec| {
            let last = self.view.facts.latest_report(&self.spec.name, &it.name);
            // An agent that cannot query its server reports no position, and a backlog of 0.
            let standby = self.recent_report(&it.name).filter(|seen| {
                seen.run_state == ServerRunState::Standby && seen.position.is_some()
            });
            InstanceSummary {
                name: it.name.clone(),
                locality: it.locality.clone(),
                is_sync: set.is_some_and(|set| set.members.contains(&it.name)),
                relay: self.relay_of(&it.name).cloned(),
                is_old_primary: self.may_still_be_primary(&it.name),
                ca_bundle_hash: self
                    .recent_report(&it.name)
                    .and_then(|seen| seen.gauges.ca_bundle_hash),
                versions: last.map(|fact| fact.observation.versions.clone()),
                state: self.state_of(&it.name),
                report_age_ms: last.map(|fact| fact.age(self.view.now).as_ms()),
                lag: self.received_lsn(&it.name).and_then(lag_of).map(or_more),
                replay_bytes: standby.map(|seen| seen.replay_lag_bytes),
                logical_slots: self.slots_on(&it.name),
                stop_check: health.as_ref().map_or_else(
                    |why| StopCheckResult::Waits(why.clone()),
                    |health| health.may_stop_now(&it.name),
                ),
            }
        };
        self.spec.instances.iter().map(one).collect()
    }

    /// Returns a lower bound of the lag from the WAL positions (watermarks) in the Raft log, which
    /// cover the time before this leader received reports from the primary. Watermarks are one
    /// lease renewal apart, so a shorter lag yields `None`.
    fn lag_from_watermarks(&self, received: Lsn) -> Option<StandbyReceiveLag> {
        let health = ServiceHealth::of(self.view, &self.spec.name).ok()?;
        let newest = health.watermarks().last().filter(|it| it.at.epoch == health.role.epoch)?.at;
        let ms = health.position_lag_ms(Position { end: received, ..newest });
        let bytes = newest.end.0.saturating_sub(received.0);
        (ms > 0).then_some(StandbyReceiveLag { bytes, ms, is_lower_bound: true })
    }

    pub fn lag_by_region(
        &self,
        instances: &[InstanceSummary],
    ) -> BTreeMap<String, Option<StandbyReceiveLag>> {
        let Some(home) = self.primary_spec().map(|it| &it.locality.region) else {
            return BTreeMap::new();
        };
        let best = |region: &String| {
            instances
                .iter()
                .filter(|it| it.locality.region == *region)
                .filter_map(|it| it.lag)
                .min()
        };
        let others = instances.iter().map(|it| &it.locality.region).filter(|it| *it != home);
        others.map(|region| (region.clone(), best(region))).collect()
    }

    /// Returns the acknowledged commits that would be lost if the primary failed now. `runs_unseen`
    /// is true if the primary may be accepting writes while its agent does not report.
    pub fn data_loss_if_primary_fails(
        &self,
        instances: &[InstanceSummary],
        runs_unseen: bool,
    ) -> DataLossExposure {
        self.exposure(instances, runs_unseen, |it, primary| it.name != primary.name)
    }

    pub fn data_loss_if_region_fails(
        &self,
        instances: &[InstanceSummary],
        runs_unseen: bool,
    ) -> DataLossExposure {
        let case = FailoverEvidence::of(self.view.state, &self.spec.name, None);
        let is_remote = |it: &InstanceSummary, primary: &InstanceSpec| {
            it.locality.region != primary.locality.region
        };
        // A hard RPO bounds the loss only for the standbys that confirm the primary's WAL
        // (witnesses); see the recovery point bound rule (H8).
        let hard_rpo = case.and_then(|it| it.promised_hard_rpo()).filter(|(_, witnesses)| {
            witnesses.iter().any(|name| self.received_lsn(name).is_some())
        });
        match (self.exposure(instances, runs_unseen, is_remote), hard_rpo) {
            // The lag includes the time during which commits were blocked, so cap it at the RPO.
            (DataLossExposure::About(lag), Some((ms, _))) if lag.ms > ms => {
                DataLossExposure::About(StandbyReceiveLag { ms, is_lower_bound: false, ..lag })
            }
            (usual, _) => usual,
        }
    }

    fn exposure(
        &self,
        instances: &[InstanceSummary],
        runs_unseen: bool,
        survives: fn(&InstanceSummary, &InstanceSpec) -> bool,
    ) -> DataLossExposure {
        let (Some(role), Some(holder)) = (self.role, self.primary_spec()) else {
            return DataLossExposure::Unknown;
        };
        let left: Vec<_> = instances.iter().filter(|it| survives(it, holder)).collect();
        if left.is_empty() {
            return DataLossExposure::NoStandby;
        }
        if role.engine(self.spec, self.view.state.feature_level()) == EngineKind::Exec {
            return DataLossExposure::Nothing;
        }
        if runs_unseen || role.instances.keys().any(|name| role.has_untrusted_data(name)) {
            return DataLossExposure::Unknown;
        }
        // Each commit is stored on `k` of the synchronous standbys, so it survives as long as fewer
        // than `k` of them are lost.
        let is_there = |name: &InstanceName| {
            left.iter().any(|it| it.name == *name) && self.received_lsn(name).is_some()
        };
        let is_safe =
            |set: &SyncSet| set.members.iter().filter(|it| !is_there(it)).count() < set.k as usize;
        if self.spec.policy.mode == ReplicationMode::Quorum
            && role.set.as_ref().is_some_and(is_safe)
        {
            // Lag does not show whether commits acknowledged by an earlier set of synchronous
            // standbys survive, so check those sets too.
            let is_covered = role.uncovered_sets.iter().all(is_safe);
            match self.view.facts.were_commits_synchronous(&self.spec.name, &holder.name) {
                Some(true) if is_covered => return DataLossExposure::Nothing,
                Some(true) | None => return DataLossExposure::Unknown,
                Some(false) => {}
            }
        }
        // A lag is measured against the primary's position, which is stale while it answers no query.
        if self
            .recent_report(&holder.name)
            .is_some_and(|it| matches!(it.probe, LoginProbeResult::Failed { .. }))
        {
            return DataLossExposure::Unknown;
        }
        left.iter()
            .filter_map(|it| it.lag)
            .min()
            .map_or(DataLossExposure::Unknown, DataLossExposure::About)
    }

    fn relay_of(&self, name: &InstanceName) -> Option<&InstanceName> {
        self.view.facts.cascading_upstream_of(
            &self.spec.name,
            self.recent_report(name)?,
            &self.primary_spec()?.name,
        )
    }

    fn state_of(&self, name: &InstanceName) -> InstanceState {
        let Some(seen) = self.recent_report(name) else { return InstanceState::Silent };
        let row = self.role.and_then(|role| role.instances.get(name));
        // A dead host sends no FIN, so a WAL receiver can keep reporting that it streams for a long
        // time.
        let streams = seen.receiver.as_ref().is_some_and(|it| {
            // While the Raft log records no primary, any server that sends WAL may be the primary.
            let is_of_primary =
                self.primary_spec().is_none_or(|one| it.upstream.as_ref() == Some(&one.name));
            (is_of_primary || self.relay_of(name).is_some() || seen.source.is_some())
                && it.is_streaming
                && it.silent_ms < STREAM_SILENT_MS
        });
        match seen.run_state {
            ServerRunState::Rebuilding => InstanceState::Runs(ServerRunState::Rebuilding),
            _ if row.is_some_and(|it| it.quarantined.is_some()) => InstanceState::Quarantined,
            _ if seen.is_delayed_standby() => InstanceState::Delayed,
            ServerRunState::Standby if seen.has_no_data => InstanceState::Ready,
            ServerRunState::Standby if streams => InstanceState::Streaming,
            run => InstanceState::Runs(run),
        }
    }

    /// True if a standby still acknowledges the primary's current WAL long after its agent last
    /// reported. An open replication stream alone proves nothing, because a dead host sends no FIN.
    pub fn is_acknowledging_without_agent(&self, name: &InstanceName) -> bool {
        let Some((seen, end)) = self.primary_report().and_then(|it| Some((it, it.position?.end)))
        else {
            return false;
        };
        let last = self.view.facts.latest_report(&self.spec.name, name);
        let is_long_ago = last.is_none_or(|it| it.age(self.view.now).as_ms() > LONG_SILENCE_MS);
        let is_current = |flushed: Lsn| end.0.saturating_sub(flushed.0) < ONE_TEST_COMMIT_BYTES;
        is_long_ago
            && seen
                .senders
                .iter()
                .any(|it| it.standby == *name && it.is_streaming && is_current(it.flush_lsn))
    }

    /// Returns the LSN up to which a standby has received the primary's WAL, or `None` if that is
    /// unknown or the standby's position may belong to another history.
    fn received_lsn(&self, name: &InstanceName) -> Option<Lsn> {
        let own = self
            .recent_report(name)
            .filter(|seen| seen.run_state == ServerRunState::Standby)?
            .position?;
        let senders = self.primary_report().into_iter().flat_map(|seen| &seen.senders);
        match senders
            .filter(|it| it.standby == *name && it.is_streaming)
            .map(|it| it.flush_lsn)
            .max()
        {
            Some(flushed) => Some(flushed.max(own.end)),
            None => {
                let follows = self.state_of(name) == InstanceState::Streaming;
                (follows || own.epoch == self.role?.epoch).then_some(own.end)
            }
        }
    }
}
