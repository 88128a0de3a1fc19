//! How long an operation waits for the routers that follow the service's routes.
//!
//! What they say is a courtesy to clients: one that says nothing, or lies, costs time or an error, and
//! never a second primary.

use super::ReconcilePass;
use crate::decide::facts::RouterProgress;
use crate::id::Revision;
use crate::role::RoleChangePhase;
use crate::spec::AwaitRouters;
use crate::state::role::row::RoleOperation;
use crate::time::Micros;

impl ReconcilePass<'_> {
    /// How long this leader has seen the routes of `row` closed; `None`: they are open.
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

    /// What is still waited for before the fence of `row`, whose routes are closed.
    pub(super) fn pending_route_removal(
        &mut self,
        id: Revision,
        row: &RoleOperation,
    ) -> Option<String> {
        let drained = self.drain_duration(id, row)?;
        let closed = row.history.iter().rfind(|(phase, ..)| *phase == RoleChangePhase::Drain)?.1;
        self.router_wait_message(closed, drained)
    }

    /// What is still waited for before the newest operation is called done: its routes are open.
    pub(super) fn pending_route_adoption(&self) -> Option<String> {
        let (service, id) = (self.name.clone(), self.role.operation?);
        let row = self.view.state.operations().get(&(service, id))?;
        let since = self.role.promoted?.revision;
        let (of, at) = self.memory.repair_since?;
        let is_open = row.phase == RoleChangePhase::Repair && self.role.routes_open && of == since;
        let waited = self.view.now.since(at);
        self.router_wait_message(since, waited).filter(|_| is_open)
    }

    fn router_wait_message(&self, revision: Revision, waited: Micros) -> Option<String> {
        let AwaitRouters { percent, within_ms } = self.spec.policy.await_routers;
        if percent == 0 || waited >= Micros::from_ms(within_ms) {
            return None;
        }
        let Some(routers) = self.view.facts.routers(self.name) else {
            return Some("waiting for the routers to report their routes".to_owned());
        };
        let RouterProgress { applied, silent_coordinators } = routers;
        let (have, all) = (routers.applied_count(revision), applied.len());
        match silent_coordinators {
            _ if routers.has_share_applied(revision, percent) => None,
            0 => Some(format!("{have} of {all} routers have applied the change")),
            _ => {
                Some(format!("{silent_coordinators} coordinators have not reported their routers"))
            }
        }
    }
}
