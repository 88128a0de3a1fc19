//! A deliberate stop of the primary's agent, and the grace period that its fencer gets (protocol.md E6).
//!
//! ```text
//! SIGTERM ──> renewals call the fencer weak ──> one is committed ──> the deadline moves by 30 s ──> exit
//! next start ──> renewals call it weak ──> one is committed ──> the deadline follows the lease again
//! ```
//! The log takes no expiry of a weak fencer's lease as a proof. So the long deadline stays safe, even if the
//! policy changes while the agent is down. Where an expiry may count, there is no grace period, because the
//! failover of a dead host would then need an approval.

use super::{AgentEffect, AgentMachine, AgentNotice};
use crate::agent::{AgentStep, HaltLevel};
use crate::id::{RenewalNumber, Revision};
use crate::limits::AGENT_GRACE_MS;
use crate::mutant::{Mutant, leaves_out};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// An agent that stops waits at most this long for one more renewal, which gives its next start nearly a
/// whole lease to take over.
const LAST_RENEWAL_TIMEOUT: Micros = Micros::from_ms(500);
/// It waits longer for the renewal that allows a grace period.
const GRACE_RENEWAL_TIMEOUT: Micros = Micros::from_ms(1_000);
/// A change of the sync set blocks all commits until it is complete (D7), and no other process would complete
/// it. So the agent waits this long for one that is under way.
const SYNC_SET_CHANGE_TIMEOUT: Micros = Micros::from_ms(5_000);

#[derive(Debug, Default)]
pub(super) struct ShutdownGrace {
    /// When the agent was told to stop, or when it could first request a grace period after that.
    stop_requested_at: Option<ClockReading>,
    /// Renewals call the fencer weak since then.
    is_requested: bool,
    is_given: bool,
    /// This run of the agent has served under a lease.
    has_served_under_lease: bool,
    /// The sync set that a step has begun to put in force, until that is complete.
    pending_sync_set: Option<Revision>,
    /// The number of the deadline that replaces the grace period of an earlier start.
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

    /// Whether the agent is stopping, and has asked for a grace period.
    pub(super) fn requests_grace(&self) -> bool {
        self.grace.is_requested
    }

    /// Whether an agent that was told to stop has nothing more to wait for. Its server keeps running.
    pub fn may_exit(&self) -> bool {
        let Some(stopped_at) = self.grace.stop_requested_at else { return false };
        let within =
            if self.grace.is_requested { GRACE_RENEWAL_TIMEOUT } else { LAST_RENEWAL_TIMEOUT };
        let is_done = match self.grace.is_requested {
            true => self.grace.is_given,
            false => self.renewed_since_stop().is_some(),
        };
        let waited = self.now().since(stopped_at);
        (is_done || !self.holds_lease() || waited >= within)
            && (!self.may_soon_allow_grace() || waited >= GRACE_RENEWAL_TIMEOUT)
            && (!self.is_changing_sync_set() || waited >= SYNC_SET_CHANGE_TIMEOUT)
    }

    /// Whether a new agent may soon be able to request a grace period: it still needs its lease, or has yet
    /// to open the primary that it has taken over.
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

    /// Remembers a change of the sync set, because commits stay blocked if its step fails.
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

    /// When the newest acknowledged renewal was sent, if that was after the order to stop.
    fn renewed_since_stop(&self) -> Option<ClockReading> {
        let (stopped_at, sent) = self.grace.stop_requested_at.zip(self.session()?.renewed_at)?;
        stopped_at.is_before(sent).then_some(sent)
    }

    /// Whether standbys alone fence this primary, so that no proof needs its deadline.
    fn allows_grace(&self) -> bool {
        let Some(instruction) = self.instruction() else { return false };
        let needs_deadline = instruction.spec.expiry_may_prove_fencing(self.me())
            || instruction.site.is_some()
            || !self.agent_state.allows_failsafe_mode()
            || self.lease.failsafe.is_limited()
            || self.is_rpo_enforced()
            || !self.local.describe_sync_tampering(&self.view, self.now()).is_empty();
        self.holds_lease()
            && self.local.is_serving_primary()
            && self.view.cutover_halt == HaltLevel::No
            && self.lease.terms.as_ref().is_some_and(|terms| terms.disarms_for.is_none())
            && (!needs_deadline || leaves_out(Mutant::GraceNeedsQuorum))
    }

    /// Whether the fencer may have a later deadline than a lease or a certificate gives.
    pub(super) fn may_outlast_lease(&self) -> bool {
        let is_shortening =
            self.grace.shortened_deadline.is_some_and(|it| self.facts.fencer.deadline_number < it);
        self.grace.is_requested
            || (self.has_long_deadline() || is_shortening)
                && !leaves_out(Mutant::WeakUntilShortened)
    }

    fn has_long_deadline(&self) -> bool {
        let terms = self.lease.terms.as_ref();
        let ttls = self.session().map(|it| it.ttl_ms).into_iter().chain(terms.map(|it| it.ttl_ms));
        let latest = ttls.max().map(|ttl_ms| self.now().plus(Micros::from_ms(ttl_ms)));
        terms.is_none_or(|it| it.mode == ReplicationMode::Quorum)
            && latest.zip(self.facts.fencer.deadline).is_some_and(|(most, it)| most.is_before(it))
    }

    /// Starts the grace period, or ends the one that an earlier start has left. `until` is the end of the
    /// right.
    pub(super) fn update_grace_period(&mut self, until: ClockReading) {
        self.grace.has_served_under_lease |= self.holds_lease() && self.local.is_serving_primary();
        if self.is_stopping() && !self.grace.is_requested && self.allows_grace() {
            // The agent was stopped before it was ready. Only a renewal that is sent from now on counts.
            self.grace.stop_requested_at = None;
            self.on_stop_requested();
        }
        let is_recorded = self.session().is_some_and(|it| it.is_weak_committed);
        if !self.grace.is_requested {
            if is_recorded && self.grace.shortened_deadline.is_none() && self.has_long_deadline() {
                // A deadline only rises (F2), unless it is removed first.
                self.disarm(None);
                let arm = self.next_fencer_deadline(until);
                self.grace.shortened_deadline = Some(arm.number);
                self.emit(AgentEffect::Arm(arm));
            }
            return;
        }
        let sent = match leaves_out(Mutant::GraceAfterCommit) {
            true => self.grace.stop_requested_at,
            false => self.renewed_since_stop().filter(|_| is_recorded),
        };
        let is_due = !self.grace.is_given && !self.is_changing_sync_set() && self.allows_grace();
        if let Some(sent) = sent.filter(|_| is_due) {
            self.grace.is_given = true;
            let arm = self.next_fencer_deadline(sent.plus(self.usable_lease_time(AGENT_GRACE_MS)));
            self.emit(AgentEffect::Arm(arm));
            self.log(AgentNotice::Grace);
        }
    }
}
