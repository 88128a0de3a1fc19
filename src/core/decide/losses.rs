//! The leader records the transactions that rewinds have discarded, each with the failover that lost them.

use super::Decision;
use super::health::Health;
use crate::command::{Command, ServiceCommand};
use crate::id::{InstanceName, Revision};
use crate::state::recovery::MeasuredLoss;

/// Proposes each reported loss that the log lacks.
pub(super) fn record(health: &Health<'_>, decision: &mut Decision) {
    let name = &health.spec.name;
    for instance in health.spec.instances.iter().map(|it| &it.name) {
        let Some(discarded) = health.seen(instance).and_then(|it| it.discarded.clone()) else {
            continue;
        };
        let operation = operation_of(health, instance, discarded.timeline);
        let loss = MeasuredLoss { instance: instance.clone(), operation, discarded };
        if !health.view.state.measured_losses(name).iter().any(|it| it.is_same_rewind(&loss)) {
            let text = format!("{name}: {}", loss.sentence());
            let command = ServiceCommand::RecordLoss { loss: Box::new(loss) };
            decision.propose(Command::Service(name.clone(), command), text);
        }
    }
}

/// The log knows only the present primary's timeline. An older fork is of the newest failover if that
/// replaced this very instance, and else of no known operation.
fn operation_of(health: &Health<'_>, instance: &InstanceName, timeline: u32) -> Option<Revision> {
    let all = health.view.state.operations_of(&health.spec.name);
    let mut granted = all.filter(|(_, row)| row.epoch.is_some());
    let found = if health.role.promoted.is_some_and(|it| it.timeline == timeline) {
        granted.find(|(_, row)| row.epoch == Some(health.role.epoch))
    } else {
        let newest = granted.filter(|(_, row)| !row.kind.is_planned()).max_by_key(|(id, _)| *id);
        newest.filter(|(_, row)| row.from.as_ref() == Some(instance))
    };
    found.map(|(id, _)| id)
}
