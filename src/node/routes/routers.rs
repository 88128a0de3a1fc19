//! Tracks the routers that watch routes through this coordinator, and the route revision that each
//! has applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::id::{Epoch, Revision, ServiceName};
use regent_rpc::convert::common::epoch_to_proto;
use regent_rpc::pb::v1;
use tokio::time::Instant;

/// Registry of the routers connected to this coordinator.
#[derive(Debug, Default)]
pub struct RouterRegistry {
    inner: Mutex<RouterRegistryState>,
}

#[derive(Debug, Default)]
struct RouterRegistryState {
    rows: BTreeMap<(ServiceName, u64), RouterEntry>,
    last_id: u64,
}

#[derive(Debug)]
struct RouterEntry {
    principal: String,
    name: String,
    protocol: &'static str,
    applied: Option<(Epoch, Revision, Instant)>,
    /// The router's last rejection reason for each resource kind, until it accepts an update of
    /// that kind.
    refused: BTreeMap<&'static str, String>,
}

/// Registration of one router's stream. Dropping it removes the router from the registry.
#[derive(Debug)]
pub struct RouterRegistration {
    routers: Arc<RouterRegistry>,
    key: (ServiceName, u64),
}

impl RouterRegistry {
    /// Registers a router that watches `service`.
    pub fn register(
        self: &Arc<Self>,
        service: &ServiceName,
        principal: String,
        name: String,
        protocol: &'static str,
    ) -> RouterRegistration {
        let mut inner = self.inner.lock();
        inner.last_id += 1;
        let key = (service.clone(), inner.last_id);
        let row =
            RouterEntry { principal, name, protocol, applied: None, refused: BTreeMap::new() };
        inner.rows.insert(key.clone(), row);
        RouterRegistration { routers: self.clone(), key }
    }

    /// Records the epoch and revision that a router has applied. Returns false if no router with
    /// this identity and name is registered here.
    pub fn record_applied(
        &self,
        service: &ServiceName,
        (principal, name): (&str, &str),
        applied: (Epoch, Revision),
    ) -> bool {
        let mut inner = self.inner.lock();
        let rows = inner.rows.range_mut((service.clone(), 0)..=(service.clone(), u64::MAX));
        let mut found = false;
        for (_, row) in rows.filter(|(_, row)| row.principal == principal && row.name == name) {
            row.apply(applied);
            found = true;
        }
        found
    }

    /// Lists the routers of one service.
    pub fn list_for_service(&self, service: &ServiceName, node: u64) -> Vec<v1::Router> {
        let inner = self.inner.lock();
        let rows = inner.rows.range((service.clone(), 0)..=(service.clone(), u64::MAX));
        rows.map(|(_, row)| v1::Router {
            principal: row.principal.clone(),
            name: row.name.clone(),
            node,
            protocol: row.protocol.to_owned(),
            epoch: row.applied.map(|(epoch, _, _)| epoch_to_proto(epoch)),
            revision: row.applied.map_or(0, |(_, revision, _)| revision.0),
            applied_ms: row.applied.map_or(0, |(_, _, at)| at.elapsed().as_millis() as u64),
            refused: row.refused.values().map(String::as_str).collect::<Vec<_>>().join("; "),
        })
        .collect()
    }
}

/// Numbers of routers that use one protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouterCount {
    /// Total number of routers.
    pub all: u64,
    /// Number of routers that have not applied the newest epoch of their service.
    pub behind: u64,
}

impl RouterRegistry {
    /// Counts the routers by protocol. `newest` returns the current epoch of a service.
    pub fn count(
        &self,
        newest: impl Fn(&ServiceName) -> Epoch,
    ) -> BTreeMap<&'static str, RouterCount> {
        let mut counts: BTreeMap<_, RouterCount> = BTreeMap::new();
        for ((service, _), row) in &self.inner.lock().rows {
            let count = counts.entry(row.protocol).or_default();
            count.all += 1;
            let applied = row.applied.map(|(epoch, _, _)| epoch);
            count.behind += u64::from(applied.is_none_or(|applied| applied < newest(service)));
        }
        counts
    }
}

impl RouterEntry {
    /// Keeps only the highest epoch and revision, because the acknowledgement of an older table may
    /// arrive late.
    fn apply(&mut self, (epoch, revision): (Epoch, Revision)) {
        if self.applied.is_none_or(|(e, r, _)| (e, r) < (epoch, revision)) {
            self.applied = Some((epoch, revision, Instant::now()));
        }
    }
}

impl RouterRegistration {
    /// Records the epoch and revision that the router has applied.
    pub fn record_applied(&self, applied: (Epoch, Revision)) {
        if let Some(row) = self.routers.inner.lock().rows.get_mut(&self.key) {
            row.apply(applied);
        }
    }

    /// Sets the name that the router has reported.
    pub fn set_name(&self, name: &str) {
        if let Some(row) = self.routers.inner.lock().rows.get_mut(&self.key) {
            name.clone_into(&mut row.name);
        }
    }

    /// Records that the router rejected an update of this resource kind.
    pub fn record_rejected(&self, kind: &'static str, why: String) {
        if let Some(row) = self.routers.inner.lock().rows.get_mut(&self.key) {
            row.refused.insert(kind, why);
        }
    }

    /// Records that the router accepted an update of this resource kind.
    pub fn record_accepted(&self, kind: &'static str) {
        if let Some(row) = self.routers.inner.lock().rows.get_mut(&self.key) {
            row.refused.remove(kind);
        }
    }
}

impl Drop for RouterRegistration {
    fn drop(&mut self) {
        self.routers.inner.lock().rows.remove(&self.key);
    }
}
