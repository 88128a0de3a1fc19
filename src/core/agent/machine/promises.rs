//! Makes and keeps the two promises of a primary that depend on *witnesses*, which are standbys
//! that the primary lists in its lease renewals:
//!
//! - In lease mode, the primary continues without the coordinators (failsafe mode) only while every
//!   witness keeps flushing its WAL. See the witness confirmation rule (K7).
//! - With a hard RPO, the primary acknowledges commits only while every witness is within the RPO.
//!   See the recovery point deadline rule (H7).
//!
//! ```text
//! the agent starts to keep a promise ──> renewals report it ──> renewals report another promise
//!     ──> no renewal with the first promise can be the last in the Raft log ──> the agent drops it
//! ```
//!
//! Safety depends on this order, as it does for the failsafe time limit. The coordinators base a
//! failover on the last committed renewal. If the agent dropped a witness too early, they could
//! conclude from that witness's detaching that the primary has stopped, while it is still accepting
//! writes.
//!
//! A hard RPO is enforced by the fencer's deadline. The agent blocks commits shortly before that
//! deadline only to save the primary from being killed.

use std::collections::BTreeSet;

use super::{AgentEffect, AgentMachine, AgentNotice, SessionFacts};
use crate::agent::flushes::StandbyFlushTracker;
use crate::agent::idle_polling::RENEWAL_LATE_AFTER;
use crate::agent::terms::HardRpo;
use crate::agent::{AgentStep, RpoLag, ServerSnapshot};
use crate::id::{Epoch, InstanceName};
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FailsafeGuarantee, RpoGuarantee, SyncSet, WitnessGuarantees};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// How long before the hard RPO would be exceeded the agent starts to block commits. This allows
/// for one idle iteration of the main loop, for the blocking step, and for locking out clients if
/// that step fails.
const COMMIT_BLOCK_LEAD: Micros = Micros::from_ms(1_900);
/// Extra margin below the hard RPO that is required before commits are unblocked, so that blocking
/// does not flap from one poll to the next.
const UNBLOCK_MARGIN: Micros = Micros::from_ms(500);
/// Maximum replication lag of a standby that is chosen as a witness. A slower witness would end
/// failsafe mode or cause commits to be blocked.
const MAX_WITNESS_LAG: Micros = Micros::from_ms(1_000);
/// Minimum interval at which a primary in failsafe mode without witnesses extends its own
/// permission to accept writes. Each extension costs a call to the fencer.
const SELF_CONFIRM_INTERVAL: Micros = Micros::from_ms(200);

/// The primary's promises about failsafe mode and the hard RPO, and the standbys' flush progress
/// that is needed to keep them.
#[derive(Debug, Default)]
pub(super) struct PromiseTracker {
    /// The promises that the next lease renewal will report.
    pub reported: WitnessGuarantees,
    /// The promises that the agent must keep: those of every renewal that could be the last one in
    /// the Raft log.
    pub binding: WitnessGuarantees,
    /// The epoch in which the standbys' flush progress was recorded. That progress is discarded
    /// when the epoch changes.
    epoch: Epoch,
    /// Tracks the end of the WAL at each poll. A standby that has flushed up to such an LSN has
    /// every commit that was acknowledged before that poll.
    poll_flushes: StandbyFlushTracker,
    /// Tracks the end of the WAL after each of the agent's asynchronous test commits. A standby
    /// that has flushed up to such an LSN was still replicating after that commit began.
    test_commit_flushes: StandbyFlushTracker,
    /// The start and end time of an asynchronous test commit whose LSN the next poll has yet to
    /// determine.
    pending_test_commit: Option<(ClockReading, ClockReading)>,
    /// The latest time at which a client's commit may have been acknowledged.
    last_possible_commit_at: ClockReading,
    /// How long a lease is valid for the primary. A confirmation by the witnesses is valid equally
    /// long.
    lease_duration: Micros,
    /// True while the I/O layer has been told to make asynchronous test commits.
    is_making_test_commits: bool,
    /// True if a warning about the currently lagging witnesses has already been logged.
    has_warned: bool,
}

impl PromiseTracker {
    pub fn new(now: ClockReading) -> Self {
        Self { last_possible_commit_at: now, ..Self::default() }
    }

    /// Restores the promises that bound the previous agent process, and the duration of its lease.
    /// See the failsafe state persistence rule (K10).
    pub fn restore(&mut self, promises: WitnessGuarantees, lease_duration: Micros) {
        self.reported = promises.clone();
        self.binding = promises;
        self.lease_duration = lease_duration;
    }
}

impl AgentMachine {
    /// Returns true if the server is running as the primary of the epoch in its current desired
    /// role.
    fn is_primary(&self) -> bool {
        self.is_assigned_primary()
            && self.agent_state.directive_number().epoch == self.agent_state.led
            && self.local.run_state() == ServerRunState::Primary
    }

    /// Returns true if this agent process has a stored record of the running primary, but has not
    /// yet received an answer from that server.
    fn is_taking_over(&self) -> bool {
        self.is_assigned_primary()
            && self.local.run_state() == ServerRunState::Starting
            && self.hold_record().is_some()
    }

    /// Returns true if the primary may be acknowledging client commits: it has admitted clients
    /// since it started, and commits are not blocked.
    fn may_acknowledge(&self) -> bool {
        self.is_assigned_primary()
            && self.local.has_accepted_clients
            && !self.local.are_commits_blocked
    }

    /// Records the current time as the latest at which a client's commit may have been
    /// acknowledged, if that is possible now.
    pub(super) fn track_possible_commits(&mut self) {
        // A commit can bypass the block, for example by lowering `synchronous_commit`. The hard RPO
        // then cannot be promised until a witness has that commit.
        if self.may_acknowledge()
            || (self.is_assigned_primary() && self.local.can_commits_skip_standbys())
        {
            self.promised.last_possible_commit_at = self.facts.now;
        }
    }

    pub(super) fn on_async_test_commit(&mut self, sent: ClockReading) {
        self.promised.pending_test_commit = Some((sent, self.now()));
        self.emit(AgentEffect::PollServer);
    }

    pub(super) fn note_flushes(&mut self, asked: ClockReading, seen: &ServerSnapshot) {
        let promised = &mut self.promised;
        let epoch = self.agent_state.led;
        if std::mem::replace(&mut promised.epoch, epoch) != epoch {
            promised.poll_flushes = StandbyFlushTracker::default();
            promised.test_commit_flushes = StandbyFlushTracker::default();
        }
        if seen.in_recovery || seen.position.epoch != epoch {
            return;
        }
        promised.poll_flushes.record_wal_watermark(asked, seen.position.end);
        if let Some((sent, _)) =
            promised.pending_test_commit.take_if(|(_, ended_at)| !asked.is_before(*ended_at))
        {
            promised.test_commit_flushes.record_wal_watermark(sent, seen.position.end);
        }
        promised.poll_flushes.record_flush_positions(&seen.senders);
        promised.test_commit_flushes.record_flush_positions(&seen.senders);
    }

    /// Drops the promises that are no longer binding. If a lease renewal is late, also derives
    /// quorum confirmations from the WAL that the standbys have flushed. `held` is the session if
    /// it holds the lease, and `None` otherwise.
    pub(super) fn keep_promises(&mut self, held: Option<SessionFacts>) {
        let now = self.now();
        if let Some(session) = held {
            self.promised.lease_duration = session.expiry_if_renewed.since(now);
        }
        if held.is_some_and(|session| session.are_promises_settled)
            || is_rule_disabled(Mutant::WitnessesBind)
        {
            self.promised.binding.clone_from(&self.promised.reported);
        }
        if !self.needs_quorum_confirmation() || self.agent_state.latched {
            return;
        }
        let PromiseTracker { binding, test_commit_flushes, lease_duration, .. } = &self.promised;
        // While commits are blocked for the hard RPO, no synchronous commit can return. A flush of
        // a test commit by enough synchronous standbys proves the same, so it counts as a quorum
        // confirmation (K1).
        if let Some(set) = self.sync_set_while_blocked()
            && let Some(sent) =
                test_commit_flushes.quorum_flushed_until(&set.members, set.k as usize)
        {
            let set = set.revision;
            self.lease.write_permission.record_quorum_confirmation(sent, set, false);
        }
        let Some(FailsafeGuarantee { witnesses, .. }) = &binding.hold else { return };
        let permission = &mut self.lease.write_permission;
        let confirmed_at = match witnesses.len() {
            // Without witnesses, the primary confirms itself at regular intervals.
            0 => {
                let is_extension_due = permission.witnessed_until.is_none_or(|end| {
                    end.plus(SELF_CONFIRM_INTERVAL).is_before(now.plus(*lease_duration))
                });
                is_extension_due.then_some(now)
            }
            _ if is_rule_disabled(Mutant::EachWitness) => {
                test_commit_flushes.quorum_flushed_until(witnesses, 1)
            }
            witness_count => test_commit_flushes.quorum_flushed_until(witnesses, witness_count),
        };
        if let Some(confirmed_at) = confirmed_at {
            let new_end = confirmed_at.plus(*lease_duration);
            permission.witnessed_until =
                Some(permission.witnessed_until.map_or(new_end, |end| end.later(new_end)));
        }
        self.warn_of_lagging_witnesses();
    }

    fn warn_of_lagging_witnesses(&mut self) {
        let PromiseTracker { binding, test_commit_flushes, lease_duration, .. } = &self.promised;
        let now = self.now();
        let ends_soon = |end: Option<ClockReading>| {
            end.is_none_or(|end| end.since(now).0 < lease_duration.0 / 3)
        };
        let mut late_witnesses = Vec::new();
        if let Some(promise) = &binding.hold
            && ends_soon(self.lease.write_permission.lease)
        {
            for witness in &promise.witnesses {
                let confirmed_at = test_commit_flushes.flushed_until(witness);
                if ends_soon(confirmed_at.map(|at| at.plus(*lease_duration))) {
                    late_witnesses.push(witness.as_str());
                }
            }
        }
        let names = late_witnesses.join(", ");
        let is_any_late = !names.is_empty();
        let had_warned = std::mem::replace(&mut self.promised.has_warned, is_any_late);
        if is_any_late && !had_warned {
            self.log(AgentNotice::WitnessesLate(names));
        }
    }

    /// Returns true if a lease renewal is late, so that the primary may need a quorum confirmation
    /// to keep accepting writes.
    pub(super) fn needs_quorum_confirmation(&self) -> bool {
        let late_after = RENEWAL_LATE_AFTER.min(Micros(self.promised.lease_duration.0 / 3));
        let lease_left =
            self.lease.write_permission.lease.map_or(Micros(0), |until| until.since(self.now()));
        self.is_primary() && lease_left.saturating_add(late_after) <= self.promised.lease_duration
    }

    /// Returns the primary's set of synchronous standbys while commits are blocked for the hard
    /// RPO. Returns `None` if commits are not blocked, or if the set requires no standby.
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

    /// Starts or stops the asynchronous test commits, which give the standbys new WAL to flush
    /// while a lease renewal is late.
    pub(super) fn update_async_test_commits(&mut self) {
        let hold = self.promised.binding.hold.as_ref();
        let is_useful = hold.is_some_and(|promise| !promise.witnesses.is_empty())
            || self.sync_set_while_blocked().is_some();
        let is_needed = is_useful && self.needs_quorum_confirmation();
        if std::mem::replace(&mut self.promised.is_making_test_commits, is_needed) != is_needed {
            self.emit(AgentEffect::Nudge(is_needed));
        }
    }

    /// Returns the failsafe and hard RPO promises that the agent is able to make in a lease renewal
    /// now.
    pub(super) fn promises_to_report(&self) -> WitnessGuarantees {
        WitnessGuarantees {
            hold: self.failsafe_promise_to_report(),
            rpo: self.rpo_promise_to_report(),
        }
    }

    /// Records the promises that the next lease renewal will report. They are binding from now on,
    /// in addition to the earlier ones.
    pub(super) fn record_reported_promises(&mut self, promises: &WitnessGuarantees) {
        self.promised.binding = self.promised.binding.stricter_with(promises);
        self.promised.reported.clone_from(promises);
    }

    fn failsafe_promise_to_report(&self) -> Option<FailsafeGuarantee> {
        let terms = self.lease.terms.as_ref()?;
        let uses_witnesses = terms.holds && terms.mode == ReplicationMode::Lease;
        if !uses_witnesses || self.local.crashed {
            return None;
        }
        if !self.is_primary() && !self.is_taking_over() {
            return None;
        }
        // Keep the same witnesses while renewals are not being committed. The old witnesses would
        // stay binding, so new ones would only add to the standbys that must keep up.
        let instruction =
            self.instruction().filter(|_| self.is_primary() && !self.needs_quorum_confirmation());
        let Some(instruction) = instruction else { return self.promised.reported.hold.clone() };
        let successors = || instruction.spec.promotion_candidates(self.instance_name());
        let witnesses = self.caught_up_standbys(successors(), self.local.poll_started_at);
        // A promise may lack witnesses only if no other instance could become the primary.
        let may_promise = !witnesses.is_empty() || successors().next().is_none();
        may_promise.then_some(FailsafeGuarantee { witnesses, run: self.facts.fencer.run })
    }

    /// Returns those of the given standbys whose replication lag at `at` was small enough for them
    /// to be witnesses.
    fn caught_up_standbys<'n>(
        &self,
        names: impl Iterator<Item = &'n InstanceName>,
        at: ClockReading,
    ) -> BTreeSet<InstanceName> {
        let confirmed = |name| {
            self.promised.poll_flushes.flushed_until(name).filter(|_| self.has_current_flush_data())
        };
        names
            .filter(|name| {
                confirmed(name).is_some_and(|flushed_at| at.since(flushed_at) <= MAX_WITNESS_LAG)
            })
            .cloned()
            .collect()
    }

    fn has_current_flush_data(&self) -> bool {
        self.is_assigned_primary()
            && self.promised.epoch == self.agent_state.directive_number().epoch
    }

    /// Returns the epoch and host ID that the agent state file should record for a primary that
    /// uses failsafe mode without witnesses. `Some(None)` means that the record should be cleared,
    /// and `None` that it should stay as it is.
    pub(super) fn failsafe_host_to_record(&self) -> Option<Option<(Epoch, u64)>> {
        let instruction = self.instruction().filter(|_| self.is_primary())?;
        let is_alone = instruction.spec.policy.uses_witness_failsafe()
            && instruction.spec.promotion_candidates(self.instance_name()).next().is_none();
        let host = self.setup.host_id.filter(|_| is_alone && self.facts.fencer.is_armed);
        Some(host.map(|host| (self.agent_state.led, host)))
    }

    fn rpo_promise_to_report(&self) -> Option<RpoGuarantee> {
        let instruction = self.instruction().filter(|instruction| instruction.paused.is_none())?;
        let ms = instruction.spec.policy.placement.hard_rpo_ms()?;
        if !self.facts.fencer.guarantees_kill()
            || !self.local.describe_sync_tampering(&self.view, self.now()).is_empty()
        {
            return None;
        }
        let commits_possible_until = match self.may_acknowledge() {
            true => self.fencer_deadline()?,
            false => self.promised.last_possible_commit_at,
        };
        let flushes = &self.promised.poll_flushes;
        let remote_standbys = || instruction.spec.remote_promotion_candidates(self.instance_name());
        let newest_remote_flush = flushes.quorum_flushed_until(remote_standbys(), 1)?;
        let mut witnesses = self.caught_up_standbys(remote_standbys(), newest_remote_flush);
        // The RPO deadline leaves time for the fencer to kill the server. If commits are already
        // blocked, no such time is needed, so add it back.
        let budget = if self.may_acknowledge() { Micros(0) } else { self.fence_budget() };
        witnesses.retain(|name| {
            let within_rpo_until = self.rpo_deadline(flushes.flushed_until(name), ms).plus(budget);
            !within_rpo_until.is_before(commits_possible_until)
                || is_rule_disabled(Mutant::RpoNamedWhenKept)
        });
        (!witnesses.is_empty()).then_some(RpoGuarantee { ms, witnesses })
    }

    fn fence_budget(&self) -> Micros {
        Micros::from_ms(self.setup.fence_budget_ms)
    }

    fn fencer_deadline(&self) -> Option<ClockReading> {
        self.lease.failsafe.latest_fencer_deadline(self.facts.fencer.numbered_deadline())
    }

    /// Returns the latest fencer deadline at which a standby that has all commits up to the time
    /// `confirmed` would lose at most `ms` milliseconds of commits. If the standby's progress is
    /// unknown, the result is a time in the past.
    fn rpo_deadline(&self, confirmed: Option<ClockReading>, ms: u64) -> ClockReading {
        let allowance =
            ClockMargins::PRODUCTION.shortened_ttl(ms).saturating_sub(self.fence_budget());
        confirmed
            .filter(|_| self.has_current_flush_data())
            .map_or(ClockReading::default(), |at| at.plus(allowance))
    }

    /// Returns the latest fencer deadline allowed by the binding RPO promise, which every witness
    /// must meet. Returns `None` if no such promise is binding.
    fn promised_rpo_deadline(&self) -> Option<ClockReading> {
        let RpoGuarantee { ms, witnesses } = self.promised.binding.rpo.as_ref()?;
        if is_rule_disabled(Mutant::RpoOutlastsPolicy) {
            return None;
        }
        let confirmed_by_all =
            self.promised.poll_flushes.quorum_flushed_until(witnesses, witnesses.len());
        Some(self.rpo_deadline(confirmed_by_all, *ms))
    }

    /// Returns the latest fencer deadline allowed by the policy's hard RPO, which only the most
    /// advanced standby in another region must meet. Returns `None` if there is no hard RPO.
    fn policy_rpo_deadline(&self) -> Option<ClockReading> {
        let HardRpo { ms, standbys } = self.lease.terms.as_ref()?.hard_rpo.as_ref()?;
        Some(self.rpo_deadline(self.promised.poll_flushes.quorum_flushed_until(standbys, 1), *ms))
    }

    /// Returns the latest deadline that the fencer may be given under the hard RPO, or `None` if
    /// there is no such limit. During a maintenance pause the policy's RPO only blocks commits and
    /// does not get the server killed, but an earlier promise still applies.
    fn enforced_rpo_deadline(&self) -> Option<ClockReading> {
        let is_paused = self.lease.terms.as_ref().is_some_and(|terms| terms.is_paused);
        let policy_deadline = self.policy_rpo_deadline().filter(|_| !is_paused);
        earliest(self.promised_rpo_deadline(), policy_deadline)
    }

    /// Returns true if the fencer must keep a deadline in order to enforce a hard RPO.
    pub(super) fn is_rpo_enforced(&self) -> bool {
        self.enforced_rpo_deadline().is_some()
    }

    /// Limits `until`, the end of the primary's permission to accept writes, so that the hard RPO
    /// holds while commits can be acknowledged. See the recovery point deadline rule (H7).
    ///
    /// If the fencer already has a later deadline from before the RPO was configured, that deadline
    /// remains but is not extended. Lease renewals do not promise the RPO in the meantime.
    pub(super) fn limit_to_rpo(&self, until: Option<ClockReading>) -> Option<ClockReading> {
        // The limit applies only after the first commit of the epoch, because commits cannot be
        // blocked before that one has returned.
        let may_have_client_commits = self.may_acknowledge()
            && self.local.written_epoch >= self.agent_state.led
            && !is_rule_disabled(Mutant::DeadlineWithinRpo);
        let Some(cap) = self.enforced_rpo_deadline().filter(|_| may_have_client_commits) else {
            return until;
        };
        match self.facts.fencer.deadline {
            Some(current) => Some(until?.earlier(cap.later(current))),
            // The fencer has no deadline, as after a maintenance pause. Leave the first deadline
            // unlimited, so that there is time to block commits.
            None => until,
        }
    }

    /// Decides whether commits must be blocked to stay within the hard RPO, aborts a step that
    /// would delay the blocking, and updates the health condition that reports it.
    pub(super) fn update_rpo_lag(&mut self) {
        self.view.rpo_lag = self.current_rpo_lag();
        let may_have_client_commits =
            self.may_acknowledge() && self.local.written_epoch >= self.agent_state.led;
        if self.view.rpo_lag == RpoLag::Over
            && may_have_client_commits
            && matches!(self.running_step(), Some((_, AgentStep::SetNames(_))))
        {
            self.interrupt_step();
            self.work.next_step_at = None;
        }
        // Consider the promised RPO too, because it stays binding for a short time after it has
        // been removed from the policy.
        let policy_rpo = self.lease.terms.as_ref().and_then(|terms| terms.hard_rpo.as_ref());
        let policy_ms = policy_rpo.map(|rpo| rpo.ms);
        let promised_ms = self.promised.binding.rpo.as_ref().map(|promise| promise.ms);
        let detail = self.local.are_commits_blocked.then(|| {
            let limit = match policy_ms.into_iter().chain(promised_ms).min() {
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

    /// Returns how close the primary is to the earlier of the promised and the policy's RPO
    /// deadlines.
    fn current_rpo_lag(&self) -> RpoLag {
        let now = self.now();
        let deadline = earliest(self.promised_rpo_deadline(), self.policy_rpo_deadline());
        let Some(deadline) = deadline.filter(|_| self.is_assigned_primary()) else {
            return RpoLag::Within;
        };
        let time_left = deadline.since(now);
        if time_left <= COMMIT_BLOCK_LEAD {
            return RpoLag::Over;
        }
        if time_left <= COMMIT_BLOCK_LEAD.saturating_add(UNBLOCK_MARGIN) {
            return RpoLag::Near;
        }
        let Some(enforced) = self.enforced_rpo_deadline() else { return RpoLag::Within };
        let would_fencer_kill_in_time =
            self.fencer_deadline().is_some_and(|kill_at| !enforced.is_before(kill_at));
        if would_fencer_kill_in_time { RpoLag::Within } else { RpoLag::Near }
    }
}

/// Returns the earlier of two optional deadlines, or `None` if neither is set.
fn earliest(first: Option<ClockReading>, second: Option<ClockReading>) -> Option<ClockReading> {
    first.into_iter().chain(second).reduce(ClockReading::earlier)
}
