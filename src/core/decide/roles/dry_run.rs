//! The leader's look at one service, for callers that only want to know what it would do.

use std::cell::OnceCell;

use super::{LeaderView, ReconcilePass, ServiceMemory, idle, zone_outage};
use crate::decide::Decision;
use crate::id::{InstanceName, ServiceName};
use crate::reason::Reason;

/// A leader that has all facts from its first look on.
pub(in crate::decide) struct SimulatedLeader {
    memory: ServiceMemory,
    hook_timeout_ms: Option<u64>,
    /// Empty: the facts of other services are not played, and a silent zone changes only a verdict's name.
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

    /// What it would propose now.
    pub fn reconcile(&mut self, view: &LeaderView<'_>, name: &ServiceName) -> Decision {
        let mut decision = Decision::default();
        if let Some((pass, seen)) = self.prepare_pass(view, name) {
            pass.reconcile(seen, false, &mut decision);
        }
        decision
    }

    /// Whether the disk of an instance would let it be primary.
    pub fn has_writable_disk(
        &mut self,
        view: &LeaderView<'_>,
        name: &ServiceName,
        one: &InstanceName,
    ) -> bool {
        self.prepare_pass(view, name).is_none_or(|(pass, _)| pass.has_writable_disk(one))
    }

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
            memory,
            fence_hook_timeout_ms: *hook_timeout_ms,
        };
        Some((pass, idle::ReconcileInputVersions::current(view, name, service, role)))
    }
}

/// Why flap control would hold a failover of this service back now.
pub(in crate::decide) fn flap_control_reason(
    view: &LeaderView<'_>,
    name: &ServiceName,
) -> Option<Reason> {
    SimulatedLeader::new(None).prepare_pass(view, name)?.0.flap_control_blocker()
}
