//! What the leader does about moves: which service goes next, and when a round is over.
//!
//! It reads everything from the rows, so a new leader goes on where the last one was.

pub mod plan;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use self::plan::{MovePlanInput, MoveStep};
use super::Decision;
use super::health::LeaderTenure;
use super::roles::LeaderView;
use super::roles::verdict::is_fresh;
use crate::command::{MoveCommand, StateCommand};
use crate::id::{Revision, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, RoleChangePhase};
use crate::state::ReplicatedState;
use crate::state::moves::{MoveControl, MoveKind, MoveRow};
use crate::state::role::row::Approval;
use crate::state::role::row::RoleOperation;
use crate::time::{ClockReading, Micros};

/// A round waits this long for obstacles to pass, such as agents that look for a new leader.
const OBSTACLE_GRACE_PERIOD: Micros = Micros::from_ms(5_000);

/// How far the operation of a step is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveProgress {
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
pub fn started_operations<'s>(
    state: &'s ReplicatedState,
    row: &'s MoveRow,
) -> impl Iterator<Item = (&'s ServiceName, &'s RoleOperation, MoveProgress)> {
    row.begun.iter().filter_map(|(name, id)| {
        let operation = state.operations().get(&(name.clone(), *id))?;
        let role = state.roles().get(name)?;
        let primary = state.services().get(name)?.spec.instance(role.holder.as_ref()?)?;
        let has_arrived =
            row.wish.area.contains(&primary.locality) == (row.wish.kind == MoveKind::Failback);
        let answer =
            operation.approval.as_ref().map(|asked| asked.answer.as_ref().map(|it| it.granted));
        // A repair waits for minutes if an instance is gone, and a move does not.
        let mut others =
            role.instances.iter().filter(|(one, _)| Some(*one) != operation.from.as_ref());
        let one_is_gone = !operation.kind.is_planned()
            || others.any(|(_, one)| !state.sessions().contains_key(&one.session));
        let progress = match (operation.phase, answer) {
            (RoleChangePhase::Repair, _) if has_arrived && one_is_gone => MoveProgress::Moved,
            (RoleChangePhase::Done | RoleChangePhase::GivenUp, _) if has_arrived => {
                MoveProgress::Moved
            }
            (RoleChangePhase::Done | RoleChangePhase::GivenUp, _)
            | (RoleChangePhase::Prepare | RoleChangePhase::Fence, Some(Some(false))) => {
                MoveProgress::Failed
            }
            (RoleChangePhase::Prepare | RoleChangePhase::Approval, Some(None)) => {
                MoveProgress::Asking
            }
            _ => MoveProgress::Running,
        };
        Some((name, &**operation, progress))
    })
}

/// Whether one yes for a whole move covers this loss. `ceilings` has milliseconds by tier, and `u64::MAX`
/// allows an unknown loss too.
///
/// # Errors
/// Why the service must be asked about alone.
pub fn check_loss_ceiling(
    ceilings: &BTreeMap<u32, u64>,
    tier: u32,
    loss: DataLoss,
) -> Result<(), Reason> {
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
pub fn check_fence_waiver(asked: &Approval, unproven_fence: bool) -> Result<(), Reason> {
    if asked.without_out && !unproven_fence {
        return Err(reason!(needs_unproven_fence));
    }
    Ok(())
}

/// The leader's memory between looks.
#[derive(Clone, Debug, Default)]
pub struct MoveDecider {
    tenure: LeaderTenure,
    /// Since when nothing runs in each round.
    idle_since: BTreeMap<Revision, ClockReading>,
}

impl MoveDecider {
    /// What to propose now. The caller waits for these proposals before it looks again.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> Decision {
        let mut decision = Decision::default();
        if !self.tenure.is_warmed_up(view) {
            self.idle_since.clear();
            return decision;
        }
        let idle = std::mem::take(&mut self.idle_since);
        for (id, row) in view.state.moves().iter().filter(|(_, row)| row.end.is_none()) {
            let Some((is_final, reason)) = advance_move(view, row, &mut decision) else { continue };
            let since = idle.get(&row.round).copied().unwrap_or(view.now);
            self.idle_since.insert(row.round, since);
            if is_final || view.now.since(since) >= OBSTACLE_GRACE_PERIOD {
                decision.explain(true, format!("move {id}: {reason}"));
                decision.commands.push(StateCommand::Move(MoveCommand::Steer {
                    id: *id,
                    steer: MoveControl::EndRound(row.round),
                    reason,
                }));
            }
        }
        decision
    }
}

/// Proposes the next steps. If nothing runs: whether waiting is of no use, and how the round would end.
fn advance_move(
    view: &LeaderView<'_>,
    row: &MoveRow,
    decision: &mut Decision,
) -> Option<(bool, Reason)> {
    let (state, is_forced) = (view.state, row.wish.kind == MoveKind::Forced);
    let known = MovePlanInput::all(state, |service, one, _| {
        view.facts.latest_report(service, one).is_some_and(|fact| is_fresh(fact, view.now))
    });
    let mut waiting = plan::remaining_steps(&row.wish, &known);
    waiting.retain(|step| {
        !row.begun.contains_key(&step.service) && !row.skipped.contains(&step.service)
    });
    let (mut hosts, mut runs, mut moved, mut failed) = (Vec::new(), false, 0_usize, None);
    for (name, operation, progress) in started_operations(state, row) {
        match progress {
            MoveProgress::Moved => moved += 1,
            MoveProgress::Failed => failed = Some(name),
            MoveProgress::Running | MoveProgress::Asking => {
                runs = true;
                // An operation that only waits for a standby to return holds no other service up.
                let to = operation.kind.requested_candidate().filter(|_| {
                    operation.kind.is_planned() && operation.phase != RoleChangePhase::Repair
                });
                let to = to.and_then(|to| state.services().get(name)?.spec.instance(to));
                hosts.extend(to.map(|one| plan::host_of(one).clone()));
            }
        }
    }
    let stay = waiting.len();
    // A freeze can begin while a planned move runs.
    waiting.retain(|step| is_forced || state.active_freeze(&step.service, view.wall).is_none());
    if moved == 0 && !is_forced && !leaves_out(Mutant::CanaryAlone) {
        waiting = plan::canary_first(&row.wish, waiting);
        waiting.truncate(usize::from(!runs));
    }
    let goes_on = is_forced || failed.is_none() || leaves_out(Mutant::FailureStopsMove);
    for MoveStep { service, to, forced, .. } in waiting.into_iter().filter(|_| goes_on) {
        let (Ok((to, host)), Some(role)) = (to, state.roles().get(&service)) else { continue };
        // A service without a primary waits for no other one.
        if forced || hosts.len() < row.wish.parallel as usize && !hosts.contains(&host) {
            hosts.extend((!forced).then_some(host));
            decision.explain(
                true,
                format!("{service}: moving the primary to {to} ({})", row.wish.operation_reason()),
            );
            decision.commands.push(StateCommand::Move(MoveCommand::Step {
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
