//! What the leader does about moves: which service goes next, and when a round is over.
//!
//! It reads everything from the rows, so a new leader goes on where the last one was.

pub mod plan;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use self::plan::{Known, Step};
use super::Decision;
use super::health::Tenure;
use super::roles::View;
use super::roles::verdict::is_fresh;
use crate::command::{Command, MoveCommand};
use crate::id::{Revision, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Loss, Phase};
use crate::state::State;
use crate::state::moves::{Move, MoveKind, Steer};
use crate::state::role::row::Approval;
use crate::state::role::row::Operation;
use crate::time::{Micros, Reading};

/// A round waits this long for obstacles to pass, such as agents that look for a new leader.
const OBSTACLES_PASS: Micros = Micros::from_ms(5_000);

/// How far the operation of a step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// It goes on.
    Running,
    /// It waits for people.
    Asking,
    /// The new primary takes writes.
    Moved,
    /// It is over, and the primary is not where the move wants it.
    Failed,
}

/// The operations of the newest round of a move.
pub fn begun<'s>(
    state: &'s State,
    row: &'s Move,
) -> impl Iterator<Item = (&'s ServiceName, &'s Operation, Progress)> {
    row.begun.iter().filter_map(|(name, id)| {
        let operation = state.operations().get(&(name.clone(), *id))?;
        let role = state.roles().get(name)?;
        let primary = state.services().get(name)?.spec.instance(role.holder.as_ref()?)?;
        let has_arrived =
            row.wish.area.holds(&primary.locality) == (row.wish.kind == MoveKind::Failback);
        let answer =
            operation.approval.as_ref().map(|asked| asked.answer.as_ref().map(|it| it.granted));
        // A repair waits for minutes if an instance is gone, and a move does not.
        let mut others =
            role.instances.iter().filter(|(one, _)| Some(*one) != operation.from.as_ref());
        let one_is_gone = !operation.kind.is_planned()
            || others.any(|(_, one)| !state.sessions().contains_key(&one.session));
        let progress = match (operation.phase, answer) {
            (Phase::Repair, _) if has_arrived && one_is_gone => Progress::Moved,
            (Phase::Done | Phase::GivenUp, _) if has_arrived => Progress::Moved,
            (Phase::Done | Phase::GivenUp, _)
            | (Phase::Prepare | Phase::Fence, Some(Some(false))) => Progress::Failed,
            (Phase::Prepare | Phase::Approval, Some(None)) => Progress::Asking,
            _ => Progress::Running,
        };
        Some((name, &**operation, progress))
    })
}

/// Whether one yes for a whole move covers this loss. `ceilings` has milliseconds by tier, and `u64::MAX`
/// allows an unknown loss too.
///
/// # Errors
/// Why the service must be asked about alone.
pub fn is_covered(ceilings: &BTreeMap<u32, u64>, tier: u32, loss: Loss) -> Result<(), Reason> {
    let ceiling = match leaves_out(Mutant::CeilingOfTier) {
        false => ceilings.get(&tier),
        true => ceilings.values().max(),
    };
    match (ceiling, loss.ms) {
        (None, _) => Err(reason!(no_ceiling, tier)),
        (Some(most), ms) if ms.unwrap_or(u64::MAX) <= *most => Ok(()),
        (Some(most), Some(ms)) => Err(reason!(above_tier_ceiling, ms, tier, most)),
        (Some(_), None) => Err(reason!(loss_unbounded)),
    }
}

/// A yes to a whole move is given without its questions on the screen, so it skips no proof unless it says
/// so.
///
/// # Errors
/// A plain yes to this question would allow an unproven fence.
pub fn is_fence_named(asked: &Approval, unproven_fence: bool) -> Result<(), Reason> {
    if asked.without_out && !unproven_fence {
        return Err(reason!(needs_unproven_fence));
    }
    Ok(())
}

/// The leader's memory between looks.
#[derive(Clone, Debug, Default)]
pub struct Moves {
    tenure: Tenure,
    /// Since when nothing runs in each round.
    idle: BTreeMap<Revision, Reading>,
}

impl Moves {
    /// What to propose now. The caller waits for these proposals before it looks again.
    pub fn decide(&mut self, view: &View<'_>) -> Decision {
        let mut decision = Decision::default();
        if !self.tenure.has_heard_all(view) {
            self.idle.clear();
            return decision;
        }
        let idle = std::mem::take(&mut self.idle);
        for (id, row) in view.state.moves().iter().filter(|(_, row)| row.end.is_none()) {
            let Some((is_final, reason)) = go_on(view, row, &mut decision) else { continue };
            let since = idle.get(&row.round).copied().unwrap_or(view.now);
            self.idle.insert(row.round, since);
            if is_final || view.now.since(since) >= OBSTACLES_PASS {
                decision.say(true, format!("move {id}: {reason}"));
                decision.commands.push(Command::Move(MoveCommand::Steer {
                    id: *id,
                    steer: Steer::EndRound(row.round),
                    reason,
                }));
            }
        }
        decision
    }
}

/// Proposes the next steps. If nothing runs: whether waiting is of no use, and how the round would end.
fn go_on(view: &View<'_>, row: &Move, decision: &mut Decision) -> Option<(bool, Reason)> {
    let (state, is_forced) = (view.state, row.wish.kind == MoveKind::Forced);
    let known = Known::all(state, |service, one, _| {
        view.facts.of(service, one).is_some_and(|fact| is_fresh(fact, view.now))
    });
    let mut waiting = plan::steps(&row.wish, &known);
    waiting.retain(|step| {
        !row.begun.contains_key(&step.service) && !row.skipped.contains(&step.service)
    });
    let (mut hosts, mut runs, mut moved, mut failed) = (Vec::new(), false, 0_usize, None);
    for (name, operation, progress) in begun(state, row) {
        match progress {
            Progress::Moved => moved += 1,
            Progress::Failed => failed = Some(name),
            Progress::Running | Progress::Asking => {
                runs = true;
                // An operation that only waits for a standby to return holds no other service up.
                let to = operation
                    .kind
                    .wanted()
                    .filter(|_| operation.kind.is_planned() && operation.phase != Phase::Repair);
                let to = to.and_then(|to| state.services().get(name)?.spec.instance(to));
                hosts.extend(to.map(|one| plan::host_of(one).clone()));
            }
        }
    }
    let stay = waiting.len();
    // A freeze can begin while a planned move runs.
    waiting.retain(|step| is_forced || state.freeze_of(&step.service, view.wall).is_none());
    if moved == 0 && !is_forced && !leaves_out(Mutant::CanaryAlone) {
        waiting = plan::canary_first(&row.wish, waiting);
        waiting.truncate(usize::from(!runs));
    }
    let goes_on = is_forced || failed.is_none() || leaves_out(Mutant::FailureStopsMove);
    for Step { service, to, forced, .. } in waiting.into_iter().filter(|_| goes_on) {
        let (Ok((to, host)), Some(role)) = (to, state.roles().get(&service)) else { continue };
        // A service without a primary waits for no other one.
        if forced || hosts.len() < row.wish.parallel as usize && !hosts.contains(&host) {
            hosts.extend((!forced).then_some(host));
            decision.say(
                true,
                format!("{service}: moving the primary to {to} ({})", row.wish.marked_reason()),
            );
            decision.commands.push(Command::Move(MoveCommand::Step {
                service,
                round: row.round,
                to,
                seen: role.epoch,
                forced,
            }));
        }
    }
    (!runs).then(|| match failed {
        Some(name) => (
            !is_forced,
            reason!(move_stopped, service = name, moved_count = moved, left_count = stay),
        ),
        None if stay > 0 => (false, reason!(move_partial, moved_count = moved, left_count = stay)),
        None => (true, reason!(move_complete, moved_count = moved)),
    })
}
