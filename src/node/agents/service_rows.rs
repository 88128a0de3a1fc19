//! The rows of services as applied on this node. Agents' streams and watches of operations read
//! them, because they must know of every change of a few services.
//!
//! The board is fed with the state locked, so it only stores shared rows and wakes its followers.
//! It has levels, not events: a follower that looks late sees the newest rows, and misses nothing
//! that still matters.

use std::collections::HashMap;

use parking_lot::Mutex;
use regent_core::decide::roles::ChangedServices;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::ServiceName;
use regent_core::state::ReplicatedState;
use tokio::sync::{Notify, watch};
use tonic::Status;

pub use regent_core::agent::instruct::InstructionRows;

/// Watches of rows on one node at most: one for each instance of every service that the cluster may
/// have, were all of them attached here.
const MAX_SUBSCRIBERS: usize = 65_536;

/// The rows that are followed on this node.
#[derive(Debug, Default)]
pub struct ServiceRows {
    inner: Mutex<RowChannels>,
    /// The services that have changed since the leader's last look at roles.
    touched: Mutex<ChangedServices>,
    /// Something changed that the leader's duty for roles looks at.
    roles_changed: Notify,
    /// The same, for the leader's look at routers that are waited for.
    router_wait_changed: Notify,
}

#[derive(Debug, Default)]
struct RowChannels {
    rows: HashMap<ServiceName, watch::Sender<InstructionRows>>,
    closed: bool,
}

impl ServiceRows {
    /// An entry was applied; `state` is the state after it.
    pub fn applied(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        // What is told of a row depends on the cluster's level.
        if [RowChange::Incarnation, RowChange::Cluster]
            .iter()
            .any(|it| applied.changes.contains(it))
        {
            return self.installed(state);
        }
        // P3: a new primary gets the order for its site together with its role.
        let sites =
            state.pairs_touched(&applied.changes).into_iter().flat_map(|pair| &pair.spec.sites);
        for site in sites {
            self.inner.lock().change(site, |rows| {
                *rows = InstructionRows {
                    drill: rows.drill.take(),
                    ..InstructionRows::from_state(state, site)
                }
            });
        }
        if !applied.changes.iter().any(|change| change.service().is_some()) {
            return;
        }
        self.touched.lock().record_changes(applied);
        self.roles_changed.notify_one();
        self.router_wait_changed.notify_one();
        let mut inner = self.inner.lock();
        let at = (state.incarnation(), applied.revision);
        for change in &applied.changes {
            if let Some(service) = change.service() {
                inner.change(service, |rows| rows.apply_change(at, change));
            }
        }
    }

    /// The whole state was replaced.
    pub fn installed(&self, state: &ReplicatedState) {
        *self.touched.lock() = ChangedServices::All;
        self.roles_changed.notify_one();
        self.router_wait_changed.notify_one();
        let mut inner = self.inner.lock();
        let followed: Vec<ServiceName> = inner.rows.keys().cloned().collect();
        for service in &followed {
            inner.change(service, |rows| *rows = InstructionRows::from_state(state, service));
        }
    }

    /// Follows the rows of `service`, from those of `state` on.
    ///
    /// # Errors
    /// UNAVAILABLE while the node stops, RESOURCE_EXHAUSTED for too many.
    pub fn subscribe(
        &self,
        state: &ReplicatedState,
        service: &ServiceName,
    ) -> Result<watch::Receiver<InstructionRows>, Status> {
        use regent_rpc::convert::status::{quota, rule, unavailable};
        let mut inner = self.inner.lock();
        if inner.closed {
            let why = "this coordinator is stopping";
            return Err(unavailable(rule::NOT_READY, why, crate::error_status::RETRY_AFTER));
        }
        let followers: usize = inner.rows.values().map(watch::Sender::receiver_count).sum();
        if followers >= MAX_SUBSCRIBERS {
            let text = format!(
                "this coordinator has reached its limit of {MAX_SUBSCRIBERS} agent connections"
            );
            return Err(quota("max_followers", text));
        }
        let sender = inner.rows.entry(service.clone());
        // Rows that are here are as new as the state, even if their last follower has gone: the next
        // change takes them away.
        let sender = sender
            .or_insert_with(|| watch::Sender::new(InstructionRows::from_state(state, service)));
        Ok(sender.subscribe())
    }

    /// The services that have changed since the last call. The caller holds the state's lock.
    pub fn take_touched(&self) -> ChangedServices {
        self.touched.lock().take()
    }

    /// Returns when rows of some service changed since the last return.
    pub async fn roles_changed(&self) {
        self.roles_changed.notified().await;
    }

    /// As [`Self::roles_changed`], for the look at routers. One task waits for each of the two.
    pub async fn router_wait_changed(&self) {
        self.router_wait_changed.notified().await;
    }

    /// The node stops: every follower is told by the end of its rows.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.rows.clear();
    }
}

impl RowChannels {
    fn change(&mut self, service: &ServiceName, change: impl FnOnce(&mut InstructionRows)) {
        let Some(sender) = self.rows.get(service) else { return };
        // The last of its followers has gone.
        if sender.receiver_count() == 0 {
            self.rows.remove(service);
            return;
        }
        sender.send_modify(change);
    }
}
