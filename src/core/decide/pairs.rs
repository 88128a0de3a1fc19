//! What the leader proposes for pairs: it gives up hand-overs that cannot end, asks people about a silent
//! site, and brings the proof of that site's end into the log.
//!
//! It never moves a partition by itself.

use std::collections::BTreeMap;

use super::Decision;
use super::roles::View;
use crate::command::Command;
use crate::id::{Epoch, ServiceName};
use crate::reason;
use crate::site::{Side, Stream};
use crate::state::State;
use crate::state::pair::PairChange;
use crate::state::pair::row::Pair;
use crate::time::Reading;

/// Each stage of a hand-over has this long beyond the declared waits. The partition has no writer meanwhile.
const STAGE_WITHIN_MS: u64 = 3_000;
/// A failover inside the site has this long before people are asked.
const SILENT_FOR_MS: u64 = 3_000;

/// What a pair waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The receipts for the order of this epoch.
    HandOver(Epoch),
    /// A primary in this site.
    Site(Side),
}

/// The leader's memory between looks. A new leader begins without it, and only waits longer.
#[derive(Debug, Default)]
pub struct Pairs {
    waits: BTreeMap<ServiceName, (Wait, Reading)>,
}

impl Pairs {
    /// One look at all pairs.
    pub fn decide(&mut self, view: &View<'_>) -> Decision {
        let (mut decision, before) = (Decision::default(), std::mem::take(&mut self.waits));
        for (name, pair) in view.state.pairs() {
            let wait = waits_for(view.state, pair).map(|wait| {
                let known = before.get(name).filter(|(known, _)| *known == wait);
                known.copied().unwrap_or((wait, view.now))
            });
            self.waits.extend(wait.map(|wait| (name.clone(), wait)));
            let waited = wait.map(|(wait, since)| (wait, view.now.since(since).as_ms()));
            if let Some((change, text)) = next(view, pair, waited) {
                let command = Command::Pair(name.clone(), Box::new(change));
                decision.propose(command, format!("{name}: {text}"));
            }
        }
        decision
    }
}

fn waits_for(state: &State, pair: &Pair) -> Option<Wait> {
    if pair.moving().is_some() {
        return Some(Wait::HandOver(pair.epoch));
    }
    // A site that has lost only the nodes still sends its changes, and is left alone.
    let is_silent = |side: &Side| {
        pair.owns_any(*side)
            && !state.is_serving(&pair.spec.sites[*side])
            && matches!(state.stream_of(pair, side.other()), Some(Stream::Stalled { .. }))
            && state.may_take_over(pair, *side)
    };
    Side::BOTH.into_iter().find(is_silent).map(Wait::Site)
}

fn next(view: &View<'_>, pair: &Pair, waited: Option<(Wait, u64)>) -> Option<(PairChange, String)> {
    let (state, waited_ms) = (view.state, waited.map_or(0, |(_, ms)| ms));
    if let Some(open) = pair.moving() {
        let is_late = waited_ms >= STAGE_WITHIN_MS + pair.spec.drain_ms + pair.spec.routers_ms;
        let late = || is_late.then(|| reason!(site_late, waited_ms));
        let reason = state.why_hand_over_is_void(pair).or_else(late)?;
        let text = format!("{reason}; aborting the hand-over of {}", open.partition);
        return Some((PairChange::GiveUp { hand_over: open.id, reason }, text));
    }
    if let Some(proof) = state.proof_of_takeover(pair) {
        let question = pair.takeover.as_ref()?.asked.id;
        return Some((
            PairChange::ConfirmOut { question },
            format!("the lost site is fenced ({}); continuing the takeover", proof.ok()?),
        ));
    }
    if let Some(open) = pair.question() {
        let reason = state.why_question_is_outdated(pair, view.wall)?;
        let text = format!("{reason}; withdrawing approval request {}", open.asked.id);
        return Some((PairChange::Withdraw { question: open.asked.id, reason }, text));
    }
    let Some((Wait::Site(side), SILENT_FOR_MS..)) = waited else { return None };
    let lost = pair.spec.sites[side].clone();
    let reason = reason!(site_silent, site = lost);
    Some((
        PairChange::Ask { lost, reason: reason.clone() },
        format!("requesting approval: {reason}"),
    ))
}
