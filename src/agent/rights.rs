//! Until when this instance may serve writes, as its lease and its certificates say, and what follows from
//! that for the fencer.

use regent_core::agent::Naming;
use regent_core::role::Order;
use regent_rpc::client::SessionLease;

use crate::run::Agent;

impl Agent {
    /// Until when writes may be served, and by it what the fencer and the core are told.
    pub(crate) fn rights(&mut self) {
        let now = regent_fencer::clock::now();
        let held = self.cluster.session.as_ref().is_some_and(|session| {
            self.cluster.lease_revision.0 > 0 && session.is_held(self.cluster.lease_revision)
        });
        let deadline = self.cluster.session.as_ref().and_then(SessionLease::deadline);
        // E4: after a crash only a renewal that was acknowledged later counts.
        let newer = deadline.is_some_and(|deadline| Some(deadline.number) > self.lease.crashed_at);
        let held = held && newer && self.notes.book.is_of_grant(self.cluster.lease_revision);
        self.lease.right.lease = deadline.filter(|_| held).map(|deadline| deadline.until);
        let set = self.local.in_force;
        let unprotected = self.notes.book.unprotected;
        let budget = self.identity.fence_budget_ms;
        let until = self
            .policy()
            .and_then(|policy| self.lease.right.until(policy, set, unprotected, budget, now));
        if let Some(session) = self.cluster.session.as_ref().filter(|_| held) {
            session.tell(&mut self.lease.hold);
        }
        let until = self.lease.hold.bound(&self.lease.right, until, budget);
        self.cluster.view.holds_lease = held;
        if self.cluster.view.holds_lease {
            self.unlatch();
        }
        let pausing = self.pausing();
        self.lease.naming = match self.leads() {
            true => Naming::decide(until, pausing.is_free(), now),
            false => Naming::Never,
        };
        self.cluster.view.may_serve = self.lease.naming.may_serve();
        if self.cluster.view.may_serve {
            self.local.may_serve();
        }
        if !self.leads() {
            return;
        }
        match (pausing.may_disarm(), until) {
            (Some(pause), _) => self.disarm_for(pause, pausing.unbounded),
            (None, Some(until)) if !self.stays_shut() => self.arm(until),
            (None, _) => {}
        }
    }

    pub(crate) fn leads(&self) -> bool {
        let directive = self.notes.book.directive.as_ref();
        directive.is_some_and(|directive| matches!(directive.order, Order::Lead { .. }))
    }
}
