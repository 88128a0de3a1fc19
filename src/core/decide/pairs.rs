//! The Raft leader's decisions about active-active pairs, each of which has two halves called
//! sites. The leader aborts partition handovers that cannot finish, requests approval to take over
//! from an unresponsive site, and records the proof that the lost site is fenced. It never moves a
//! partition on its own initiative.

use std::collections::BTreeMap;

use super::LeaderDecision;
use super::roles::LeaderView;
use crate::command::StateCommand;
use crate::id::{Epoch, ServiceName};
use crate::reason;
use crate::site::{PairSide, SiteReplicationState};
use crate::state::ReplicatedState;
use crate::state::pair::PairChange;
use crate::state::pair::row::PairRow;
use crate::time::ClockReading;

/// Time allowed for each phase of a handover, in addition to the declared waits. The partition
/// accepts no writes meanwhile.
const HANDOVER_PHASE_TIMEOUT_MS: u64 = 3_000;
/// Time that a site gets to fail over internally before the leader requests approval for a
/// takeover.
const SITE_SILENCE_TIMEOUT_MS: u64 = 3_000;

/// The event that an active-active pair is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PairWait {
    /// The sites' acknowledgements of the handover command with this epoch.
    HandOver(Epoch),
    /// The return of a working primary in this site.
    Site(PairSide),
}

/// Tracks how long each active-active pair has been waiting. The timers are in memory, so a new
/// Raft leader restarts them, which only lengthens the waits.
#[derive(Debug, Default)]
pub struct PairDecider {
    waits: BTreeMap<ServiceName, (PairWait, ClockReading)>,
}

impl PairDecider {
    /// Checks all pairs, and returns the commands to propose.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let (mut decision, before) = (LeaderDecision::default(), std::mem::take(&mut self.waits));
        for (name, pair) in view.state.pairs() {
            let wait = current_wait(view.state, pair).map(|wait| {
                let known = before.get(name).filter(|(known, _)| *known == wait);
                known.copied().unwrap_or((wait, view.now))
            });
            self.waits.extend(wait.map(|wait| (name.clone(), wait)));
            let waited = wait.map(|(wait, since)| (wait, view.now.since(since).as_ms()));
            if let Some((change, text)) = next_pair_change(view, pair, waited) {
                let command = StateCommand::Pair(name.clone(), Box::new(change));
                decision.propose(command, format!("{name}: {text}"));
            }
        }
        decision
    }
}

fn current_wait(state: &ReplicatedState, pair: &PairRow) -> Option<PairWait> {
    if pair.handover_in_progress().is_some() {
        return Some(PairWait::HandOver(pair.epoch));
    }
    // A site that has only lost contact with the coordinators still replicates its changes, so it
    // is not taken over.
    let is_silent = |side: &PairSide| {
        pair.owns_any_partition(*side)
            && !state.has_serving_primary(&pair.spec.sites[*side])
            && matches!(
                state.inbound_site_replication(pair, side.other()),
                Some(SiteReplicationState::Stalled { .. })
            )
            && state.may_request_site_takeover(pair, *side)
    };
    PairSide::BOTH.into_iter().find(is_silent).map(PairWait::Site)
}

fn next_pair_change(
    view: &LeaderView<'_>,
    pair: &PairRow,
    waited: Option<(PairWait, u64)>,
) -> Option<(PairChange, String)> {
    let (state, waited_ms) = (view.state, waited.map_or(0, |(_, ms)| ms));
    if let Some(open) = pair.handover_in_progress() {
        let is_late =
            waited_ms >= HANDOVER_PHASE_TIMEOUT_MS + pair.spec.drain_ms + pair.spec.routers_ms;
        let late = || is_late.then(|| reason!(site_late, waited_ms));
        let reason = state.partition_handover_abort_reason(pair).or_else(late)?;
        let text = format!("{reason}; aborting the hand-over of {}", open.partition);
        return Some((PairChange::GiveUp { hand_over: open.id, reason }, text));
    }
    if let Some(proof) = state.takeover_fencing_proof(pair) {
        let question = pair.takeover.as_ref()?.asked.id;
        return Some((
            PairChange::ConfirmOut { question },
            format!("the lost site is fenced ({}); continuing the takeover", proof.ok()?),
        ));
    }
    if let Some(open) = pair.requested_takeover() {
        let reason = state.takeover_withdrawal_reason(pair, view.wall)?;
        let text = format!("{reason}; withdrawing approval request {}", open.asked.id);
        return Some((PairChange::Withdraw { question: open.asked.id, reason }, text));
    }
    let Some((PairWait::Site(side), SITE_SILENCE_TIMEOUT_MS..)) = waited else { return None };
    let lost = pair.spec.sites[side].clone();
    let reason = reason!(site_silent, site = lost);
    Some((
        PairChange::Ask { lost, reason: reason.clone() },
        format!("requesting approval: {reason}"),
    ))
}
