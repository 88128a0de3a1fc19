//! Supervises a newly chosen primary until its first commit, and decides when to replace it with
//! another candidate.
//!
//! Fencing kills every server that is starting, which restarts its recovery. With a fixed timeout,
//! a recovery that needs longer would never finish. The timeout therefore does not run during a
//! recovery that the first commit is waiting for.
//!
//! On an overloaded host, a candidate can also be slow or unresponsive without being dead, and each
//! failover adds crash recoveries to the load. The limits for both cases therefore grow with each
//! attempt that has failed since the last successful promotion.

use super::verdict::{self, PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{NO_FAILOVER, ReconcileAction, ReconcilePass};
use crate::id::{Epoch, InstanceName};
use crate::reason;
use crate::role::RoleChangePhase;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::spec::EngineKind;
use crate::time::{ClockReading, Micros};

/// A candidate whose promotion makes no progress for this long is replaced. A promotion normally
/// takes tens of milliseconds.
const PROMOTION_TIMEOUT: Micros = Micros::from_ms(15_000);
/// Backoff for a candidate, indexed by the number of consecutive failed promotions before its own.
/// Each pair gives the extra milliseconds for which it may be unresponsive, and the multiplier for
/// `PROMOTION_TIMEOUT`. The last pair applies to all further attempts.
const PROMOTION_BACKOFF: [(u64, u64); 5] = [(0, 1), (600, 1), (1_800, 2), (4_200, 2), (9_000, 4)];
/// Milliseconds for which a candidate's own startup counts as progress, indexed by its consecutive
/// earlier attempts, plus one if there is no alternative candidate. Every attempt has a limit
/// because a startup may hang. The last value applies to all further attempts.
const STARTUP_TIMEOUTS_MS: [u64; 5] = [0, 60_000, 300_000, 1_800_000, 14_400_000];
/// Conditions which show that an instance's startup or clone is failing, and so does not count as
/// progress.
const STARTUP_FAILURE_CONDITIONS: [ConditionKind; 2] =
    [ConditionKind::StartsFail, ConditionKind::CopyFailed];

/// Progress of a newly chosen primary whose first commit has not completed yet.
#[derive(Clone, Debug)]
pub(super) struct PromotionAttempt {
    epoch: Epoch,
    /// The instance that is being promoted.
    candidate: InstanceName,
    /// Number of consecutive failed attempts to promote the same instance, immediately before this
    /// one.
    retry_count: usize,
    /// When this Raft leader first saw that the instance was chosen as primary.
    started_at: ClockReading,
    /// When the promotion last showed progress.
    last_progress_at: ClockReading,
    /// When the candidate became unresponsive, or `None` if it is responding.
    silent_since: Option<ClockReading>,
    /// True once the server has left recovery.
    has_left_recovery: bool,
}

impl<'l> ReconcilePass<'l> {
    /// Updates the progress record of the promotion in progress, or clears it once the promotion
    /// has succeeded.
    pub(super) fn track_promotion_attempt(&mut self) {
        if self.role.promoted.is_some() {
            self.memory.promotion_attempt = None;
            return;
        }
        let (Some(holder), None) = (&self.role.holder, &self.role.fence) else { return };
        let epoch = self.role.epoch;
        let now = self.view.now;
        let mut attempt = match self.memory.promotion_attempt.take() {
            Some(same) if same.epoch == epoch => same,
            last => PromotionAttempt {
                epoch,
                candidate: holder.clone(),
                retry_count: last
                    .filter(|last| last.candidate == *holder)
                    .map_or(0, |last| last.retry_count + 1),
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

    /// Adjusts the health `finding` of a candidate whose promotion has not finished. Such a
    /// candidate is not expected to serve clients yet, so it counts as failed mainly if it is
    /// unresponsive or makes no progress for too long.
    pub(super) fn assess_pending_promotion(
        &mut self,
        finding: PrimaryDiagnosis,
    ) -> PrimaryDiagnosis {
        let failed_count = self.failed_grant_count();
        let (extra_ms, factor) = PROMOTION_BACKOFF[failed_count.min(PROMOTION_BACKOFF.len() - 1)];
        let is_silent = finding.verdict.is_host_silent();
        let now = self.view.now;
        let silent_since = self.memory.promotion_attempt.as_mut().and_then(|attempt| {
            attempt.silent_since = is_silent.then(|| attempt.silent_since.unwrap_or(now));
            attempt.silent_since
        });
        if is_silent {
            let waits = silent_since.is_some_and(|since| now.since(since).as_ms() < extra_ms);
            if !waits || self.is_lease_expiry_final() || self.refuses_connections() {
                return finding;
            }
            let why = reason!(candidate_gets_longer, why = finding.reason, failed_count, extra_ms);
            return PrimaryDiagnosis::new(PrimaryHealthVerdict::NotEnoughObservers, why);
        }
        let idle = match &self.memory.promotion_attempt {
            Some(attempt) => now.since(attempt.last_progress_at).min(self.role_unchanged_for()),
            None => self.role_unchanged_for(),
        };
        // The first primary of a PostgreSQL service has no time limit, because its standbys may
        // have to be cloned first. The limit does apply if it fails to start while a standby is
        // running.
        let has_limit = self.role.operation.is_some()
            || self.engine() != EngineKind::Postgres
            || self.fails_while_standby_runs();
        let has_timed_out = idle.as_ms() >= PROMOTION_TIMEOUT.as_ms() * factor && has_limit;
        let is_late = has_timed_out || self.is_driver_candidate_down();
        if is_late
            && !(finding.verdict == PrimaryHealthVerdict::Healthy && self.is_failover_futile())
        {
            let why = reason!(not_promoted, why = finding.reason);
            return PrimaryDiagnosis { verdict: PrimaryHealthVerdict::PrimaryStalled, reason: why };
        }
        PrimaryDiagnosis { verdict: PrimaryHealthVerdict::Healthy, reason: finding.reason }
    }

    /// Returns the number of consecutive failed promotion attempts before the current one. They are
    /// counted in the Raft log instead of in memory, because overload also causes the Raft leader
    /// to change.
    fn failed_grant_count(&self) -> usize {
        let rows = self.view.state.role_operations_of(self.name).rev().map(|(_, row)| row);
        let earlier = rows.filter(|row| row.epoch.is_some_and(|epoch| epoch < self.role.epoch));
        earlier
            .take_while(|row| {
                row.history.iter().all(|(phase, ..)| *phase != RoleChangePhase::Repair)
            })
            .count()
    }

    /// Returns true if all other instances find the candidate's port closed, which overload cannot
    /// explain. This applies only to PostgreSQL, because a driver-managed server listens only after
    /// its promotion.
    fn refuses_connections(&self) -> bool {
        let (facts, now) = (self.view.facts, self.view.now);
        let refuses = |holder| {
            verdict::all_peer_probes_match(self.spec, self.name, holder, facts, now, |probe| {
                probe.refused
            })
        };
        self.engine() == EngineKind::Postgres && self.role.holder.as_ref().is_some_and(refuses)
    }

    /// Returns true if a driver-managed candidate is down after learning that it was chosen as
    /// primary. Under the single-use grant rule (N2), it cannot be restarted as primary, because a
    /// restart may lose its data.
    fn is_driver_candidate_down(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.fresh_observation(holder));
        self.engine() == EngineKind::Driver
            && own.is_some_and(|seen| {
                seen.run_state == ServerRunState::Down
                    && seen.accepted_directive.epoch == self.role.epoch
            })
    }

    /// Returns true if the candidate fails to start while some instance is running as a standby.
    fn fails_while_standby_runs(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.fresh_observation(holder));
        let mut all = self
            .spec
            .instances
            .iter()
            .filter_map(|instance| self.fresh_observation(&instance.name));
        own.is_some_and(|seen| seen.condition(ConditionKind::StartsFail).is_some())
            && all.any(|seen| seen.run_state == ServerRunState::Standby)
    }

    /// Explains to operators why an overdue promotion causes no failover: its first commit is
    /// waiting for a recovery that a failover would restart.
    pub(super) fn report_awaited_recovery(&mut self) -> ReconcileAction {
        let attempt = self.memory.promotion_attempt.as_ref();
        let is_overdue = |attempt: &&PromotionAttempt| {
            self.view.now.since(attempt.started_at) >= PROMOTION_TIMEOUT
        };
        let Some(overdue) = attempt.filter(is_overdue) else { return ReconcileAction::Fine };
        let Some(name) = self.recovering_instance(overdue) else { return ReconcileAction::Fine };
        let what = PrimaryHealthVerdict::WritesBlocked;
        let holder = &overdue.candidate;
        let text = format!(
            "{what}: the first commit on {holder} is waiting for {name} to finish recovery; \
             {NO_FAILOVER}a failover would restart that recovery"
        );
        self.memory.last_verdict = Some(what);
        ReconcileAction::Wait(text)
    }

    /// Returns the instance whose recovery the first commit is waiting for: the candidate itself or
    /// one of its synchronous standbys. Returns `None` if there is no such recovery, or it is not
    /// worth waiting for.
    fn recovering_instance(&self, attempt: &PromotionAttempt) -> Option<&'l InstanceName> {
        let holder = self.role.holder.as_ref()?;
        let own = self.fresh_observation(holder)?;
        if own.run_state == ServerRunState::Primary {
            return self.recovering_sync_standby(holder, own);
        }
        let mut others = self.spec.instances.iter().filter(|instance| instance.name != *holder);
        // A program without data would start just as slowly on any other host, so treat it as
        // having no alternative candidate.
        let is_alone = self.engine() == EngineKind::Exec
            || !others.any(|instance| self.could_take_over(instance));
        let tries =
            (attempt.retry_count + usize::from(is_alone)).min(STARTUP_TIMEOUTS_MS.len() - 1);
        let grace_ms = if own.has_no_data { self.spec.policy.restart_grace_ms } else { 0 };
        let within = Micros::from_ms(grace_ms.max(*STARTUP_TIMEOUTS_MS.get(tries)?));
        (is_recovering(own) && self.view.now.since(attempt.started_at) < within).then_some(holder)
    }

    /// Returns a synchronous standby that is still starting or being rebuilt and has not failed to
    /// reach the primary, if the primary is healthy but has too few streaming standbys.
    fn recovering_sync_standby(
        &self,
        holder: &InstanceName,
        own: &InstanceStatusReport,
    ) -> Option<&'l InstanceName> {
        let set = self.role.set.as_ref()?;
        let (facts, now) = (self.view.facts, self.view.now);
        let streams = own
            .senders
            .iter()
            .filter(|sender| sender.is_streaming && set.members.contains(&sender.standby));
        let found = verdict::diagnose_primary(self.spec, self.name, holder, facts, now);
        if streams.count() >= set.k as usize || found.verdict != PrimaryHealthVerdict::Healthy {
            return None;
        }
        let misses =
            verdict::collect_peer_votes(self.spec, self.name, holder, facts, now).missed_by;
        let mut members = set.members.iter().filter(|name| !misses.contains(&name.as_str()));
        members.find(|name| self.fresh_observation(name).is_some_and(is_recovering))
    }

    /// Returns the latest observation from the instance's agent, or `None` if it is not recent.
    fn fresh_observation(&self, name: &InstanceName) -> Option<&'l InstanceStatusReport> {
        let fact = self.view.facts.latest_report(self.name, name)?;
        verdict::is_report_fresh(fact, self.view.now).then_some(&fact.observation)
    }
}

/// Returns true if the instance is starting or being rebuilt, and reports no failure in doing so.
fn is_recovering(seen: &InstanceStatusReport) -> bool {
    matches!(seen.run_state, ServerRunState::Starting | ServerRunState::Rebuilding)
        && STARTUP_FAILURE_CONDITIONS.iter().all(|kind| seen.condition(*kind).is_none())
}
