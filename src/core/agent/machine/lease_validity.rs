//! The right to serve writes, by lease (protocol.md C1) and certificate (K), and its consequences: the
//! fencer's deadline, the pause (E5), and the report in each renewal (C4).

use super::{AgentEffect, AgentMachine, AgentNotice, SessionFacts};
use crate::agent::hold::FailsafeLimit;
use crate::agent::hold_record::RenewalObligations;
use crate::agent::right::FencerDeadline;
use crate::agent::{
    DataDirState, FailsafeLimitTracker, PauseState, PrimaryTerms, PrimaryValidity, StartupRole,
    WritePermission, idle_polling, may_run_locked_out, renewal_schedule_for_stall,
};
use crate::id::{Epoch, RenewalNumber, Revision};
use crate::lease::ClockMargins;
use crate::lease::holder::{EpochStatus, RenewalRate, VoidReason};
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::{AgentLossOutcome, ServerRunState};
use crate::role::{FencerGuarantee, HolderInstant, HolderReport};
use crate::spec::{Policy, ReplicationMode};
use crate::time::{ClockReading, Micros};

/// A disarming that the fencer has not confirmed is asked for again after this long.
const DISARM_RETRY_INTERVAL: Micros = Micros::from_ms(1_000);

#[derive(Debug, Default)]
pub(super) struct AgentLeaseState {
    /// Those of the instruction in force, or else those that the previous start has stored (K10).
    pub terms: Option<PrimaryTerms>,
    /// The ttl of the last session that held the lease.
    pub ttl_ms: u64,
    pub write_permission: WritePermission,
    pub advertisement: PrimaryValidity,
    pub failsafe: FailsafeLimitTracker,
    /// No renewal is sent, because the disk stalls.
    pub is_renewal_suspended: bool,
    /// The number of the last deadline that the fencer was given.
    deadline_number: RenewalNumber,
    /// That deadline, unless a disarming followed it.
    armed_until: Option<ClockReading>,
    /// When the fencer was last asked to give up its deadline, and for which pause.
    last_disarm_request: Option<(ClockReading, Revision)>,
    /// Until when the last pause lets the primary serve without a right.
    pause_exempt_until: Option<ClockReading>,
    /// The renewal that was acknowledged last when the server ended.
    last_renewal_before_exit: Option<RenewalNumber>,
    /// The shell's orders in force.
    renewal_rate: RenewalRate,
    renewal_report: Option<HolderReport>,
    test_commit_set: Option<Revision>,
}

impl AgentLeaseState {
    /// The fencer has seen deadlines up to `number`.
    pub fn new(deadline_number: RenewalNumber) -> Self {
        Self {
            failsafe: FailsafeLimitTracker::new(deadline_number),
            deadline_number,
            ..Self::default()
        }
    }

    /// The hold limit that renewals promise.
    pub fn reported_failsafe_limit(&self) -> FailsafeLimit {
        FailsafeLimit::from_ms(
            self.renewal_report.as_ref().map_or(0, |report| report.hold_limit_ms),
        )
    }

    pub fn reset_for_new_session(&mut self) {
        (self.last_renewal_before_exit, self.renewal_rate, self.renewal_report) =
            (None, RenewalRate::Usual, None);
    }
}

impl AgentMachine {
    pub(super) fn policy(&self) -> Option<&Policy> {
        self.instruction().map(|instruction| &instruction.spec.policy)
    }

    pub(super) fn set_lease_terms(&mut self, terms: PrimaryTerms) {
        self.view.is_sync_strict = terms.is_strict;
        self.lease.failsafe.set_instructed_limit(FailsafeLimit::from_ms(terms.hold_limit_ms));
        self.lease.terms = Some(terms);
    }

    /// C1: for how long a right of `ms` may be used, so that the fencer has finished its kill by the end.
    pub(super) fn usable_lease_time(&self, ms: u64) -> Micros {
        ClockMargins::PRODUCTION
            .shortened_ttl(ms)
            .saturating_sub(Micros::from_ms(self.setup.fence_budget_ms))
    }

    /// The facts of the present session.
    pub(super) fn session(&self) -> Option<SessionFacts> {
        self.facts.session.filter(|session| Some(session.id) == self.session)
    }

    pub(super) fn holds_lease(&self) -> bool {
        let Some(session) = self.session().filter(|it| it.grant == self.grant) else {
            return false;
        };
        let is_confirmed = session.standing == EpochStatus::Held
            || session.standing == EpochStatus::Unconfirmed && leaves_out(Mutant::GrantRenewed);
        // E4: after an end only a renewal that was acknowledged later counts.
        let is_newer =
            session.deadline.map(|(number, _)| number) > self.lease.last_renewal_before_exit;
        is_confirmed && is_newer && self.agent_state.is_lease_of_current_grant(self.grant)
    }

    /// Judges until when writes may be served, and gives the fencer that deadline.
    pub(super) fn update_write_deadline(&mut self) {
        let (now, budget) = (self.now(), self.setup.fence_budget_ms);
        let held = self.session().filter(|_| self.holds_lease());
        self.lease.write_permission.lease = held.and_then(|it| it.deadline).map(|(_, until)| until);
        self.lease.ttl_ms = held.map_or(self.lease.ttl_ms, |it| it.ttl_ms);
        self.keep_promises(held);
        let set =
            self.sync_set_while_blocked().map(|set| set.revision).or(self.local.sync_set_in_effect);
        let until = self.lease.terms.as_ref().and_then(|terms| {
            self.lease.write_permission.valid_until(
                terms,
                set,
                self.agent_state.unprotected,
                budget,
                now,
            )
        });
        let until = self.limit_to_rpo(until);
        if let Some(SessionFacts { renewed_at: Some(sent), promised_limit, .. }) = held {
            self.lease.failsafe.record_renewal(sent, promised_limit);
        }
        let until = self.lease.failsafe.cap_deadline(&self.lease.write_permission, until, budget);
        let pausing = self.pause_progress();
        self.lease.advertisement = match self.is_assigned_primary() {
            true => PrimaryValidity::decide(until, self.check_pause_exemption(pausing), now),
            false => PrimaryValidity::Never,
        };
        (self.view.holds_lease, self.view.may_serve) =
            (held.is_some(), self.lease.advertisement.may_serve());
        if self.view.may_serve {
            self.local.keep_adopted_clients();
        }
        match (pausing.pause_to_disarm_for().filter(|_| !self.is_rpo_enforced()), until) {
            _ if !self.is_assigned_primary() => {}
            (Some(pause), _) => self.disarm_for_pause(pause),
            // A new session has no committed renewal yet, but all its renewals will name the pause.
            _ if pausing.is_in_effect() => {}
            (None, Some(until)) if !self.should_stay_disarmed() => {
                self.update_grace_period(until);
                self.extend_fencer_deadline(until);
            }
            (None, _) => {}
        }
    }

    /// Whether commits may wait for no standby. Only such a primary serves through a pause without any right,
    /// because the log cannot replace it without its word. Any other one still needs its certificates: an
    /// operator can fail over during a pause, and the agent must then close the old primary (K3).
    fn can_commit_without_standbys(&self) -> bool {
        self.agent_state.unprotected
            || self.lease.terms.as_ref().is_some_and(|it| it.mode == ReplicationMode::Lease)
    }

    /// Whether the primary may serve without a right, because a pause has disarmed its fencer. After a resume
    /// that lasts for up to a ttl, in which an agent that has just reconnected gets its lease. Renewals name
    /// the pause until the fencer is armed again, so the log takes no proof from that time.
    fn check_pause_exemption(&mut self, pausing: PauseState) -> bool {
        if pausing.is_in_effect() {
            let ttl_ms = self.lease.terms.as_ref().map_or(0, |terms| terms.ttl_ms);
            self.lease.pause_exempt_until = Some(self.now().plus(Micros::from_ms(ttl_ms)));
        }
        pausing.runs_without_deadline
            && !self.is_time_reached(self.lease.pause_exempt_until)
            && self.can_commit_without_standbys()
    }

    /// The ttl that a new session needs in order to continue this primary's lease, or 0 if any will do. The
    /// log refuses a shorter one where an expiry counts (E2), and the policy's may have been lowered.
    pub fn min_session_ttl_ms(&self) -> u64 {
        let runs = self.is_assigned_primary()
            && self.local.running
            && self.agent_state.led == self.agent_state.directive_number().epoch;
        if runs && self.can_commit_without_standbys() { self.lease.ttl_ms } else { 0 }
    }

    pub(super) fn pause_progress(&self) -> PauseState {
        let pause = self.lease.terms.as_ref().and_then(|terms| terms.disarms_for);
        let fencer = &self.facts.fencer;
        PauseState {
            // To the log, a primary that has stopped for good is one whose pause is over.
            announced: pause
                .map(|pause| pause.number)
                .filter(|_| !self.is_down_for_host_shutdown()),
            committed: self.session().and_then(|session| session.committed_pause),
            disarm_requested: self.recent_disarm_request().filter(|pause| *pause > fencer.pause),
            runs_without_deadline: fencer.runs_without_deadline,
            last_disarmed_for: fencer.pause,
        }
    }

    /// What the fencer does with this primary if the agent goes away.
    pub(super) fn outcome_without_agent(&self) -> Option<AgentLossOutcome> {
        self.is_assigned_primary().then(|| match self.pause_progress().is_in_effect() {
            true => AgentLossOutcome::KeepsRunning,
            false if self.requests_grace() => AgentLossOutcome::KilledAfterGrace,
            false => AgentLossOutcome::KilledAtDeadline,
        })
    }

    /// The pause for which the fencer was asked to disarm a moment ago.
    fn recent_disarm_request(&self) -> Option<Revision> {
        let recent = self
            .lease
            .last_disarm_request
            .filter(|(at, _)| self.now().since(*at) < DISARM_RETRY_INTERVAL);
        recent.map(|(_, pause)| pause)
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

    pub(super) fn disarm(&mut self, pause: Option<Revision>) {
        self.lease.armed_until = None;
        self.lease.failsafe.record_disarm_request(self.lease.deadline_number);
        self.emit(AgentEffect::Disarm(pause));
    }

    /// K3: whether a primary that is shut to clients may run without a deadline.
    fn can_disarm_while_closed(&self) -> bool {
        let may_hold = self.agent_state.allows_failsafe_mode()
            && !self.lease.failsafe.is_limited()
            && !self.is_rpo_enforced();
        self.lease.terms.as_ref().is_some_and(|terms| may_run_locked_out(terms, may_hold))
    }

    /// Such a primary gets its next deadline with the right to serve. The rest of the right by which it
    /// served is no reason to kill it.
    fn should_stay_disarmed(&self) -> bool {
        self.lease.armed_until.is_none() && !self.view.may_serve && self.can_disarm_while_closed()
    }

    /// Clients are shut out.
    pub(super) fn disarm_if_allowed(&mut self) {
        if self.can_disarm_while_closed() {
            self.disarm(None);
        }
    }

    fn extend_fencer_deadline(&mut self, until: ClockReading) {
        let is_primary =
            self.local.running && self.local.data == DataDirState::Present(StartupRole::Primary);
        // A promotion on a slow disk outlasts the deadline that its step has set. It goes on under the lease.
        let promotes = self.work.may_be_promoted
            && (self.facts.fencer.deadline.is_some() || leaves_out(Mutant::PromotionArmsFirst))
            && !leaves_out(Mutant::PromotionExtended);
        let until = if is_primary {
            Some(until)
        } else {
            self.lease.write_permission.lease.filter(|_| promotes)
        };
        if let Some(until) = until
            && self.lease.armed_until.is_none_or(|at| at.is_before(until))
        {
            let arm = self.next_fencer_deadline(until);
            self.emit(AgentEffect::Arm(arm));
        }
    }

    pub(super) fn next_fencer_deadline(&mut self, until: ClockReading) -> FencerDeadline {
        (self.lease.armed_until, self.lease.pause_exempt_until) = (Some(until), None);
        self.lease.deadline_number.0 += 1;
        let epoch = self.agent_state.directive.as_ref().map_or(Epoch::NONE, |it| it.epoch);
        FencerDeadline { epoch, number: self.lease.deadline_number, until }
    }

    /// E4: after an end, only a renewal from after that end may start the server again. A renewal from before
    /// a fence must not start it when that fence is aborted.
    pub(super) fn drop_write_permission(&mut self) {
        self.lease.write_permission = WritePermission::default();
        self.lease.last_renewal_before_exit =
            self.session().and_then(|it| it.deadline).map(|(number, _)| number);
    }

    /// K2: a refused renewal of the holder sets the latch.
    pub(super) fn latch_on_refused_renewal(&mut self) {
        let void = self.session().filter(|_| self.grant.0 > 0).and_then(|it| it.void_reason);
        if matches!(void, Some(VoidReason::SessionGone | VoidReason::NonceStale)) {
            self.set_failsafe_latch("the coordinators refused a lease renewal");
        }
    }

    /// In lease mode a primary whose disk stalls lets its lease grow old, so that another instance can write
    /// soon after the leader gives the disk up. The session of a standby idles.
    pub(super) fn update_renewal_rate(&mut self) {
        let Some(session) = self.session() else { return };
        let leased = self
            .policy()
            .filter(|it| it.mode == ReplicationMode::Lease && self.is_assigned_primary());
        let stalled = self.local.conditions.since(ConditionKind::DiskStalled);
        let dead =
            stalled.zip(leased).map(|(since, it)| since.plus(it.detection.disk_dead_after()));
        let own = match self.order().is_some_and(idle_polling::allows_idle_session)
            && !self.view.is_expected_primary
        {
            true => RenewalRate::Idle,
            false => renewal_schedule_for_stall(
                dead,
                self.lease.write_permission.lease,
                session.expiry_if_renewed,
                self.now(),
            ),
        };
        self.lease.is_renewal_suspended = matches!(own, RenewalRate::Rest(_));
        // Q8: where certificates can replace the lease for good, more renewals would only load late nodes.
        let instruction =
            self.instruction().filter(|it| it.compares_clocks_rarely || !self.is_renewal_late());
        let own = instruction.map_or(own, |instruction| {
            self.poll_mode().instructed_renewal_schedule(own, instruction)
        });
        let is_cut = self.now().is_before(self.drill.link_cut_until);
        let own = if self.is_stopping() && !self.lease.is_renewal_suspended {
            RenewalRate::Soon
        } else {
            own
        };
        let renewal_rate = if is_cut { RenewalRate::Rest(self.drill.link_cut_until) } else { own };
        if std::mem::replace(&mut self.lease.renewal_rate, renewal_rate) != renewal_rate {
            self.emit(AgentEffect::SetRenewalSchedule(renewal_rate));
        }
    }

    pub(super) fn update_renewal_report(&mut self) {
        // C4: the answer to a renewal can bring the grant before the instruction does, and the next renewal
        // names it. Without a report, that renewal would erase the former primary's watermarks.
        let may_be_granted = self.agent_state.promise.is_some();
        let report = (self.grant.0 > 0 || may_be_granted).then(|| self.build_holder_report());
        if self.lease.renewal_report != report {
            self.lease.renewal_report.clone_from(&report);
            self.emit(AgentEffect::Carry(report.map(Box::new)));
        }
    }

    fn build_holder_report(&mut self) -> HolderReport {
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
        HolderReport {
            armed: if is_armed { FencerGuarantee::Armed } else { FencerGuarantee::Weak },
            boot: fencer.boot,
            // Each renewal fills this in.
            sent: HolderInstant::default(),
            watermark: self.local.watermark(),
            pause: self.pause_progress().pause_to_report(),
            policy: self
                .instruction()
                .map_or(Revision(0), |instruction| instruction.policy_revision),
            set: self.local.sync_set_in_effect,
            hold_limit_ms: limit.as_ms(),
            promises: promises.into_boxed_option(),
        }
    }

    /// K1: a primary makes own commits under the set in force. They go on during a block, and so do the
    /// probes that run with them.
    pub(super) fn update_test_commits(&mut self) {
        let set =
            self.local.sync_set_in_effect.or(self.local.are_commits_blocked.then_some(Revision(0)));
        let set = set.filter(|_| {
            self.local.run_state() == ServerRunState::Primary && self.is_assigned_primary()
        });
        if std::mem::replace(&mut self.lease.test_commit_set, set) != set {
            self.emit(AgentEffect::Certify(set));
        }
    }
}
