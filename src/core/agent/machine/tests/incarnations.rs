//! Tests how an agent behaves when the coordinators are restored from a backup.

use super::*;
use crate::role::maintenance::MaintenanceKind;
use crate::spec::EngineKind::{Driver, Postgres};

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

#[test]
fn only_a_drivers_instance_that_is_not_a_running_primary_obeys_an_outdated_order_to_wait() {
    let follow = || DesiredRole::Follow { upstream: name("b") };
    for (engine, order, is_running, counter, obeys) in [
        (Driver, lead(), false, 2, true),
        (Driver, follow(), true, 2, true),
        (Driver, lead(), true, 2, false),
        (Driver, DesiredRole::Quarantined, false, 2, false),
        (Driver, follow(), true, 1, false),
        (Postgres, lead(), false, 2, false),
    ] {
        let mut bench = Bench::of_primary();
        bench.on(AgentEvent::Instructed(instructed(10, order.clone())));
        (bench.machine.local.engine, bench.machine.local.running) = (engine, is_running);
        let mut wait = instructed(5, DesiredRole::Wait);
        wait.read_at.0.counter = counter;
        bench.on(AgentEvent::Instructed(wait));
        let order_now = if obeys { DesiredRole::Wait } else { order.clone() };
        assert_eq!(
            bench.machine.agent_state.directive,
            Some(Directive { epoch: EPOCH, revision: Revision(10), order: order_now }),
            "{engine:?}, {order:?}, running: {is_running}, incarnation {counter}"
        );
    }
}
