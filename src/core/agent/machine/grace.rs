//! A deliberate stop of the primary's agent, and the grace period that its fencer gets (protocol.md E6).
//!
//! ```text
//! SIGTERM ──> renewals call the fencer weak ──> one is committed ──> the deadline moves by 30 s ──> exit
//! next start ──> renewals call it weak ──> one is committed ──> the deadline follows the lease again
//! ```
//! The log takes no expiry of a weak fencer's lease as a proof. So the long deadline stays safe, even if the
//! policy changes while the agent is down. Where an expiry may count, there is no grace period, because the
//! failover of a dead host would then need an approval.

use super::{Effect, Machine, Notice};
use crate::agent::{Halt, Step};
use crate::id::{RenewalNumber, Revision};
use crate::limits::AGENT_GRACE_MS;
use crate::mutant::{Mutant, leaves_out};
use crate::spec::Mode;
use crate::time::{Micros, Reading};

/// An agent that stops waits at most this long for one more renewal, which gives its next start nearly a
/// whole lease to take over.
const LAST_RENEWAL_WITHIN: Micros = Micros::from_ms(500);
/// It waits longer for the renewal that allows a grace period.
const GRACE_WITHIN: Micros = Micros::from_ms(1_000);
/// A change of the sync set blocks all commits until it is complete (D7), and no other process would complete
/// it. So the agent waits this long for one that is under way.
const NAMES_WITHIN: Micros = Micros::from_ms(5_000);

#[derive(Debug, Default)]
pub(super) struct Grace {
    /// When the agent was told to stop, or when it could first request a grace period after that.
    stopped_at: Option<Reading>,
    /// Renewals call the fencer weak since then.
    is_requested: bool,
    is_given: bool,
    /// This run of the agent has served under a lease.
    was_ready: bool,
    /// The sync set that a step has begun to put in force, until that is complete.
    changing_to: Option<Revision>,
    /// The number of the deadline that replaces the grace period of an earlier start.
    shortened: Option<RenewalNumber>,
}

impl Machine {
    pub(super) fn agent_stops(&mut self) {
        if self.grace.stopped_at.is_none() {
            self.grace.stopped_at = Some(self.now());
            self.grace.is_requested = self.allows_grace();
            self.outbox.hurry();
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.grace.stopped_at.is_some()
    }

    /// Whether the agent is stopping, and has asked for a grace period.
    pub(super) fn requests_grace(&self) -> bool {
        self.grace.is_requested
    }

    /// Whether an agent that was told to stop has nothing more to wait for. Its server keeps running.
    pub fn may_exit(&self) -> bool {
        let Some(stopped_at) = self.grace.stopped_at else { return false };
        let within = if self.grace.is_requested { GRACE_WITHIN } else { LAST_RENEWAL_WITHIN };
        let is_done = match self.grace.is_requested {
            true => self.grace.is_given,
            false => self.renewed_since_stop().is_some(),
        };
        let waited = self.now().since(stopped_at);
        (is_done || !self.holds_lease() || waited >= within)
            && (!self.is_starting() || waited >= GRACE_WITHIN)
            && (!self.is_changing_names() || waited >= NAMES_WITHIN)
    }

    /// Whether a new agent may soon be able to request a grace period: it still needs its lease, or has yet
    /// to open the primary that it has taken over.
    fn is_starting(&self) -> bool {
        let has_deadline = self.facts.fencer.deadline.is_some();
        let is_quorum = self.lease.terms.as_ref().is_some_and(|terms| terms.mode == Mode::Quorum);
        !self.grace.was_ready && self.leads() && self.local.running && is_quorum && has_deadline
    }

    /// Remembers a change of the sync set, because commits stay blocked if its step fails.
    pub(super) fn note_change_of_names(&mut self) {
        if let Some((_, Step::SetNames(set))) = self.step() {
            self.grace.changing_to = Some(set.revision);
        } else if self.local.names == self.grace.changing_to {
            self.grace.changing_to = None;
        }
    }

    fn is_changing_names(&self) -> bool {
        let is_unfinished = |set| self.local.names != Some(set) || self.step().is_some();
        self.leads() && self.local.running && self.grace.changing_to.is_some_and(is_unfinished)
    }

    /// When the newest acknowledged renewal was sent, if that was after the order to stop.
    fn renewed_since_stop(&self) -> Option<Reading> {
        let (stopped_at, sent) = self.grace.stopped_at.zip(self.session()?.renewed_at)?;
        stopped_at.is_before(sent).then_some(sent)
    }

    /// Whether standbys alone fence this primary, so that no proof needs its deadline.
    fn allows_grace(&self) -> bool {
        let Some(told) = self.instruction() else { return false };
        let needs_deadline = told.spec.lapse_may_count(self.me())
            || told.site.is_some()
            || !self.book.may_hold()
            || self.lease.hold.is_limited()
            || self.is_rpo_enforced()
            || !self.local.tampered(&self.view, self.now()).is_empty();
        self.holds_lease()
            && self.local.serves()
            && self.view.halt == Halt::No
            && self.lease.terms.as_ref().is_some_and(|terms| terms.disarms_for.is_none())
            && (!needs_deadline || leaves_out(Mutant::GraceNeedsQuorum))
    }

    /// Whether the fencer may have a later deadline than a lease or a certificate gives.
    pub(super) fn may_outlast_lease(&self) -> bool {
        let is_shortening = self.grace.shortened.is_some_and(|it| self.facts.fencer.number < it);
        self.grace.is_requested
            || (self.has_long_deadline() || is_shortening)
                && !leaves_out(Mutant::WeakUntilShortened)
    }

    fn has_long_deadline(&self) -> bool {
        let terms = self.lease.terms.as_ref();
        let ttls = self.session().map(|it| it.ttl_ms).into_iter().chain(terms.map(|it| it.ttl_ms));
        let latest = ttls.max().map(|ttl_ms| self.now().plus(Micros::from_ms(ttl_ms)));
        terms.is_none_or(|it| it.mode == Mode::Quorum)
            && latest.zip(self.facts.fencer.deadline).is_some_and(|(most, it)| most.is_before(it))
    }

    /// Starts the grace period, or ends the one that an earlier start has left. `until` is the end of the
    /// right.
    pub(super) fn judge_grace(&mut self, until: Reading) {
        self.grace.was_ready |= self.holds_lease() && self.local.serves();
        if self.is_stopping() && !self.grace.is_requested && self.allows_grace() {
            // The agent was stopped before it was ready. Only a renewal that is sent from now on counts.
            self.grace.stopped_at = None;
            self.agent_stops();
        }
        let is_recorded = self.session().is_some_and(|it| it.is_weak_committed);
        if !self.grace.is_requested {
            if is_recorded && self.grace.shortened.is_none() && self.has_long_deadline() {
                // A deadline only rises (F2), unless it is removed first.
                self.disarm(None);
                let arm = self.next_arm(until);
                self.grace.shortened = Some(arm.number);
                self.emit(Effect::Arm(arm));
            }
            return;
        }
        let sent = match leaves_out(Mutant::GraceAfterCommit) {
            true => self.grace.stopped_at,
            false => self.renewed_since_stop().filter(|_| is_recorded),
        };
        let is_due = !self.grace.is_given && !self.is_changing_names() && self.allows_grace();
        if let Some(sent) = sent.filter(|_| is_due) {
            self.grace.is_given = true;
            let arm = self.next_arm(sent.plus(self.lasts(AGENT_GRACE_MS)));
            self.emit(Effect::Arm(arm));
            self.log(Notice::Grace);
        }
    }
}
