//! Between a grant and its first commit: when the candidate is replaced.
//!
//! A fence kills each server that is starting, and its recovery begins again. With a fixed timeout a
//! recovery that needs longer would never end. So the timeout does not run during a recovery that the first
//! commit waits for.
//!
//! On an overloaded host a candidate is also silent or late without being dead, and each fence adds crash
//! recoveries to the load. So both limits grow with each grant that has failed since the last promotion.

use super::verdict::{self, PrimaryDiagnosis, PrimaryVerdict};
use super::{NO_FAILOVER, ReconcileAction, ReconcilePass};
use crate::id::{Epoch, InstanceName};
use crate::reason;
use crate::role::RoleChangePhase;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, ServerRunState};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// A candidate that makes no progress for this long is replaced. A promotion takes tens of milliseconds.
const PROMOTION_TIMEOUT: Micros = Micros::from_ms(15_000);
/// How much longer than usual a candidate may be silent, and by which factor its promotion may be slower, by
/// the number of failed grants directly before its own. The last pair applies to all further ones.
const PROMOTION_BACKOFF: [(u64, u64); 5] = [(0, 1), (600, 1), (1_800, 2), (4_200, 2), (9_000, 4)];
/// How long the candidate's own start may take, by the number of its grants in a row. A start may hang, so
/// each attempt has a bound. The last one holds for all further attempts.
const STARTUP_TIMEOUTS_MS: [u64; 5] = [0, 60_000, 300_000, 1_800_000, 14_400_000];
/// An instance with one of these makes no progress.
const STARTUP_FAILURE_CONDITIONS: [ConditionKind; 2] =
    [ConditionKind::StartsFail, ConditionKind::CopyFailed];

/// A grant whose first commit has not returned.
#[derive(Clone, Debug)]
pub(super) struct PromotionAttempt {
    epoch: Epoch,
    candidate: InstanceName,
    /// So many grants to the same instance have come to nothing, directly before this one.
    retry_count: usize,
    /// When this leader first saw the grant.
    started_at: ClockReading,
    /// The last sign of progress.
    last_progress_at: ClockReading,
    /// Since when the verdict has been a silence.
    silent_since: Option<ClockReading>,
    /// The server has left recovery.
    has_left_recovery: bool,
}

impl<'l> ReconcilePass<'l> {
    /// Keeps the attempt up to date.
    pub(super) fn track_promotion_attempt(&mut self) {
        if self.role.promoted.is_some() {
            self.memory.promotion_attempt = None;
            return;
        }
        let (Some(holder), None) = (&self.role.holder, &self.role.fence) else { return };
        let (epoch, now) = (self.role.epoch, self.view.now);
        let mut attempt = match self.memory.promotion_attempt.take() {
            Some(same) if same.epoch == epoch => same,
            last => PromotionAttempt {
                epoch,
                candidate: holder.clone(),
                retry_count: last
                    .filter(|it| it.candidate == *holder)
                    .map_or(0, |it| it.retry_count + 1),
                started_at: now,
                last_progress_at: now,
                silent_since: None,
                has_left_recovery: false,
            },
        };
        let is_primary = self
            .fresh_observation(holder)
            .is_some_and(|seen| seen.run_state == ServerRunState::Primary);
        if (is_primary && !attempt.has_left_recovery)
            || self.recovering_instance(&attempt).is_some()
        {
            attempt.last_progress_at = now;
        }
        attempt.has_left_recovery |= is_primary;
        self.memory.promotion_attempt = Some(attempt);
    }

    /// Between the grant and the promotion nothing serves; only silence and time count.
    pub(super) fn assess_pending_promotion(
        &mut self,
        finding: PrimaryDiagnosis,
    ) -> PrimaryDiagnosis {
        let failed_count = self.failed_grant_count();
        let (extra_ms, factor) = PROMOTION_BACKOFF[failed_count.min(PROMOTION_BACKOFF.len() - 1)];
        let (is_silent, now) = (finding.verdict.is_host_silent(), self.view.now);
        let silent = self.memory.promotion_attempt.as_mut().and_then(|attempt| {
            attempt.silent_since = is_silent.then(|| attempt.silent_since.unwrap_or(now));
            attempt.silent_since
        });
        if is_silent {
            let waits = silent.is_some_and(|since| now.since(since).as_ms() < extra_ms);
            if !waits || self.is_lease_expiry_final() || self.refuses_connections() {
                return finding;
            }
            let why = reason!(candidate_gets_longer, why = finding.reason, failed_count, extra_ms);
            return PrimaryDiagnosis::new(PrimaryVerdict::NotEnoughObservers, why);
        }
        let idle = self
            .memory
            .promotion_attempt
            .as_ref()
            .map(|it| self.view.now.since(it.last_progress_at));
        let idle =
            idle.map_or(self.role_unchanged_for(), |idle| idle.min(self.role_unchanged_for()));
        // A first grant has no limit, because its standbys may be cloned first. That ends if it cannot start.
        let has_limit = self.role.operation.is_some()
            || self.engine() != EngineKind::Postgres
            || self.fails_while_standby_runs();
        let is_late = idle.as_ms() >= PROMOTION_TIMEOUT.as_ms() * factor && has_limit
            || self.is_driver_candidate_down();
        if is_late && !(finding.verdict == PrimaryVerdict::Healthy && self.is_failover_futile()) {
            let why = reason!(not_promoted, why = finding.reason);
            return PrimaryDiagnosis { verdict: PrimaryVerdict::PrimaryStalled, reason: why };
        }
        PrimaryDiagnosis { verdict: PrimaryVerdict::Healthy, reason: finding.reason }
    }

    /// The grants in a row, before the present one, that no promotion has followed. They are counted in the
    /// log, because overloaded coordinators also change their leader.
    fn failed_grant_count(&self) -> usize {
        let rows = self.view.state.operations_of(self.name).rev().map(|(_, row)| row);
        let earlier = rows.filter(|row| row.epoch.is_some_and(|epoch| epoch < self.role.epoch));
        earlier
            .take_while(|row| row.history.iter().all(|it| it.0 != RoleChangePhase::Repair))
            .count()
    }

    /// Whether all other instances find the candidate's port closed, which no overload explains. A server
    /// behind a driver listens only after its promotion.
    fn refuses_connections(&self) -> bool {
        let (facts, now) = (self.view.facts, self.view.now);
        let refuses = |holder| {
            verdict::all_peer_probes_match(self.spec, self.name, holder, facts, now, |sight| {
                sight.refused
            })
        };
        self.engine() == EngineKind::Postgres && self.role.holder.as_ref().is_some_and(refuses)
    }

    /// N2: a server behind a driver never starts under its grant.
    fn is_driver_candidate_down(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.fresh_observation(holder));
        self.engine() == EngineKind::Driver
            && own.is_some_and(|it| {
                it.run_state == ServerRunState::Down
                    && it.accepted_directive.epoch == self.role.epoch
            })
    }

    fn fails_while_standby_runs(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.fresh_observation(holder));
        let mut all =
            self.spec.instances.iter().filter_map(|one| self.fresh_observation(&one.name));
        own.is_some_and(|seen| seen.condition(ConditionKind::StartsFail).is_some())
            && all.any(|seen| seen.run_state == ServerRunState::Standby)
    }

    /// Tells people why a late candidate is not replaced.
    pub(super) fn report_awaited_recovery(&mut self) -> ReconcileAction {
        let attempt = self.memory.promotion_attempt.as_ref();
        let late = attempt.filter(|it| self.view.now.since(it.started_at) >= PROMOTION_TIMEOUT);
        let Some((late, name)) = late.and_then(|it| Some((it, self.recovering_instance(it)?)))
        else {
            return ReconcileAction::Fine;
        };
        let (what, holder) = (PrimaryVerdict::WritesBlocked, &late.candidate);
        let text = format!(
            "{what}: the first commit on {holder} is waiting for {name} to finish recovery; \
             {NO_FAILOVER}a failover would restart that recovery"
        );
        self.memory.last_verdict = Some(what);
        ReconcileAction::Wait(text)
    }

    /// The instance whose recovery the first commit waits for, if that wait is the best way on.
    fn recovering_instance(&self, attempt: &PromotionAttempt) -> Option<&'l InstanceName> {
        let holder = self.role.holder.as_ref()?;
        let own = self.fresh_observation(holder)?;
        if own.run_state == ServerRunState::Primary {
            return self.recovering_sync_standby(holder, own);
        }
        let mut others = self.spec.instances.iter().filter(|one| one.name != *holder);
        // A program would start as slowly on any other host.
        let is_alone =
            self.engine() == EngineKind::Exec || !others.any(|one| self.could_take_over(one));
        let tries =
            (attempt.retry_count + usize::from(is_alone)).min(STARTUP_TIMEOUTS_MS.len() - 1);
        let grace_ms = if own.has_no_data { self.spec.policy.restart_grace_ms } else { 0 };
        let within = Micros::from_ms(grace_ms.max(*STARTUP_TIMEOUTS_MS.get(tries)?));
        (is_recovering(own) && self.view.now.since(attempt.started_at) < within).then_some(holder)
    }

    /// A healthy primary lacks a standby, and one that reaches it is on its way.
    fn recovering_sync_standby(
        &self,
        holder: &InstanceName,
        own: &Observation,
    ) -> Option<&'l InstanceName> {
        let (set, facts, now) = (self.role.set.as_ref()?, self.view.facts, self.view.now);
        let streams =
            own.senders.iter().filter(|it| it.is_streaming && set.members.contains(&it.standby));
        let found = verdict::diagnose_primary(self.spec, self.name, holder, facts, now);
        if streams.count() >= set.k as usize || found.verdict != PrimaryVerdict::Healthy {
            return None;
        }
        let misses =
            verdict::collect_peer_votes(self.spec, self.name, holder, facts, now).missed_by;
        let mut members = set.members.iter().filter(|name| !misses.contains(&name.as_str()));
        members.find(|name| self.fresh_observation(name).is_some_and(is_recovering))
    }

    fn fresh_observation(&self, name: &InstanceName) -> Option<&'l Observation> {
        let fact = self.view.facts.latest_report(self.name, name)?;
        verdict::is_fresh(fact, self.view.now).then_some(&fact.observation)
    }
}

fn is_recovering(seen: &Observation) -> bool {
    matches!(seen.run_state, ServerRunState::Starting | ServerRunState::Rebuilding)
        && STARTUP_FAILURE_CONDITIONS.iter().all(|kind| seen.condition(*kind).is_none())
}
