//! Decides how long a switchover or failover waits for routers (load balancers, poolers and
//! clients) to apply a route change.
//!
//! The wait only reduces client errors, and safety does not depend on it. A router that does not
//! report, or reports wrongly, can cause a delay or a client error but never a second primary.

use super::ReconcilePass;
use crate::decide::facts::RouterProgress;
use crate::id::Revision;
use crate::role::RoleChangePhase;
use crate::spec::AwaitRouters;
use crate::state::role::row::RoleOperation;
use crate::time::Micros;

impl ReconcilePass<'_> {
    /// Returns how long this Raft leader has seen the operation in its drain phase, during which
    /// the routes to the primary are closed. Returns `None` in any other phase.
    pub(super) fn drain_duration(&mut self, id: Revision, row: &RoleOperation) -> Option<Micros> {
        if row.phase != RoleChangePhase::Drain {
            self.memory.drain_since = None;
            return None;
        }
        let now = self.view.now;
        let since = match self.memory.drain_since {
            Some((of, since)) if of == id => since,
            _ => {
                self.memory.drain_since = Some((id, now));
                now
            }
        };
        Some(now.since(since))
    }

    /// Returns a status message while a switchover must still wait for routers to stop using the
    /// old primary, or `None` once fencing may begin.
    pub(super) fn pending_route_removal(
        &mut self,
        id: Revision,
        row: &RoleOperation,
    ) -> Option<String> {
        let drained = self.drain_duration(id, row)?;
        let closed = row.history.iter().rfind(|(phase, ..)| *phase == RoleChangePhase::Drain)?.1;
        self.router_wait_message(closed, drained)
    }

    /// Returns a status message while the latest operation must still wait for routers to start
    /// using the new primary, or `None` if they do not delay its completion.
    pub(super) fn pending_route_adoption(&self) -> Option<String> {
        let (service, id) = (self.name.clone(), self.role.operation?);
        let row = self.view.state.operations().get(&(service, id))?;
        let since = self.role.promoted?.revision;
        let (of, at) = self.memory.repair_since?;
        let is_open = row.phase == RoleChangePhase::Repair && self.role.routes_open && of == since;
        let waited = self.view.now.since(at);
        self.router_wait_message(since, waited).filter(|_| is_open)
    }

    /// Returns a status message while too few routers have applied the routes of `revision`.
    /// Returns `None` once the policy's percentage is reached or its time limit has passed.
    fn router_wait_message(&self, revision: Revision, waited: Micros) -> Option<String> {
        let AwaitRouters { percent, within_ms } = self.spec.policy.await_routers;
        if percent == 0 || waited >= Micros::from_ms(within_ms) {
            return None;
        }
        let Some(routers) = self.view.facts.router_progress(self.name) else {
            return Some("waiting for the routers to report their routes".to_owned());
        };
        let RouterProgress { applied, silent_coordinators } = routers;
        let (have, all) = (routers.applied_count(revision), applied.len());
        match silent_coordinators {
            _ if routers.has_percent_applied(revision, percent) => None,
            0 => Some(format!("{have} of {all} routers have applied the change")),
            _ => {
                Some(format!("{silent_coordinators} coordinators have not reported their routers"))
            }
        }
    }
}
