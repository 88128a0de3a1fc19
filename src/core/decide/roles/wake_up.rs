//! Decides when the Raft leader wakes the agents of a service that are in idle polling, and makes
//! it wait for their answers. These are the idle agent wake-up (Q3) and wake-up response (Q4)
//! rules.
//!
//! Idle agents report rarely, so the leader needs fresh reports before it acts on a suspected
//! failure. A late report alone causes no wake-up call. Overloaded coordinators receive all reports
//! late, and would otherwise wake every agent and add to their own load.

use super::verdict::{PrimaryHealthVerdict, is_report_fresh};
use super::{ReconcileAction, ReconcilePass};
use crate::decide::facts::InstanceReportState;
use crate::role::observe::{LoginProbeResult, ServerRunState};
use crate::time::Micros;

/// Interval at which a wake-up call is repeated, because a call can be lost.
const WAKE_UP_RETRY_INTERVAL: Micros = Micros::from_ms(90);

impl ReconcilePass<'_> {
    /// Returns true if a failover or switchover is in progress, or if an agent has reported
    /// something that may lead to one. `is_crowded` means that many services are waiting for the
    /// leader at once.
    pub(super) fn suspects_role_change(&self, is_crowded: bool) -> bool {
        let Some(holder) = &self.role.holder else { return false };
        let (facts, now) = (self.view.facts, self.view.now);
        let misses = |fact: &InstanceReportState| {
            let mut sights = fact.observation.peer_probes.iter();
            is_report_fresh(fact, now)
                && sights.any(|probe| probe.instance == *holder && probe.has_failed())
        };
        let fails = |fact: &InstanceReportState| {
            let seen = &fact.observation;
            seen.run_state != ServerRunState::Primary
                || matches!(seen.probe, LoginProbeResult::Failed { .. })
        };
        // An agent that is switching to another coordinator looks dead, so ignore that diagnosis
        // while many services are waiting (coordinator overload protection, Q8). If a host really
        // has failed, its standbys report it anyway.
        let is_grave = |found: PrimaryHealthVerdict| {
            found.calls_for_failover() || found == PrimaryHealthVerdict::AgentDead && !is_crowded
        };
        self.role.fence.is_some()
            || self.newest_operation().is_some_and(|row| row.phase.is_before_fence())
            || self.memory.last_verdict.is_some_and(is_grave)
            || facts.latest_report(self.name, holder).is_some_and(fails)
            || facts.service_reports(self.name).any(misses)
    }

    /// Returns true if the service has idle agents and a wake-up call is due, and records the time
    /// of that call.
    pub(super) fn take_due_wake_up(&mut self) -> bool {
        let now = self.view.now;
        let rests = |fact: &InstanceReportState| {
            fact.observation.idle_interval_ms > 0 && is_report_fresh(fact, now)
        };
        let is_due =
            self.memory.last_wake_up.is_none_or(|at| now.since(at) >= WAKE_UP_RETRY_INTERVAL)
                && self.view.facts.service_reports(self.name).any(rests);
        if is_due {
            self.memory.last_wake_up = Some(now);
        }
        is_due
    }

    /// Returns true if `action` must wait because an idle agent has not answered its wake-up call
    /// and still has time to do so.
    ///
    /// This is the wake-up response rule (Q4). Otherwise a failover could count on a standby that
    /// died after its last idle report.
    pub(super) fn awaits_wake_up_response(&self, action: &ReconcileAction) -> bool {
        !matches!(action, ReconcileAction::Fine)
            && self
                .view
                .facts
                .service_reports(self.name)
                .any(|fact| fact.is_presumed_fresh(self.view.now))
    }
}
