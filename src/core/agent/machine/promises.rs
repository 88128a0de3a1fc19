//! The promises that rest on standbys: a hold in lease mode (protocol.md K7), and a hard RPO (H7).
//!
//! ```text
//! the agent keeps a promise ──> renewals name it ──> they name another one ──> none that named the first
//!                                                                              can be the last in the log
//! ```
//! The order is the rule, as for the hold limit: a promise binds from before it is named until it is settled.
//!
//! Under a hard RPO the fencer's deadline enforces the bound, and the block only saves the primary from it.

use std::collections::BTreeSet;

use super::{AgentEffect, AgentMachine, AgentNotice, SessionFacts};
use crate::agent::flushes::StandbyFlushTracker;
use crate::agent::idle_polling::RENEWAL_LATE_AFTER;
use crate::agent::terms::HardRpo;
use crate::agent::{AgentStep, RpoLag, ServerSnapshot};
use crate::id::{Epoch, InstanceName};
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, leaves_out};
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FailsafePromise, RpoPromise, SyncSet, WitnessPromises};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// The block begins so long before the RPO is used up: a calm turn, the step, and the time to shut clients
/// out if the step fails.
const COMMIT_BLOCK_LEAD: Micros = Micros::from_ms(1_900);
/// A block ends only with this much more room, so that it does not come and go with each look.
const UNBLOCK_MARGIN: Micros = Micros::from_ms(500);
/// A standby that is further behind is no witness: its lag would end the hold, or block commits.
const MAX_WITNESS_LAG: Micros = Micros::from_ms(1_000);
/// Between two certificates of a primary without witnesses. Each one is a call to the fencer.
const SELF_CONFIRM_INTERVAL: Micros = Micros::from_ms(200);

#[derive(Debug, Default)]
pub(super) struct PromiseTracker {
    /// What the next renewal says.
    pub reported: WitnessPromises,
    /// What any renewal says that can be the last one in the log.
    pub binding: WitnessPromises,
    /// The epoch of the marks.
    epoch: Epoch,
    /// Marks of looks: the WAL up to a mark has each commit that was acknowledged until its instant.
    poll_flushes: StandbyFlushTracker,
    /// Marks of nudges: the WAL up to a mark also has a commit that began at its instant.
    test_commit_flushes: StandbyFlushTracker,
    /// A nudge that waits for its mark: when it began, and when it had returned.
    pending_test_commit: Option<(ClockReading, ClockReading)>,
    /// No commit of a client has returned since.
    last_possible_commit_at: ClockReading,
    /// How long a lease lasts. A certificate lasts as long.
    lease_duration: Micros,
    /// The shell makes nudges.
    is_making_test_commits: bool,
    /// The log has a line about the witnesses that lag now.
    has_warned: bool,
}

impl PromiseTracker {
    pub fn new(now: ClockReading) -> Self {
        Self { last_possible_commit_at: now, ..Self::default() }
    }

    /// An earlier start of the agent was bound by these promises, under a lease that lasted so long (K10).
    pub fn restore(&mut self, promises: WitnessPromises, lasts: Micros) {
        (self.reported, self.binding, self.lease_duration) = (promises.clone(), promises, lasts);
    }
}

impl AgentMachine {
    /// Whether this instance is the primary of the epoch that its directive names.
    fn is_primary(&self) -> bool {
        self.is_assigned_primary()
            && self.agent_state.directive_number().epoch == self.agent_state.led
            && self.local.run_state() == ServerRunState::Primary
    }

    /// Whether this start has a record of the primary that runs, and no answer from that server yet.
    fn is_taking_over(&self) -> bool {
        self.is_assigned_primary()
            && self.local.run_state() == ServerRunState::Starting
            && self.hold_record().is_some()
    }

    fn may_acknowledge(&self) -> bool {
        self.is_assigned_primary()
            && self.local.has_accepted_clients
            && !self.local.are_commits_blocked
    }

    pub(super) fn track_possible_commits(&mut self) {
        // A commit that passes the block voids the promise, until a witness has it.
        if self.may_acknowledge()
            || self.is_assigned_primary() && self.local.can_commits_skip_standbys()
        {
            self.promised.last_possible_commit_at = self.facts.now;
        }
    }

    pub(super) fn on_async_test_commit(&mut self, sent: ClockReading) {
        self.promised.pending_test_commit = Some((sent, self.now()));
        self.emit(AgentEffect::PollServer);
    }

    pub(super) fn note_flushes(&mut self, asked: ClockReading, seen: &ServerSnapshot) {
        let (promised, epoch) = (&mut self.promised, self.agent_state.led);
        if std::mem::replace(&mut promised.epoch, epoch) != epoch {
            (promised.poll_flushes, promised.test_commit_flushes) = Default::default();
        }
        if seen.in_recovery || seen.position.epoch != epoch {
            return;
        }
        promised.poll_flushes.add_mark(asked, seen.position.end);
        if let Some((sent, _)) =
            promised.pending_test_commit.take_if(|(_, over)| !asked.is_before(*over))
        {
            promised.test_commit_flushes.add_mark(sent, seen.position.end);
        }
        promised.poll_flushes.record_flush_positions(&seen.senders);
        promised.test_commit_flushes.record_flush_positions(&seen.senders);
    }

    /// Drops the promises that bind no more, and takes the certificates that flushes give. `held` is the
    /// session, if it holds the lease.
    pub(super) fn keep_promises(&mut self, held: Option<SessionFacts>) {
        let now = self.now();
        if let Some(session) = held {
            self.promised.lease_duration = session.expiry_if_renewed.since(now);
        }
        if held.is_some_and(|it| it.are_promises_settled) || leaves_out(Mutant::WitnessesBind) {
            self.promised.binding.clone_from(&self.promised.reported);
        }
        if !self.needs_quorum_confirmation() || self.agent_state.latched {
            return;
        }
        let PromiseTracker { binding, test_commit_flushes, lease_duration, .. } = &self.promised;
        // K1: a flush by the set says as much as the return of a commit.
        if let Some(set) = self.sync_set_while_blocked()
            && let Some(sent) =
                test_commit_flushes.confirmed_by_quorum(&set.members, set.k as usize)
        {
            let set = set.revision;
            self.lease.write_permission.record_quorum_confirmation(sent, set, false);
        }
        let Some(FailsafePromise { witnesses, .. }) = &binding.hold else { return };
        let right = &mut self.lease.write_permission;
        let from = match witnesses.len() {
            0 => Some(now).filter(|_| {
                right.witnessed_until.is_none_or(|end| {
                    end.plus(SELF_CONFIRM_INTERVAL).is_before(now.plus(*lease_duration))
                })
            }),
            _ if leaves_out(Mutant::EachWitness) => {
                test_commit_flushes.confirmed_by_quorum(witnesses, 1)
            }
            all => test_commit_flushes.confirmed_by_quorum(witnesses, all),
        };
        let ends = right.witnessed_until.into_iter().chain(from.map(|at| at.plus(*lease_duration)));
        right.witnessed_until = ends.reduce(ClockReading::later);
        self.warn_of_lagging_witnesses();
    }

    fn warn_of_lagging_witnesses(&mut self) {
        let (PromiseTracker { binding, test_commit_flushes, lease_duration, .. }, now) =
            (&self.promised, self.now());
        let is_short = |end: Option<ClockReading>| {
            end.is_none_or(|end| end.since(now).0 < lease_duration.0 / 3)
        };
        let all = binding
            .hold
            .iter()
            .flat_map(|it| &it.witnesses)
            .filter(|_| is_short(self.lease.write_permission.lease));
        let late = all.filter(|name| {
            is_short(test_commit_flushes.confirmed_by(name).map(|at| at.plus(*lease_duration)))
        });
        let late = Vec::from_iter(late.map(InstanceName::as_str)).join(", ");
        if !std::mem::replace(&mut self.promised.has_warned, !late.is_empty()) && !late.is_empty() {
            self.log(AgentNotice::WitnessesLate(late));
        }
    }

    /// Whether the lease may end before the next renewal is acknowledged.
    pub(super) fn needs_quorum_confirmation(&self) -> bool {
        let late = RENEWAL_LATE_AFTER.min(Micros(self.promised.lease_duration.0 / 3));
        let left =
            self.lease.write_permission.lease.map_or(Micros(0), |until| until.since(self.now()));
        self.is_primary() && left.saturating_add(late) <= self.promised.lease_duration
    }

    /// The sync set of a primary whose commits wait for the other region.
    pub(super) fn sync_set_while_blocked(&self) -> Option<&SyncSet> {
        match self.order() {
            Some(DesiredRole::Lead { set })
                if self.local.are_commits_blocked && !set.is_degraded() =>
            {
                Some(set)
            }
            _ => None,
        }
    }

    pub(super) fn update_async_test_commits(&mut self) {
        let hold = self.promised.binding.hold.as_ref();
        let is_useful = hold.is_some_and(|it| !it.witnesses.is_empty())
            || self.sync_set_while_blocked().is_some();
        let is_needed = is_useful && self.needs_quorum_confirmation();
        if std::mem::replace(&mut self.promised.is_making_test_commits, is_needed) != is_needed {
            self.emit(AgentEffect::Nudge(is_needed));
        }
    }

    /// The promises that the agent can make now.
    pub(super) fn promises_to_report(&self) -> WitnessPromises {
        WitnessPromises {
            hold: self.failsafe_promise_to_report(),
            rpo: self.rpo_promise_to_report(),
        }
    }

    /// The next renewal makes these promises. They bind from now on.
    pub(super) fn record_reported_promises(&mut self, named: &WitnessPromises) {
        self.promised.binding = self.promised.binding.stricter_with(named);
        self.promised.reported.clone_from(named);
    }

    fn failsafe_promise_to_report(&self) -> Option<FailsafePromise> {
        self.lease
            .terms
            .as_ref()
            .filter(|terms| terms.holds && terms.mode == ReplicationMode::Lease)?;
        if self.local.crashed || !self.is_primary() && !self.is_taking_over() {
            return None;
        }
        // Other witnesses would only add to those that bind, as long as no renewal reaches the log.
        let instruction =
            self.instruction().filter(|_| self.is_primary() && !self.needs_quorum_confirmation());
        let Some(instruction) = instruction else { return self.promised.reported.hold.clone() };
        let (heirs, run) = (|| instruction.spec.successors(self.me()), self.facts.fencer.run);
        let witnesses = self.caught_up_standbys(heirs(), self.local.poll_started_at);
        (!witnesses.is_empty() || heirs().next().is_none())
            .then_some(FailsafePromise { witnesses, run })
    }

    /// The standbys that had the commits of a moment before `at`.
    fn caught_up_standbys<'n>(
        &self,
        names: impl Iterator<Item = &'n InstanceName>,
        at: ClockReading,
    ) -> BTreeSet<InstanceName> {
        let confirmed = |name| {
            self.promised.poll_flushes.confirmed_by(name).filter(|_| self.has_current_flush_data())
        };
        names
            .filter(|name| confirmed(name).is_some_and(|it| at.since(it) <= MAX_WITNESS_LAG))
            .cloned()
            .collect()
    }

    fn has_current_flush_data(&self) -> bool {
        self.is_assigned_primary()
            && self.promised.epoch == self.agent_state.directive_number().epoch
    }

    /// What the notebook is to say about the host of a hold without witnesses. `None`: it stays as it is.
    pub(super) fn failsafe_host_to_record(&self) -> Option<Option<(Epoch, u64)>> {
        let instruction = self.instruction().filter(|_| self.is_primary())?;
        let is_alone = instruction.spec.policy.uses_witness_failsafe()
            && instruction.spec.successors(self.me()).next().is_none();
        let host = self.setup.host_id.filter(|_| is_alone && self.facts.fencer.is_armed);
        Some(host.map(|host| (self.agent_state.led, host)))
    }

    fn rpo_promise_to_report(&self) -> Option<RpoPromise> {
        let instruction = self.instruction().filter(|instruction| instruction.paused.is_none())?;
        let ms = instruction.spec.policy.placement.hard_rpo_ms()?;
        if !self.facts.fencer.guarantees_kill()
            || !self.local.describe_sync_tampering(&self.view, self.now()).is_empty()
        {
            return None;
        }
        let exposed = match self.may_acknowledge() {
            true => self.fencer_deadline()?,
            false => self.promised.last_possible_commit_at,
        };
        let (copies, remote) =
            (&self.promised.poll_flushes, || instruction.spec.remote_successors(self.me()));
        let mut witnesses =
            self.caught_up_standbys(remote(), copies.confirmed_by_quorum(remote(), 1)?);
        // A kill takes its budget after the deadline. A block is in force at once.
        let budget = if self.may_acknowledge() { Micros(0) } else { self.fence_budget() };
        witnesses.retain(|name| {
            !self.rpo_deadline(copies.confirmed_by(name), ms).plus(budget).is_before(exposed)
                || leaves_out(Mutant::RpoNamedWhenKept)
        });
        (!witnesses.is_empty()).then_some(RpoPromise { ms, witnesses })
    }

    fn fence_budget(&self) -> Micros {
        Micros::from_ms(self.setup.fence_budget_ms)
    }

    fn fencer_deadline(&self) -> Option<ClockReading> {
        self.lease.failsafe.deadline(self.facts.fencer.numbered_deadline())
    }

    /// The latest deadline at which a standby with the commits until `confirmed` lacks at most `ms`.
    fn rpo_deadline(&self, confirmed: Option<ClockReading>, ms: u64) -> ClockReading {
        let allowance =
            ClockMargins::PRODUCTION.shortened_ttl(ms).saturating_sub(self.fence_budget());
        confirmed
            .filter(|_| self.has_current_flush_data())
            .map_or(ClockReading::default(), |at| at.plus(allowance))
    }

    /// The cap by the promises that bind.
    fn promised_rpo_deadline(&self) -> Option<ClockReading> {
        let RpoPromise { ms, witnesses } = self
            .promised
            .binding
            .rpo
            .as_ref()
            .filter(|_| !leaves_out(Mutant::RpoOutlastsPolicy))?;
        Some(self.rpo_deadline(
            self.promised.poll_flushes.confirmed_by_quorum(witnesses, witnesses.len()),
            *ms,
        ))
    }

    /// The cap by the policy, which the best standby of another region meets.
    fn policy_rpo_deadline(&self) -> Option<ClockReading> {
        let HardRpo { ms, standbys } = self.lease.terms.as_ref()?.hard_rpo.as_ref()?;
        Some(self.rpo_deadline(self.promised.poll_flushes.confirmed_by_quorum(standbys, 1), *ms))
    }

    /// The cap of the fencer's deadline. In a pause the agent only blocks, and kills no server for the RPO.
    fn enforced_rpo_deadline(&self) -> Option<ClockReading> {
        let is_paused = self.lease.terms.as_ref().is_some_and(|terms| terms.is_paused);
        let declared = self.policy_rpo_deadline().filter(|_| !is_paused);
        self.promised_rpo_deadline().into_iter().chain(declared).reduce(ClockReading::earlier)
    }

    /// Whether the fencer must keep a deadline.
    pub(super) fn is_rpo_enforced(&self) -> bool {
        self.enforced_rpo_deadline().is_some()
    }

    /// H7: while commits return, the deadline rises only to the cap. A later one that the fencer has from
    /// before the policy stands, and no renewal names the RPO meanwhile.
    pub(super) fn limit_to_rpo(&self, until: Option<ClockReading>) -> Option<ClockReading> {
        // The first commit of an epoch must return before a block can begin.
        let is_exposed = self.may_acknowledge()
            && self.local.written_epoch >= self.agent_state.led
            && !leaves_out(Mutant::DeadlineWithinRpo);
        let Some(cap) = self.enforced_rpo_deadline().filter(|_| is_exposed) else { return until };
        match self.facts.fencer.deadline {
            Some(stands) => Some(until?.earlier(cap.later(stands))),
            // After a pause. This deadline leaves the time for the block.
            None => until,
        }
    }

    /// Says whether commits may return, and aborts a step that would delay the block.
    pub(super) fn update_rpo_lag(&mut self) {
        let (now, caps) = (
            self.now(),
            self.promised_rpo_deadline().into_iter().chain(self.policy_rpo_deadline()),
        );
        let is_armed_within =
            |cap: ClockReading| self.fencer_deadline().is_some_and(|it| !cap.is_before(it));
        self.view.rpo_lag = match caps
            .reduce(ClockReading::earlier)
            .filter(|_| self.is_assigned_primary())
        {
            None => RpoLag::Within,
            Some(cap) if cap.since(now) <= COMMIT_BLOCK_LEAD => RpoLag::Over,
            Some(cap) if cap.since(now) <= COMMIT_BLOCK_LEAD.saturating_add(UNBLOCK_MARGIN) => {
                RpoLag::Near
            }
            Some(_) if self.enforced_rpo_deadline().is_none_or(is_armed_within) => RpoLag::Within,
            Some(_) => RpoLag::Near,
        };
        let is_exposed = self.may_acknowledge() && self.local.written_epoch >= self.agent_state.led;
        if self.view.rpo_lag == RpoLag::Over
            && is_exposed
            && matches!(self.running_step(), Some((_, AgentStep::SetNames(_))))
        {
            self.interrupt_step();
            self.work.next_step_at = None;
        }
        // A promise still binds for a moment after the policy has dropped it.
        let declared_ms = self.lease.terms.as_ref().and_then(|it| Some(it.hard_rpo.as_ref()?.ms));
        let promised_ms = self.promised.binding.rpo.as_ref().map(|it| it.ms);
        let detail = self.local.are_commits_blocked.then(|| {
            let limit = match declared_ms.into_iter().chain(promised_ms).min() {
                Some(ms) => format!("rpo_ms = {ms}"),
                None => "the former rpo_ms".to_owned(),
            };
            format!(
                "commits are blocked, because no standby in another region has confirmed the \
                 recent commits, and losing this region could otherwise exceed {limit}"
            )
        });
        self.set_condition(ConditionKind::RpoBlocks, detail);
    }
}
