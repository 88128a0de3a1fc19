//! When the leader calls the resting agents of a service (protocol.md Q3, Q4).
//!
//! The silence of an agent alone causes no call. Overloaded nodes hear all agents late, and would wake the
//! whole fleet.

use super::verdict::{PrimaryVerdict, is_fresh};
use super::{ReconcileAction, ReconcilePass};
use crate::decide::facts::InstanceFact;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::time::Micros;

/// A call may be lost, so it is repeated after this long.
const WAKE_UP_RETRY_INTERVAL: Micros = Micros::from_ms(90);

impl ReconcilePass<'_> {
    /// Whether a role change is open, or an agent has reported something that may lead to one.
    pub(super) fn suspects_role_change(&self, is_crowded: bool) -> bool {
        let Some(holder) = &self.role.holder else { return false };
        let (facts, now) = (self.view.facts, self.view.now);
        let misses = |fact: &InstanceFact| {
            let mut sights = fact.observation.peer_probes.iter();
            is_fresh(fact, now) && sights.any(|it| it.instance == *holder && it.has_failed())
        };
        let fails = |fact: &InstanceFact| {
            let seen = &fact.observation;
            seen.run_state != ServerRunState::Primary
                || matches!(seen.probe, LoginProbeResult::Failed { .. })
        };
        // Q8: agents that change their node look dead. The standbys of a dead host report it by themselves.
        let is_grave = |found: PrimaryVerdict| {
            found.calls_for_failover() || found == PrimaryVerdict::AgentDead && !is_crowded
        };
        let newest = self.role.operation.map(|id| (self.name.clone(), id));
        let newest = newest.and_then(|key| self.view.state.operations().get(&key));
        self.role.fence.is_some()
            || newest.is_some_and(|row| row.phase.is_before_fence())
            || self.memory.last_verdict.is_some_and(is_grave)
            || facts.latest_report(self.name, holder).is_some_and(fails)
            || facts.service_reports(self.name).any(misses)
    }

    /// Whether a call is due, for a service in doubt.
    pub(super) fn take_due_wake_up(&mut self) -> bool {
        let now = self.view.now;
        let rests =
            |fact: &InstanceFact| fact.observation.idle_interval_ms > 0 && is_fresh(fact, now);
        let is_due =
            self.memory.last_wake_up.is_none_or(|at| now.since(at) >= WAKE_UP_RETRY_INTERVAL)
                && self.view.facts.service_reports(self.name).any(rests);
        if is_due {
            self.memory.last_wake_up = Some(now);
        }
        is_due
    }

    /// Q4: whether the action must wait, because an agent has not answered yet and still has time to.
    pub(super) fn awaits_wake_up_response(&self, action: &ReconcileAction) -> bool {
        !matches!(action, ReconcileAction::Fine)
            && self
                .view
                .facts
                .service_reports(self.name)
                .any(|fact| fact.is_presumed_fresh(self.view.now))
    }
}
