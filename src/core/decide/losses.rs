//! Records in the Raft log the transactions that were discarded when an instance was rewound,
//! together with the failover that lost them. Also closes the problems that a failover left open (a
//! waived fencing proof, possible data loss) once the agents' reports resolve them.

use super::LeaderDecision;
use super::health::ServiceHealth;
use crate::command::{ServiceCommand, StateCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::role::observe::{DiscardedCommits, InstanceStatusReport, ServerRunState};
use crate::state::recovery::MeasuredDataLoss;
use crate::state::role::aftermath::{ResolvedFailoverProblems, UnresolvedFailover};

/// Proposes a log entry for each loss that an agent reports and that is not yet recorded.
pub(super) fn record_losses(health: &ServiceHealth<'_>, decision: &mut LeaderDecision) {
    let name = &health.spec.name;
    for instance in health.spec.instances.iter().map(|it| &it.name) {
        let rewound = health.fresh_report(instance).and_then(|it| it.discarded.clone());
        let Some(discarded) = rejoined_without_loss(health, instance).or(rewound) else { continue };
        let operation = operation_of_fork(health, instance, discarded.timeline);
        let loss = MeasuredDataLoss { instance: instance.clone(), operation, discarded };
        if !health.view.state.measured_losses(name).iter().any(|it| it.is_same_rewind(&loss)) {
            let text = format!("{name}: {}", loss.describe());
            let command = ServiceCommand::RecordLoss { loss: Box::new(loss) };
            decision.propose(StateCommand::Service(name.clone(), command), text);
        }
    }
}

/// Returns a loss of zero transactions if `instance` is the old primary of a failover whose
/// possible loss is unresolved, and its WAL ended exactly where the new timeline began.
///
/// Only the fork of the current primary's timeline is accepted. The replicated state does not
/// record which operation caused an older fork, and a primary's WAL also ends at the fork after
/// every switchover.
fn rejoined_without_loss(
    health: &ServiceHealth<'_>,
    instance: &InstanceName,
) -> Option<DiscardedCommits> {
    let (state, name) = (health.view.state, &health.spec.name);
    let fork = health.fresh_report(instance)?.ended_at_fork?;
    health.role.promoted.filter(|it| it.timeline == fork.timeline)?;
    let id = operation_of_fork(health, instance, fork.timeline)?;
    let open = state
        .unresolved_failovers(name)
        .iter()
        .find(|it| it.operation == id && it.loss.is_some())?;
    let is_original = open.from.name() == Some(instance)
        && open.disk.is_some()
        && open.is_on_old_primary_disk(health.role.instances.get(instance)?);
    // If another instance had WAL beyond the fork, the old primary had it too, and has lost it since.
    let is_disproved = state.measured_losses(name).iter().any(|it| it.operation == Some(id));
    (is_original && !is_disproved).then(|| DiscardedCommits {
        fork: fork.at,
        timeline: fork.timeline,
        count: 0,
        is_partial: false,
        kept_in: String::new(),
    })
}

/// Proposes to close the problems that failovers left open: a waived fencing proof once the old
/// primary reports again, and a possible loss that was measured as zero or belongs to a drill.
pub(super) fn close_resolved_problems(health: &ServiceHealth<'_>, decision: &mut LeaderDecision) {
    let (state, name) = (health.view.state, &health.spec.name);
    for open in state.unresolved_failovers(name) {
        let UnresolvedFailover { operation: id, from, waived_by, loss, .. } = open;
        // If the old primary's name is unknown, no report can be matched to it.
        let Some(from) = from.name() else { continue };
        let is_original =
            health.role.instances.get(from).is_some_and(|it| open.is_on_old_primary_disk(it));
        let report = health.fresh_report(from).filter(|_| is_original);
        let is_ended = |seen: &InstanceStatusReport| match seen.run_state {
            ServerRunState::Standby | ServerRunState::Rebuilding | ServerRunState::Down => true,
            ServerRunState::Primary => {
                from == health.primary && seen.serving_epoch == health.role.epoch
            }
            ServerRunState::Starting | ServerRunState::Stopping => false,
        };
        let is_whole = |it: &MeasuredDataLoss| {
            let is_its = it.operation == Some(*id) && it.instance == *from;
            // A copy of the old primary's volume lacks the commits that came after it was taken.
            let is_its = is_its && (is_original || open.disk.is_none());
            is_its && it.discarded.count == 0 && !it.discarded.is_partial
        };
        let row = state.operations().get(&(name.clone(), *id));
        let (fence, reason) = if waived_by.is_some() && report.is_some_and(is_ended) {
            (true, reason!(old_primary_reports, from))
        } else if loss.is_some() && state.measured_losses(name).iter().any(is_whole) {
            (false, reason!(rewind_found_no_loss, from))
        } else if loss.is_some() && row.is_some_and(|row| state.is_caused_by_drill(name, *id, row))
        {
            (false, reason!(drill_needs_no_acknowledgement))
        } else {
            continue;
        };
        let text = format!("{name}: {reason}; closing the problem that failover {id} left open");
        let (operation, closed) = (Some(*id), ResolvedFailoverProblems { fence, loss: !fence });
        let command = ServiceCommand::Acknowledge { operation, closed, reason };
        decision.propose(StateCommand::Service(name.clone(), command), text);
    }
}

/// Returns the id of the operation that caused the fork of `timeline`, or `None` if it is unknown.
/// The replicated state stores only the current primary's timeline, so an older fork is attributed
/// to the newest failover, provided that this failover replaced `instance`.
fn operation_of_fork(
    health: &ServiceHealth<'_>,
    instance: &InstanceName,
    timeline: u32,
) -> Option<Revision> {
    let all = health.view.state.role_operations_of(&health.spec.name);
    let mut granted = all.filter(|(_, row)| row.epoch.is_some());
    let found = if health.role.promoted.is_some_and(|it| it.timeline == timeline) {
        granted.find(|(_, row)| row.epoch == Some(health.role.epoch))
    } else {
        let newest = granted.filter(|(_, row)| !row.kind.is_switchover()).max_by_key(|(id, _)| *id);
        newest.filter(|(_, row)| row.from.as_ref() == Some(instance))
    };
    found.map(|(id, _)| id)
}
