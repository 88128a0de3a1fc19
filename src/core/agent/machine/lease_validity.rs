//! Decides until when the primary may accept writes, and makes the fencer enforce that deadline.
//!
//! A primary may accept writes while its lease is valid, under the early holder expiry rule (C1).
//! In failsafe mode it may also do so on a quorum confirmation (K1): a test commit that its
//! standbys have acknowledged. This module combines the two into one deadline, at which the fencer
//! kills PostgreSQL. It removes the deadline when the maintenance pause rule (E5) allows that.
//!
//! It also builds the report that each lease renewal carries. If the primary becomes unreachable,
//! the coordinators decide from the last committed report, under the logged lease expiry rule (C4).
//! A report must therefore never promise more than the fencer enforces.

use super::{AgentEffect, AgentMachine, AgentNotice, SessionFacts};
use crate::agent::hold::FailsafeLimit;
use crate::agent::hold_record::RenewalObligations;
use crate::agent::right::FencerDeadline;
use crate::agent::{
    DataDirState, FailsafeLimitTracker, PauseState, PrimaryRouteValidity, PrimaryWriteLimits,
    StartupRole, WritePermission, idle_polling, may_run_locked_out, renewal_schedule_for_stall,
};
use crate::id::{Epoch, RenewalNumber, Revision};
use crate::lease::ClockMargins;
use crate::lease::holder::{EpochStatus, RenewalRate, VoidReason};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::condition::ConditionKind;
use crate::role::observe::{AgentLossOutcome, ServerRunState};
use crate::role::{FencerGuarantee, LeaseHolderInstant, PrimaryRenewalReport};
use crate::spec::{Policy, ReplicationMode};
use crate::time::{ClockReading, Micros};

/// How long the agent waits for the fencer to confirm that it has removed its deadline, before
/// repeating the request.
const DISARM_RETRY_INTERVAL: Micros = Micros::from_ms(1_000);

/// The agent's view of its permission to accept writes, and of what it last sent to the fencer and
/// to the lease renewal task.
#[derive(Debug, Default)]
pub(super) struct AgentLeaseState {
    /// The lease settings from the coordinators' current instruction. Until an instruction arrives,
    /// these are the settings that the agent stored before it restarted, under the failsafe state
    /// persistence rule (K10).
    pub terms: Option<PrimaryWriteLimits>,
    /// TTL of the last session that held the lease.
    pub ttl_ms: u64,
    /// The lease and the quorum confirmations that permit this primary to accept writes.
    pub write_permission: WritePermission,
    /// Until when the agent may advertise this instance as the primary.
    pub advertisement: PrimaryRouteValidity,
    /// Tracks how long the primary may continue in failsafe mode, without the coordinators.
    pub failsafe: FailsafeLimitTracker,
    /// True while the agent deliberately sends no lease renewals, because the disk is stalled.
    pub is_renewal_suspended: bool,
    /// Sequence number of the last deadline sent to the fencer.
    deadline_number: RenewalNumber,
    /// The last deadline sent to the fencer. `None` if none was sent, or if the agent has since
    /// requested its removal.
    armed_until: Option<ClockReading>,
    /// When the agent last requested that the fencer remove its deadline, and the revision of the
    /// maintenance pause that allowed this.
    last_disarm_request: Option<(ClockReading, Revision)>,
    /// Until when the last maintenance pause lets the primary accept writes without a lease or a
    /// quorum confirmation.
    pause_exempt_until: Option<ClockReading>,
    /// Number of the last renewal that had been acknowledged when the server exited. Only a later
    /// renewal allows a restart.
    last_renewal_before_exit: Option<RenewalNumber>,
    /// The renewal rate last sent to the agent's I/O layer. This field and the next two are kept so
    /// that only changes are sent.
    renewal_rate: RenewalRate,
    /// The report that lease renewals currently carry.
    renewal_report: Option<PrimaryRenewalReport>,
    /// Revision of the set of synchronous standbys under which the agent currently makes test
    /// commits. `None` if it makes none.
    test_commit_set: Option<Revision>,
}

impl AgentLeaseState {
    /// Creates the lease state for a fencer that has already received deadlines with sequence
    /// numbers up to `deadline_number`.
    pub fn new(deadline_number: RenewalNumber) -> Self {
        Self {
            failsafe: FailsafeLimitTracker::new(deadline_number),
            deadline_number,
            ..Self::default()
        }
    }

    /// Returns the failsafe time limit that lease renewals currently promise to the coordinators.
    pub fn reported_failsafe_limit(&self) -> FailsafeLimit {
        FailsafeLimit::from_ms(
            self.renewal_report.as_ref().map_or(0, |report| report.hold_limit_ms),
        )
    }

    pub fn reset_for_new_session(&mut self) {
        self.last_renewal_before_exit = None;
        self.renewal_rate = RenewalRate::Usual;
        self.renewal_report = None;
    }
}

impl AgentMachine {
    pub(super) fn policy(&self) -> Option<&Policy> {
        self.instruction().map(|instruction| &instruction.spec.policy)
    }

    pub(super) fn set_lease_terms(&mut self, terms: PrimaryWriteLimits) {
        self.view.is_sync_strict = terms.is_strict;
        self.lease.failsafe.set_instructed_limit(FailsafeLimit::from_ms(terms.hold_limit_ms));
        self.lease.terms = Some(terms);
    }

    /// Returns how much of a lease of `ms` milliseconds the primary may use. Under the early holder
    /// expiry rule (C1), clock drift and the time to kill PostgreSQL are subtracted, so that the
    /// server is gone before the lease expires.
    pub(super) fn usable_lease_time(&self, ms: u64) -> Micros {
        ClockMargins::PRODUCTION
            .shortened_ttl(ms)
            .saturating_sub(Micros::from_ms(self.setup.fence_budget_ms))
    }

    /// Returns the state of the agent's current session. `None` if there is no session, or if the
    /// latest snapshot is of a different session.
    pub(super) fn session(&self) -> Option<SessionFacts> {
        self.facts.session.filter(|session| Some(session.id) == self.session)
    }

    pub(super) fn holds_lease(&self) -> bool {
        let Some(session) = self.session().filter(|session| session.grant == self.grant) else {
            return false;
        };
        let is_confirmed = session.standing == EpochStatus::Held
            || (session.standing == EpochStatus::Unconfirmed
                && is_rule_disabled(Mutant::GrantRenewed));
        // In-place restart rule (E4): after the server has exited, only a renewal that was
        // acknowledged after the exit counts.
        let last_renewal = session.deadline.map(|(number, _)| number);
        let is_renewed_since_exit = last_renewal > self.lease.last_renewal_before_exit;
        is_confirmed
            && is_renewed_since_exit
            && self.agent_state.is_lease_of_current_grant(self.grant)
    }

    /// Computes until when the primary may accept writes, and sends that deadline to the fencer.
    pub(super) fn update_write_deadline(&mut self) {
        let now = self.now();
        let budget_ms = self.setup.fence_budget_ms;
        let lease_session = self.session().filter(|_| self.holds_lease());
        self.lease.write_permission.lease =
            lease_session.and_then(|session| session.deadline).map(|(_, until)| until);
        if let Some(session) = lease_session {
            self.lease.ttl_ms = session.ttl_ms;
        }
        self.keep_promises(lease_session);

        let until = self.write_permission_end(now);
        let until = self.limit_to_rpo(until);
        if let Some(SessionFacts { renewed_at: Some(sent), promised_limit, .. }) = lease_session {
            self.lease.failsafe.record_renewal(sent, promised_limit);
        }
        let until =
            self.lease.failsafe.cap_deadline(&self.lease.write_permission, until, budget_ms);

        let pause_state = self.pause_progress();
        self.lease.advertisement = match self.is_assigned_primary() {
            true => {
                PrimaryRouteValidity::decide(until, self.check_pause_exemption(pause_state), now)
            }
            false => PrimaryRouteValidity::Never,
        };
        self.view.holds_lease = lease_session.is_some();
        self.view.may_serve = self.lease.advertisement.may_serve();
        if self.view.may_serve {
            self.local.keep_adopted_clients();
        }
        self.update_fencer(pause_state, until);
    }

    /// Returns until when the lease or the standbys' confirmations permit writes, before the hard
    /// RPO and the failsafe time limit are applied. `None` if nothing permits writes now.
    fn write_permission_end(&self, now: ClockReading) -> Option<ClockReading> {
        let blocked_set = self.sync_set_while_blocked().map(|set| set.revision);
        let current_set = blocked_set.or(self.local.sync_set_in_effect);
        let terms = self.lease.terms.as_ref()?;
        self.lease.write_permission.valid_until(
            terms,
            current_set,
            self.agent_state.unprotected,
            self.setup.fence_budget_ms,
            now,
        )
    }

    /// Removes the fencer's deadline for a maintenance pause, or else extends it to `until`. If
    /// `until` is `None`, the fencer keeps its current deadline and kills PostgreSQL at that time.
    fn update_fencer(&mut self, pause_state: PauseState, until: Option<ClockReading>) {
        let pause_to_disarm_for =
            pause_state.pause_allowing_fencer_disarm().filter(|_| !self.is_rpo_enforced());
        if !self.is_assigned_primary() {
            return;
        }
        if let Some(pause) = pause_to_disarm_for {
            self.disarm_for_pause(pause);
            return;
        }
        // The fencer is already paused, so leave it without a deadline. A new session has no
        // committed renewal yet, but all of its renewals will report the pause.
        if pause_state.is_in_effect() {
            return;
        }
        if let Some(until) = until
            && !self.should_stay_disarmed()
        {
            self.update_grace_period(until);
            self.extend_fencer_deadline(until);
        }
    }

    /// Returns true if commits may complete without waiting for any standby.
    ///
    /// Only such a primary may accept writes during a maintenance pause with neither a lease nor a
    /// quorum confirmation, because detaching its standbys does not let the coordinators replace
    /// it. Any other primary still needs quorum confirmations: an operator can fail over during a
    /// pause, and the agent must then reject clients on the old primary, under the failsafe client
    /// lockout rule (K3).
    fn can_commit_without_standbys(&self) -> bool {
        self.agent_state.unprotected
            || self.lease.terms.as_ref().is_some_and(|terms| terms.mode == ReplicationMode::Lease)
    }

    /// Returns true if the primary may accept writes without a lease, because a maintenance pause
    /// has removed the fencer's deadline.
    ///
    /// This lasts for up to one TTL after the pause ends, so that an agent that has just
    /// reconnected has time to get its lease. Renewals keep reporting the pause until the fencer
    /// has a deadline again, so the coordinators cannot mistake a lease expiry in that interval for
    /// proof that the primary has stopped.
    fn check_pause_exemption(&mut self, pause_state: PauseState) -> bool {
        if pause_state.is_in_effect() {
            let ttl_ms = self.lease.terms.as_ref().map_or(0, |terms| terms.ttl_ms);
            self.lease.pause_exempt_until = Some(self.now().plus(Micros::from_ms(ttl_ms)));
        }
        pause_state.runs_without_deadline
            && !self.is_time_reached(self.lease.pause_exempt_until)
            && self.can_commit_without_standbys()
    }

    /// Returns the minimum TTL that a new session needs to continue this primary's lease, or 0 if
    /// any TTL will do.
    ///
    /// The policy's TTL may have been lowered since the lease began. Where lease expiry counts as
    /// proof that the primary has stopped, the coordinators refuse a shorter TTL, under the agent
    /// takeover rule (E2).
    pub fn min_session_ttl_ms(&self) -> u64 {
        let is_running_primary = self.is_assigned_primary()
            && self.local.running
            && self.agent_state.led == self.agent_state.directive_number().epoch;
        if is_running_primary && self.can_commit_without_standbys() { self.lease.ttl_ms } else { 0 }
    }

    /// Returns how far a maintenance pause has progressed: announced, committed in a renewal, or
    /// applied by the fencer.
    pub(super) fn pause_progress(&self) -> PauseState {
        let pause = self.lease.terms.as_ref().and_then(|terms| terms.disarms_for);
        let fencer = &self.facts.fencer;
        PauseState {
            // A primary that has stopped for a host shutdown no longer reports the pause, so that
            // its lease expiry can prove that it has stopped.
            announced: pause
                .map(|pause| pause.number)
                .filter(|_| !self.is_down_for_host_shutdown()),
            committed: self.session().and_then(|session| session.committed_pause),
            disarm_requested: self.recent_disarm_request().filter(|pause| *pause > fencer.pause),
            runs_without_deadline: fencer.runs_without_deadline,
            last_disarmed_for: fencer.pause,
        }
    }

    /// Returns what the fencer would do to this primary if the agent disappeared. `None` if this
    /// instance is not the primary.
    pub(super) fn outcome_without_agent(&self) -> Option<AgentLossOutcome> {
        self.is_assigned_primary().then(|| match self.pause_progress().is_in_effect() {
            true => AgentLossOutcome::KeepsRunning,
            false if self.requests_grace() => AgentLossOutcome::KilledAfterGrace,
            false => AgentLossOutcome::KilledAtDeadline,
        })
    }

    /// Returns the maintenance pause for which the agent requested the removal of the fencer's
    /// deadline, if that request is too recent to be repeated.
    fn recent_disarm_request(&self) -> Option<Revision> {
        let (requested_at, pause) = self.lease.last_disarm_request?;
        (self.now().since(requested_at) < DISARM_RETRY_INTERVAL).then_some(pause)
    }

    fn disarm_for_pause(&mut self, pause: Revision) {
        if self.pause_progress().is_in_effect()
            || self.recent_disarm_request().is_some()
            || !self.local.running
        {
            return;
        }
        self.log(AgentNotice::Paused(pause));
        self.lease.last_disarm_request = Some((self.now(), pause));
        self.disarm(Some(pause));
    }

    /// Requests that the fencer remove its deadline. `pause` is the maintenance pause that allows
    /// this, or `None` if the reason is that the primary rejects clients.
    pub(super) fn disarm(&mut self, pause: Option<Revision>) {
        self.lease.armed_until = None;
        self.lease.failsafe.record_disarm_request(self.lease.deadline_number);
        self.emit(AgentEffect::Disarm(pause));
    }

    /// Returns true if a primary that rejects clients may keep running without a fencer deadline.
    /// See the failsafe client lockout rule (K3).
    fn can_disarm_while_closed(&self) -> bool {
        let is_failsafe_unlimited = self.agent_state.allows_failsafe_mode()
            && !self.lease.failsafe.is_limited()
            && !self.is_rpo_enforced();
        self.lease
            .terms
            .as_ref()
            .is_some_and(|terms| may_run_locked_out(terms, is_failsafe_unlimited))
    }

    /// Returns true if the primary may not accept writes, has no fencer deadline, and needs none.
    /// It gets a deadline again when it may accept writes. Setting one earlier, from what remains
    /// of its old lease, would kill it for no reason.
    fn should_stay_disarmed(&self) -> bool {
        self.lease.armed_until.is_none() && !self.view.may_serve && self.can_disarm_while_closed()
    }

    /// Removes the fencer's deadline if that is safe for a primary that rejects clients. Call this
    /// only after clients have been locked out.
    pub(super) fn disarm_if_allowed(&mut self) {
        if self.can_disarm_while_closed() {
            self.disarm(None);
        }
    }

    /// Extends the fencer's deadline to `until` for a running primary, or to the end of the lease
    /// during a promotion.
    fn extend_fencer_deadline(&mut self, until: ClockReading) {
        let is_primary =
            self.local.running && self.local.data == DataDirState::Present(StartupRole::Primary);
        // On a slow disk, a promotion can outlast the deadline that was set when it began. Keep
        // extending that deadline while the lease is valid.
        let is_promoting = self.work.may_be_promoted
            && (self.facts.fencer.deadline.is_some()
                || is_rule_disabled(Mutant::PromotionArmsFirst))
            && !is_rule_disabled(Mutant::PromotionExtended);
        let new_deadline = if is_primary {
            until
        } else if is_promoting && let Some(lease_end) = self.lease.write_permission.lease {
            lease_end
        } else {
            return;
        };
        if self.lease.armed_until.is_none_or(|current| current.is_before(new_deadline)) {
            let request = self.next_fencer_deadline(new_deadline);
            self.emit(AgentEffect::Arm(request));
        }
    }

    /// Records `until` as the fencer's deadline, and returns the request for the fencer with the
    /// next sequence number.
    pub(super) fn next_fencer_deadline(&mut self, until: ClockReading) -> FencerDeadline {
        self.lease.armed_until = Some(until);
        self.lease.pause_exempt_until = None;
        self.lease.deadline_number.0 += 1;
        let epoch =
            self.agent_state.directive.as_ref().map_or(Epoch::NONE, |directive| directive.epoch);
        FencerDeadline { epoch, number: self.lease.deadline_number, until }
    }

    /// Discards the permission to accept writes after the server has exited, so that only a later
    /// renewal can restart it. This is the in-place restart rule (E4). Otherwise a renewal from
    /// before a failover began could restart the old primary when that failover is aborted.
    pub(super) fn drop_write_permission(&mut self) {
        self.lease.write_permission = WritePermission::default();
        self.lease.last_renewal_before_exit =
            self.session().and_then(|session| session.deadline).map(|(number, _)| number);
    }

    /// Stops counting new quorum confirmations once the coordinators have refused the primary's
    /// lease renewal, under the failsafe latch rule (K2). Otherwise a primary that may be being
    /// replaced could continue in failsafe mode.
    pub(super) fn latch_on_refused_renewal(&mut self) {
        if let Some(session) = self.session()
            && self.grant.0 > 0
            && matches!(session.void_reason, Some(VoidReason::SessionGone | VoidReason::NonceStale))
        {
            self.set_failsafe_latch("the coordinators refused a lease renewal");
        }
    }

    /// Chooses how often the session is renewed. A standby renews less often than a primary.
    ///
    /// In lease mode, a primary whose disk is stalled suspends renewals. Little of its lease then
    /// remains when the Raft leader declares the disk dead, so another instance can take over
    /// sooner.
    pub(super) fn update_renewal_rate(&mut self) {
        let Some(session) = self.session() else { return };
        let mut rate = self.base_renewal_rate(session);
        self.lease.is_renewal_suspended = matches!(rate, RenewalRate::Rest(_));
        // Coordinator overload protection rule (Q8): if quorum confirmations can replace the lease
        // indefinitely, do not speed up after a late renewal. That would only add load to
        // coordinators that are already slow.
        if let Some(instruction) = self.instruction()
            && (instruction.compares_clocks_rarely || !self.is_renewal_late())
        {
            rate = self.poll_mode().instructed_renewal_schedule(rate, instruction);
        }
        if self.is_stopping() && !self.lease.is_renewal_suspended {
            rate = RenewalRate::Soon;
        }
        if self.now().is_before(self.drill.link_cut_until) {
            rate = RenewalRate::Rest(self.drill.link_cut_until);
        }
        if std::mem::replace(&mut self.lease.renewal_rate, rate) != rate {
            self.emit(AgentEffect::SetRenewalSchedule(rate));
        }
    }

    /// Returns the renewal rate that follows from the desired role and the state of the disk.
    fn base_renewal_rate(&self, session: SessionFacts) -> RenewalRate {
        let lease_mode_policy = self
            .policy()
            .filter(|policy| policy.mode == ReplicationMode::Lease && self.is_assigned_primary());
        let stalled_since = self.local.conditions.active_since(ConditionKind::DiskStalled);
        let disk_dead_at = stalled_since
            .zip(lease_mode_policy)
            .map(|(since, policy)| since.plus(policy.detection.disk_dead_after()));
        let may_be_idle = self.order().is_some_and(idle_polling::allows_idle_session)
            && !self.view.is_expected_primary;
        if may_be_idle {
            return RenewalRate::Idle;
        }
        renewal_schedule_for_stall(
            disk_dead_at,
            self.lease.write_permission.lease,
            session.expiry_if_renewed,
            self.now(),
        )
    }

    /// Updates the report that lease renewals carry, if it has changed.
    pub(super) fn update_renewal_report(&mut self) {
        // A renewal response can deliver the grant of the primary role before the instruction does,
        // and the next renewal then confirms that grant. Without a report, that renewal would erase
        // the WAL positions recorded for the former primary. So a possible candidate already sends
        // a report. See the logged lease expiry rule (C4).
        let may_be_granted = self.agent_state.promise.is_some();
        let report = (self.grant.0 > 0 || may_be_granted).then(|| self.build_holder_report());
        if self.lease.renewal_report != report {
            self.lease.renewal_report.clone_from(&report);
            self.emit(AgentEffect::Carry(report.map(Box::new)));
        }
    }

    fn build_holder_report(&mut self) -> PrimaryRenewalReport {
        let fencer = self.facts.fencer;
        let limit_ms =
            self.lease.failsafe.announce_limit_ms(fencer.numbered_deadline(), self.facts.now);
        let desired = RenewalObligations {
            promises: self.promises_to_report(),
            limit: FailsafeLimit::from_ms(limit_ms),
        };
        let RenewalObligations { promises, limit } = self.limit_to_recorded(desired);
        self.record_reported_promises(&promises);
        let is_armed = fencer.guarantees_kill() && !self.may_outlast_lease();
        PrimaryRenewalReport {
            armed: if is_armed { FencerGuarantee::Armed } else { FencerGuarantee::Weak },
            boot: fencer.boot,
            // Placeholder: each renewal fills in its own send time.
            sent: LeaseHolderInstant::default(),
            watermark: self.local.wal_watermark(),
            pause: self.pause_progress().pause_to_report(),
            policy: self
                .instruction()
                .map_or(Revision(0), |instruction| instruction.policy_revision),
            set: self.local.sync_set_in_effect,
            hold_limit_ms: limit.as_ms(),
            promises: promises.into_boxed_option(),
        }
    }

    /// Starts or stops the primary's test commits under the current set of synchronous standbys,
    /// which provide its quorum confirmations (K1). Test commits, and the probes that run with
    /// them, continue while the agent blocks commits to enforce a hard RPO.
    pub(super) fn update_test_commits(&mut self) {
        let placeholder_while_blocked = self.local.are_commits_blocked.then_some(Revision(0));
        let is_primary =
            self.local.run_state() == ServerRunState::Primary && self.is_assigned_primary();
        let set = if is_primary {
            self.local.sync_set_in_effect.or(placeholder_while_blocked)
        } else {
            None
        };
        if std::mem::replace(&mut self.lease.test_commit_set, set) != set {
            self.emit(AgentEffect::Certify(set));
        }
    }
}
