//! Tests what an agent forgets when the coordinators are restored from a backup.

use super::*;
use crate::role::maintenance::MaintenanceKind;

#[test]
fn a_task_with_a_lower_id_is_carried_out_only_in_a_new_incarnation() {
    let mut bench = Bench::serving();
    let mut reloads = |counter, id| {
        let mut instruction = instructed(10, lead());
        instruction.read_at.0.counter = counter;
        instruction.maintenance_task = Some((Revision(id), MaintenanceKind::Reload));
        let effects = bench.on(AgentEvent::Instructed(instruction));
        effects.iter().any(|effect| matches!(effect, AgentEffect::Reload(_)))
    };
    assert_eq!([reloads(1, 90), reloads(1, 40), reloads(2, 40)], [true, false, true]);
}
