//! Runs the Raft leader's decision logic for one service without proposing anything.
//!
//! Callers such as the failure forecast use this to learn what the leader would do. Because they
//! run the real logic, their predictions cannot drift from its behaviour.

use std::cell::OnceCell;

use super::{LeaderView, ReconcilePass, ServiceMemory, idle, zone_outage};
use crate::decide::LeaderDecision;
use crate::id::{InstanceName, ServiceName};
use crate::reason::Reason;

/// A simulated Raft leader that shows what would be decided for one service. Unlike a newly elected
/// leader, it does not first wait to collect the agents' reports.
pub(in crate::decide) struct SimulatedLeader {
    memory: ServiceMemory,
    /// Timeout of the fence hook in milliseconds, or `None` if no hook is configured.
    hook_timeout_ms: Option<u64>,
    /// The unreachable zones. Always empty, because the reports of other services are not
    /// simulated, and an unreachable zone changes only the name of a verdict.
    unreachable_zones: OnceCell<zone_outage::ZoneReachability>,
}

impl SimulatedLeader {
    pub fn new(hook_timeout_ms: Option<u64>) -> Self {
        Self {
            memory: ServiceMemory::default(),
            hook_timeout_ms,
            unreachable_zones: zone_outage::ZoneReachability::default().into(),
        }
    }

    /// Runs one reconcile pass for the service, and returns what the Raft leader would propose now.
    pub fn reconcile(&mut self, view: &LeaderView<'_>, name: &ServiceName) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
        if let Some((mut pass, seen)) = self.prepare_pass(view, name) {
            pass.reconcile(seen, false, &mut decision);
        }
        decision
    }

    /// Returns true unless instance `one` has recently reported a full or stalled disk, which would
    /// make it unfit to be primary.
    pub fn has_writable_disk(
        &mut self,
        view: &LeaderView<'_>,
        name: &ServiceName,
        one: &InstanceName,
    ) -> bool {
        self.prepare_pass(view, name).is_none_or(|(pass, _)| pass.has_writable_disk(one))
    }

    /// Sets up a reconcile pass for the service, or returns `None` if the service does not exist.
    fn prepare_pass<'l>(
        &'l mut self,
        view: &'l LeaderView<'l>,
        name: &'l ServiceName,
    ) -> Option<(ReconcilePass<'l>, idle::ReconcileInputVersions)> {
        let (service, role) = (view.state.services().get(name)?, view.state.roles().get(name)?);
        let Self { memory, hook_timeout_ms, unreachable_zones } = self;
        let pass = ReconcilePass {
            view,
            name,
            spec: &service.spec,
            role,
            has_collected_reports: true,
            unreachable_zones,
            active_failovers: super::mass_failover::ActiveFailovers::NONE,
            memory,
            fence_hook_timeout_ms: *hook_timeout_ms,
        };
        Some((pass, idle::ReconcileInputVersions::current(view, name, service, role)))
    }
}

/// Returns the reason why flap control would delay an automatic failover of this service now, or
/// `None` if it would not.
pub(in crate::decide) fn flap_control_reason(
    view: &LeaderView<'_>,
    name: &ServiceName,
) -> Option<Reason> {
    SimulatedLeader::new(None).prepare_pass(view, name)?.0.flap_control_blocker()
}
