//! The facts from which the Sentinel port computes its replies and events.

use regent_core::id::{InstanceName, NodeId, ServiceName};
use regent_core::route::table::Routes;

/// Supplies this coordinator's current knowledge to a Sentinel session.
pub(super) trait SentinelSource {
    fn names(&self) -> Vec<ServiceName>;
    fn service(&self, name: &ServiceName) -> Option<ServiceView>;
    fn cluster(&self) -> ClusterView;
}

/// A standby, or another coordinator's Sentinel port.
#[derive(Clone)]
pub(super) struct ListedServer {
    /// `host:port` for clients.
    pub address: String,
    pub is_up: bool,
}

#[derive(Clone)]
pub(super) struct ServiceView {
    pub name: ServiceName,
    /// A number that grows with each new primary.
    pub epoch: u64,
    /// The primary's address. `None` while the service has no write route on this coordinator.
    pub primary: Option<String>,
    pub standbys: Vec<ListedServer>,
}

#[derive(Clone)]
pub(super) struct ClusterView {
    pub own: NodeId,
    pub port: u16,
    pub uptime_s: u64,
    /// The other coordinators that have reported a Sentinel port which clients can use.
    pub peers: Vec<(NodeId, ListedServer)>,
    /// Number of other coordinators, with or without a Sentinel port.
    pub other_count: usize,
    /// Number of voters that a decision needs.
    pub majority: usize,
    /// Number of voters that have answered recently, including this coordinator if it votes.
    pub answering_voter_count: usize,
}

impl ServiceView {
    /// `has_agent` tells whether the agent of an instance has a session.
    ///
    /// The read routes keep a standby whose agent is silent, because routers run their own health
    /// checks. Sentinel clients rely on the flags instead, so such a standby counts as down here.
    pub fn new(routes: &Routes, has_agent: impl Fn(&InstanceName) -> bool) -> Self {
        let primary = routes.write.primary();
        // Without a write route, an instance outside the read routes could be the primary.
        let listed = if primary.is_some() { &routes.all } else { &routes.reads };
        let standbys = listed
            .iter()
            .filter(|one| one.weight > 0 && Some(&one.instance) != primary.map(|it| &it.instance))
            .map(|one| ListedServer {
                address: one.address.clone(),
                is_up: routes.reads.contains(one) && has_agent(&one.instance),
            });
        Self {
            name: routes.service.clone(),
            epoch: routes.epoch.revision.0,
            primary: primary.map(|one| one.address.clone()),
            standbys: standbys.collect(),
        }
    }

    /// Returns the primary's host and port, or Sentinel's notation for an unknown address.
    pub fn primary_host_and_port(&self) -> [&str; 2] {
        self.primary.as_deref().map_or(["?", "0"], host_and_port)
    }
}

pub(super) fn host_and_port(address: &str) -> [&str; 2] {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    [host.trim_matches(['[', ']']), port]
}

/// Returns a coordinator's id, padded to the 40 characters of a Sentinel's id.
pub(super) fn sentinel_id(node: NodeId) -> String {
    format!("{:040}", node.0)
}
