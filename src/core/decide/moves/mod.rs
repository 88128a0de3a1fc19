//! Drives moves, which relocate the primaries of many services for an evacuation or a failback. The
//! Raft leader decides which service moves next, and when a round (one attempt at the move) ends.
//! Progress is read from the replicated state, so a new leader continues where the previous one
//! stopped.

pub mod plan;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use self::plan::{MovePlanInput, MoveStep};
use super::LeaderDecision;
use super::health::LeaderTenure;
use super::roles::LeaderView;
use super::roles::verdict::is_report_fresh;
use crate::command::{PrimaryMoveCommand, StateCommand};
use crate::id::{Revision, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, RoleChangePhase};
use crate::state::ReplicatedState;
use crate::state::moves::{MoveKind, PrimaryMoveControl, PrimaryMoveRow};
use crate::state::role::row::Approval;
use crate::state::role::row::RoleOperation;
use crate::time::{ClockReading, Micros};

/// How long an idle round of a move waits for temporary obstacles to clear, such as agents that are
/// looking for a new leader.
const OBSTACLE_GRACE_PERIOD: Micros = Micros::from_ms(5_000);

/// Progress of one service's switchover or failover within a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceMoveProgress {
    /// The operation is in progress.
    Running,
    /// The operation is waiting for approval.
    Asking,
    /// The new primary takes writes.
    Moved,
    /// The operation ended or was denied, and the primary is not at the move's destination.
    Failed,
}

/// Returns the operations started in the newest round of a move, each with its service and
/// progress.
pub fn started_operations<'s>(
    state: &'s ReplicatedState,
    row: &'s PrimaryMoveRow,
) -> impl Iterator<Item = (&'s ServiceName, &'s RoleOperation, ServiceMoveProgress)> {
    row.begun.iter().filter_map(|(name, id)| {
        let operation = state.operations().get(&(name.clone(), *id))?;
        let role = state.roles().get(name)?;
        let primary = state.services().get(name)?.spec.instance(role.holder.as_ref()?)?;
        let has_arrived =
            row.wish.area.contains(&primary.locality) == (row.wish.kind == MoveKind::Failback);
        let answer =
            operation.approval.as_ref().map(|asked| asked.answer.as_ref().map(|it| it.granted));
        // If an instance is gone, the repair phase waits for minutes. The move does not wait for
        // that phase to end.
        let mut others =
            role.instances.iter().filter(|(one, _)| Some(*one) != operation.from.as_ref());
        let one_is_gone = !operation.kind.is_switchover()
            || others.any(|(_, one)| !state.sessions().contains_key(&one.session));
        let progress = match (operation.phase, answer) {
            (RoleChangePhase::Repair, _) if has_arrived && one_is_gone => {
                ServiceMoveProgress::Moved
            }
            (RoleChangePhase::Done | RoleChangePhase::GivenUp, _) if has_arrived => {
                ServiceMoveProgress::Moved
            }
            (RoleChangePhase::Done | RoleChangePhase::GivenUp, _)
            | (RoleChangePhase::Prepare | RoleChangePhase::Fence, Some(Some(false))) => {
                ServiceMoveProgress::Failed
            }
            (RoleChangePhase::Prepare | RoleChangePhase::Approval, Some(None)) => {
                ServiceMoveProgress::Asking
            }
            _ => ServiceMoveProgress::Running,
        };
        Some((name, &**operation, progress))
    })
}

/// Checks that an approval for a whole move allows `loss` for a service of `tier`. `ceilings` maps
/// each tier to the allowed loss in milliseconds, where `u64::MAX` also allows an unknown loss.
///
/// # Errors
/// Returns why this service needs its own approval.
pub fn check_approved_data_loss(
    ceilings: &BTreeMap<u32, u64>,
    tier: u32,
    loss: DataLoss,
) -> Result<(), Reason> {
    let ceiling = match is_rule_disabled(Mutant::CeilingOfTier) {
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

/// Checks that an approval for a whole move waives the proof of fencing only if `unproven_fence`
/// explicitly allows it. The approver does not see the individual requests.
///
/// # Errors
/// Fails if approving `asked` would skip the proof that the old primary is fenced, and
/// `unproven_fence` is false.
pub fn check_fence_waiver(asked: &Approval, unproven_fence: bool) -> Result<(), Reason> {
    if asked.without_out && !unproven_fence {
        return Err(reason!(needs_unproven_fence));
    }
    Ok(())
}

/// Advances evacuations and failbacks on the Raft leader.
#[derive(Clone, Debug, Default)]
pub struct MoveDecider {
    tenure: LeaderTenure,
    /// For each round of a move with no running operation, the time at which it became idle.
    idle_since: BTreeMap<Revision, ClockReading>,
}

impl MoveDecider {
    /// Returns the commands that move the next services or end a round. The caller waits for their
    /// results before calling again.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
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
                decision.commands.push(StateCommand::Move(PrimaryMoveCommand::Steer {
                    id: *id,
                    steer: PrimaryMoveControl::EndRound(row.round),
                    reason,
                }));
            }
        }
        decision
    }
}

/// Proposes the next steps of a move. Returns `None` while an operation is running. Otherwise
/// returns whether the round can end without further waiting, and the reason to record.
fn advance_move(
    view: &LeaderView<'_>,
    row: &PrimaryMoveRow,
    decision: &mut LeaderDecision,
) -> Option<(bool, Reason)> {
    let (state, is_forced) = (view.state, row.wish.kind == MoveKind::Forced);
    let known = MovePlanInput::for_all_services(state, |service, one, _| {
        view.facts.latest_report(service, one).is_some_and(|fact| is_report_fresh(fact, view.now))
    });
    let mut waiting = plan::remaining_steps(&row.wish, &known);
    waiting.retain(|step| {
        !row.begun.contains_key(&step.service) && !row.skipped.contains(&step.service)
    });
    let (mut hosts, mut runs, mut moved, mut failed) = (Vec::new(), false, 0_usize, None);
    for (name, operation, progress) in started_operations(state, row) {
        match progress {
            ServiceMoveProgress::Moved => moved += 1,
            ServiceMoveProgress::Failed => failed = Some(name),
            ServiceMoveProgress::Running | ServiceMoveProgress::Asking => {
                runs = true;
                // An operation that only waits for a standby to return does not delay other
                // services.
                let to = operation.kind.requested_candidate().filter(|_| {
                    operation.kind.is_switchover() && operation.phase != RoleChangePhase::Repair
                });
                let to = to.and_then(|to| state.services().get(name)?.spec.instance(to));
                hosts.extend(to.map(|one| plan::host_of(one).clone()));
            }
        }
    }
    let stay = waiting.len();
    // A freeze can begin while a planned move runs.
    waiting.retain(|step| is_forced || state.active_freeze(&step.service, view.wall).is_none());
    if moved == 0 && !is_forced && !is_rule_disabled(Mutant::CanaryAlone) {
        waiting = plan::move_canary_to_front(&row.wish, waiting);
        waiting.truncate(usize::from(!runs));
    }
    let goes_on = is_forced || failed.is_none() || is_rule_disabled(Mutant::FailureStopsMove);
    for MoveStep { service, to, forced, .. } in waiting.into_iter().filter(|_| goes_on) {
        let (Ok((to, host)), Some(role)) = (to, state.roles().get(&service)) else { continue };
        // A forced failover ignores the limit on parallel moves, because its service has no working
        // primary.
        if forced || hosts.len() < row.wish.parallel as usize && !hosts.contains(&host) {
            hosts.extend((!forced).then_some(host));
            decision.explain(
                true,
                format!("{service}: moving the primary to {to} ({})", row.wish.operation_reason()),
            );
            decision.commands.push(StateCommand::Move(PrimaryMoveCommand::Step {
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
