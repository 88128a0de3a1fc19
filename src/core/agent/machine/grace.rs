//! Handles a deliberate stop of the primary's agent. Under the shutdown grace period rule (E6), the
//! agent extends the fencer's deadline before it exits, so that PostgreSQL keeps running until a
//! new agent takes over.
//!
//! Before it does so, the agent reports its fencer as *weak*, which means that the fencer is not
//! guaranteed to kill PostgreSQL when the lease expires:
//!
//! ```text
//! SIGTERM    ──> renewals report weak ──> one is committed ──> deadline moves 30 s ahead ──> exit
//! next agent ──> renewals report weak ──> one is committed ──> deadline follows the lease again
//! ```
//!
//! The coordinators never accept the expiry of such a lease as proof that the primary has stopped.
//! The long deadline therefore stays safe even if the policy changes while the agent is down. A
//! service whose failovers may rely on lease expiry gets no grace period, because failing over from
//! a dead host would then need an approval.

use super::{AgentEffect, AgentMachine, AgentNotice};
use crate::agent::{AgentStep, HaltLevel};
use crate::id::{RenewalNumber, Revision};
use crate::limits::AGENT_SHUTDOWN_GRACE_MS;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// Longest time that a stopping agent waits for one more lease renewal. That renewal gives the next
/// agent process almost a whole TTL in which to take over.
const LAST_RENEWAL_TIMEOUT: Micros = Micros::from_ms(500);
/// Longest time that a stopping agent waits for the lease renewal that allows it to extend the
/// fencer's deadline by the grace period.
const GRACE_RENEWAL_TIMEOUT: Micros = Micros::from_ms(1_000);
/// Longest time that a stopping agent waits for a change of the synchronous standbys to finish.
/// Under the sync set transition rule (D7), all commits are blocked during the change, and no other
/// process would complete it.
const SYNC_SET_CHANGE_TIMEOUT: Micros = Micros::from_ms(5_000);

/// The progress of a deliberate stop of the agent, and of the grace period that extends the
/// fencer's deadline.
#[derive(Debug, Default)]
pub(super) struct ShutdownGrace {
    /// When the agent was told to stop, or `None` if it is not stopping. If a grace period becomes
    /// possible only later, this is reset to that time.
    stop_requested_at: Option<ClockReading>,
    /// True if the agent wants a grace period. Its lease renewals then report that the fencer may
    /// not kill PostgreSQL when the lease expires.
    is_requested: bool,
    /// True once the extended deadline has been sent to the fencer.
    is_given: bool,
    /// True if the primary has accepted clients under a lease at some point during this agent
    /// process.
    has_served_under_lease: bool,
    /// Revision of the set of synchronous standbys that a step has begun to configure. `None` once
    /// the change is complete.
    pending_sync_set: Option<Revision>,
    /// Sequence number of the normal deadline with which this agent replaced the previous agent's
    /// grace period, if it has done so.
    shortened_deadline: Option<RenewalNumber>,
}

impl AgentMachine {
    pub(super) fn on_stop_requested(&mut self) {
        if self.grace.stop_requested_at.is_none() {
            self.grace.stop_requested_at = Some(self.now());
            self.grace.is_requested = self.allows_grace();
            self.outbox.report_now();
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.grace.stop_requested_at.is_some()
    }

    /// Returns true if the agent is stopping, and wants to extend the fencer's deadline by the
    /// grace period.
    pub(super) fn requests_grace(&self) -> bool {
        self.grace.is_requested
    }

    /// Returns true if the agent was told to stop and has nothing more to wait for. The database
    /// server keeps running after the agent exits.
    pub fn may_exit(&self) -> bool {
        let Some(stopped_at) = self.grace.stop_requested_at else { return false };
        let renewal_timeout =
            if self.grace.is_requested { GRACE_RENEWAL_TIMEOUT } else { LAST_RENEWAL_TIMEOUT };
        let is_done = match self.grace.is_requested {
            true => self.grace.is_given,
            false => self.renewed_since_stop().is_some(),
        };
        let waited = self.now().since(stopped_at);
        let awaits_renewal = !is_done && self.holds_lease() && waited < renewal_timeout;
        let awaits_grace = self.may_soon_allow_grace() && waited < GRACE_RENEWAL_TIMEOUT;
        let awaits_sync_set = self.is_changing_sync_set() && waited < SYNC_SET_CHANGE_TIMEOUT;
        !awaits_renewal && !awaits_grace && !awaits_sync_set
    }

    /// Returns true if a newly started agent may soon be able to request a grace period. It has
    /// taken over a running primary, but has yet to obtain the lease or to admit clients.
    fn may_soon_allow_grace(&self) -> bool {
        let has_deadline = self.facts.fencer.deadline.is_some();
        let is_quorum =
            self.lease.terms.as_ref().is_some_and(|terms| terms.mode == ReplicationMode::Quorum);
        !self.grace.has_served_under_lease
            && self.is_assigned_primary()
            && self.local.running
            && is_quorum
            && has_deadline
    }

    /// Tracks an unfinished change of the synchronous standbys. It is remembered beyond its step,
    /// because commits stay blocked if that step fails.
    pub(super) fn track_sync_set_change(&mut self) {
        if let Some((_, AgentStep::SetNames(set))) = self.running_step() {
            self.grace.pending_sync_set = Some(set.revision);
        } else if self.local.loaded_sync_set == self.grace.pending_sync_set {
            self.grace.pending_sync_set = None;
        }
    }

    fn is_changing_sync_set(&self) -> bool {
        let is_unfinished =
            |set| self.local.loaded_sync_set != Some(set) || self.running_step().is_some();
        self.is_assigned_primary()
            && self.local.running
            && self.grace.pending_sync_set.is_some_and(is_unfinished)
    }

    /// Returns when the newest acknowledged lease renewal was sent, provided that it was sent after
    /// the agent was told to stop.
    fn renewed_since_stop(&self) -> Option<ClockReading> {
        let sent_at = self.session()?.renewed_at?;
        let stopped_at = self.grace.stop_requested_at?;
        stopped_at.is_before(sent_at).then_some(sent_at)
    }

    /// Returns true if the fencer's deadline may be extended by the grace period. This requires
    /// that a failover fences this primary only by detaching its standbys, so that no safety proof
    /// depends on the deadline.
    fn allows_grace(&self) -> bool {
        let Some(instruction) = self.instruction() else { return false };
        let needs_deadline = instruction.spec.expiry_may_prove_fencing(self.instance_name())
            || instruction.site.is_some()
            || !self.agent_state.allows_failsafe_mode()
            || self.lease.failsafe.is_limited()
            || self.is_rpo_enforced()
            // Only a running agent can end the sessions that lower `synchronous_commit`.
            || self.lease.terms.as_ref().is_some_and(|terms| terms.is_strict)
            || !self.local.describe_sync_tampering(&self.view, self.now()).is_empty();
        let keeps_fencer_armed =
            self.lease.terms.as_ref().is_some_and(|terms| terms.disarms_for.is_none());
        self.holds_lease()
            && self.local.is_serving_primary()
            && self.view.cutover_halt == HaltLevel::No
            && keeps_fencer_armed
            && (!needs_deadline || is_rule_disabled(Mutant::GraceNeedsQuorum))
    }

    /// Returns true if the fencer's deadline may be later than the lease or a quorum confirmation
    /// allows, because a grace period is requested or still in effect.
    pub(super) fn may_outlast_lease(&self) -> bool {
        let fencer_number = self.facts.fencer.deadline_number;
        let is_shortening =
            self.grace.shortened_deadline.is_some_and(|shortened| fencer_number < shortened);
        let is_in_effect = || self.has_long_deadline() || is_shortening;
        self.grace.is_requested || (is_in_effect() && !is_rule_disabled(Mutant::WeakUntilShortened))
    }

    fn has_long_deadline(&self) -> bool {
        let terms = self.lease.terms.as_ref();
        let session_ttl_ms = self.session().map(|session| session.ttl_ms);
        let terms_ttl_ms = terms.map(|terms| terms.ttl_ms);
        let Some(longest_ttl_ms) = session_ttl_ms.max(terms_ttl_ms) else { return false };
        let latest_expiry = self.now().plus(Micros::from_ms(longest_ttl_ms));
        let may_be_quorum = terms.is_none_or(|terms| terms.mode == ReplicationMode::Quorum);
        may_be_quorum
            && self.facts.fencer.deadline.is_some_and(|deadline| latest_expiry.is_before(deadline))
    }

    /// Extends the fencer's deadline by the grace period when the agent is stopping, or ends a
    /// grace period left by the previous agent process. `until` is when the primary's permission to
    /// accept writes expires.
    pub(super) fn update_grace_period(&mut self, until: ClockReading) {
        self.grace.has_served_under_lease |= self.holds_lease() && self.local.is_serving_primary();
        if self.is_stopping() && !self.grace.is_requested && self.allows_grace() {
            // The agent was told to stop before a grace period was possible. Begin the stop again,
            // because only a renewal that is sent from now on reports the grace period.
            self.grace.stop_requested_at = None;
            self.on_stop_requested();
        }
        let is_weak_committed = self.session().is_some_and(|session| session.is_weak_committed);
        if !self.grace.is_requested {
            if is_weak_committed
                && self.grace.shortened_deadline.is_none()
                && self.has_long_deadline()
            {
                // Under the monotonic deadline rule (F2) the fencer keeps the later of two
                // deadlines, so the long deadline must be removed first.
                self.disarm(None);
                let arm = self.next_fencer_deadline(until);
                self.grace.shortened_deadline = Some(arm.number);
                self.emit(AgentEffect::Arm(arm));
            }
            return;
        }
        let sent_at = match is_rule_disabled(Mutant::GraceAfterCommit) {
            true => self.grace.stop_requested_at,
            false => self.renewed_since_stop().filter(|_| is_weak_committed),
        };
        let is_due = !self.grace.is_given && !self.is_changing_sync_set() && self.allows_grace();
        if is_due && let Some(sent_at) = sent_at {
            self.grace.is_given = true;
            let grace_ends_at = sent_at.plus(self.usable_lease_time(AGENT_SHUTDOWN_GRACE_MS));
            let arm = self.next_fencer_deadline(grace_ends_at);
            self.emit(AgentEffect::Arm(arm));
            self.log(AgentNotice::Grace);
        }
    }
}
