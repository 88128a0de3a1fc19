//! Publishes the applied rows of individual services to agent streams and operation watches on this
//! coordinator.
//!
//! Updates run while the state is locked, so they only store shared rows and wake the subscribers.
//! A slow subscriber skips intermediate versions and sees the newest rows.

use std::collections::HashMap;

use parking_lot::Mutex;
use regent_core::decide::roles::ChangedServices;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::ServiceName;
use regent_core::state::ReplicatedState;
use tokio::sync::{Notify, watch};
use tonic::Status;

pub use regent_core::agent::instruct::InstructionSourceRows;

/// Maximum number of subscribers on one coordinator: enough for every instance that the cluster may
/// have.
const MAX_SUBSCRIBERS: usize = 65_536;

/// Watch channels for the services that have subscribers on this coordinator.
#[derive(Debug, Default)]
pub struct ServiceRowSubscriptions {
    inner: Mutex<RowChannels>,
    /// Services that have changed since the leader's last reconcile pass.
    touched: Mutex<ChangedServices>,
    /// Wakes the leader's reconcile loop when a service changes.
    roles_changed: Notify,
    /// Wakes the leader's task that waits for routers when a service changes.
    router_wait_changed: Notify,
}

#[derive(Debug, Default)]
struct RowChannels {
    rows: HashMap<ServiceName, watch::Sender<InstructionSourceRows>>,
    closed: bool,
}

impl ServiceRowSubscriptions {
    /// Publishes the changes of an applied entry. `state` already includes the entry.
    pub fn publish_applied_entry(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        // The instructions derived from a row depend on the cluster's feature level, so republish
        // everything.
        if [RowChange::Incarnation, RowChange::Cluster]
            .iter()
            .any(|it| applied.changes.contains(it))
        {
            return self.republish_all(state);
        }
        // In an active-active pair, a new primary receives its site's write gates together with its
        // role, as the write gate initialization rule (P3) requires.
        let sites =
            state.pairs_affected_by(&applied.changes).into_iter().flat_map(|pair| &pair.spec.sites);
        for site in sites {
            self.inner.lock().change(site, |rows| {
                *rows = InstructionSourceRows {
                    drill: rows.drill.take(),
                    ..InstructionSourceRows::from_state(state, site)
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

    /// Republishes all rows after the whole state was replaced.
    pub fn republish_all(&self, state: &ReplicatedState) {
        *self.touched.lock() = ChangedServices::All;
        self.roles_changed.notify_one();
        self.router_wait_changed.notify_one();
        let mut inner = self.inner.lock();
        let followed: Vec<ServiceName> = inner.rows.keys().cloned().collect();
        for service in &followed {
            inner.change(service, |rows| *rows = InstructionSourceRows::from_state(state, service));
        }
    }

    /// Subscribes to the rows of `service`, starting with those in `state`.
    ///
    /// # Errors
    /// Returns UNAVAILABLE while the coordinator stops, and RESOURCE_EXHAUSTED if there are too
    /// many subscribers.
    pub fn subscribe(
        &self,
        state: &ReplicatedState,
        service: &ServiceName,
    ) -> Result<watch::Receiver<InstructionSourceRows>, Status> {
        use regent_rpc::convert::status::{quota_exceeded, rule, unavailable};
        let mut inner = self.inner.lock();
        if inner.closed {
            let why = "this coordinator is stopping";
            return Err(unavailable(
                rule::NOT_READY,
                why,
                crate::raft_log::error_status::RETRY_AFTER,
            ));
        }
        let followers: usize = inner.rows.values().map(watch::Sender::receiver_count).sum();
        if followers >= MAX_SUBSCRIBERS {
            let text = format!(
                "this coordinator has reached its limit of {MAX_SUBSCRIBERS} agent connections"
            );
            return Err(quota_exceeded("max_followers", text));
        }
        let sender = inner.rows.entry(service.clone());
        // An existing channel is always current, even without subscribers, because a change either
        // updates or removes it.
        let sender = sender.or_insert_with(|| {
            watch::Sender::new(InstructionSourceRows::from_state(state, service))
        });
        Ok(sender.subscribe())
    }

    /// The services that have changed since the last call. The caller holds the state's lock.
    pub fn take_changed_services(&self) -> ChangedServices {
        self.touched.lock().take()
    }

    /// Waits until the rows of any service have changed since the last call.
    pub async fn wait_for_row_change(&self) {
        self.roles_changed.notified().await;
    }

    /// Like [`Self::wait_for_row_change`], for the task that waits for routers. Each of the two signals
    /// has one waiting task.
    pub async fn wait_for_row_change_for_routers(&self) {
        self.router_wait_changed.notified().await;
    }

    /// Closes all subscriptions, because the coordinator is stopping.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.rows.clear();
    }
}

impl RowChannels {
    fn change(&mut self, service: &ServiceName, change: impl FnOnce(&mut InstructionSourceRows)) {
        let Some(sender) = self.rows.get(service) else { return };
        // The last subscriber has gone.
        if sender.receiver_count() == 0 {
            self.rows.remove(service);
            return;
        }
        sender.send_modify(change);
    }
}
