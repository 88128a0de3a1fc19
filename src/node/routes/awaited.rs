//! Collects from all coordinators which route revision each router has applied. The Raft leader
//! polls this while an operation waits for routers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::decide::facts::RouterProgress;
use regent_core::id::{NodeId, Revision, ServiceName};
use regent_core::role::RoleChangePhase;
use regent_core::state::ReplicatedState;
use regent_rpc::pb::raft::RoutersRequest;
use regent_rpc::pb::v1;

use crate::context::NodeContext;

/// Timeout for another coordinator to list its routers.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// Poll interval while a switchover is blocked on routers.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Poll interval while only the completion of an operation waits for routers.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the services whose operation waits for routers, each with `true` if it is blocked in the
/// drain phase.
fn services_awaiting_routers(state: &ReplicatedState) -> BTreeMap<ServiceName, bool> {
    let waits = |name: &ServiceName| {
        let id = state.roles().get(name)?.operation?;
        let row = state.operations().get(&(name.clone(), id))?;
        let waits = matches!(row.phase, RoleChangePhase::Drain | RoleChangePhase::Repair);
        waits.then_some(row.phase == RoleChangePhase::Drain)
    };
    // This runs after each change of a role, so other services must cost no lookup.
    let services =
        state.services().iter().filter(|(_, row)| row.spec.policy.await_routers.percent > 0);
    services.filter_map(|(name, _)| Some((name.clone(), waits(name)?))).collect()
}

impl NodeContext {
    /// Returns the routers that watch `service` on all coordinators, and the ids of the
    /// coordinators that did not respond.
    pub async fn list_routers(&self, service: &ServiceName) -> (Vec<v1::Router>, Vec<u64>) {
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(id, _, _)| *id != self.node);
        let asked =
            others.map(|(id, member, _)| self.fetch_peer_routers(*id, &member.address, service));
        let answers = join_all(asked).await;
        let mut routers = self.routers.list_for_service(service, self.node.0);
        let mut silent_nodes = Vec::new();
        for (node, answer) in answers {
            match answer {
                Some(there) => routers.extend(there),
                None => silent_nodes.push(node.0),
            }
        }
        (routers, silent_nodes)
    }

    /// Lists one coordinator's routers. The list is `None` if that coordinator does not respond.
    async fn fetch_peer_routers(
        &self,
        node: NodeId,
        address: &str,
        service: &ServiceName,
    ) -> (NodeId, Option<Vec<v1::Router>>) {
        let answer = async {
            let mut peer = self.peers.peer_client(node, address).ok()?;
            let message = RoutersRequest { service: service.to_string() };
            let request = self.peers.request(message, PEER_TIMEOUT);
            let answer = tokio::time::timeout(PEER_TIMEOUT, peer.routers(request)).await;
            Some(answer.ok()?.ok()?.into_inner().routers)
        };
        (node, answer.await)
    }

    /// Reports the progress of awaited routers to the leader's decision logic, until the
    /// coordinator stops.
    pub async fn report_router_progress_forever(self: Arc<Self>) {
        loop {
            let term = self.leadership.status();
            let term = term.is_leader.then_some(term.term);
            let waits = match term {
                Some(_) => services_awaiting_routers(&self.state.read()),
                None => BTreeMap::new(),
            };
            self.observations.retain_routers(|service| waits.contains_key(service));
            let asked = waits.keys().map(|service| self.refresh_router_progress(service));
            futures::future::join_all(asked).await;
            let is_blocked = waits.values().any(|is_blocked| *is_blocked);
            let rest = if is_blocked { DRAIN_POLL_INTERVAL } else { REPAIR_POLL_INTERVAL };
            tokio::select! {
                () = tokio::time::sleep(rest), if !waits.is_empty() => {}
                () = self.service_rows.wait_for_row_change_for_routers() => {}
                () = self.leadership.wait_for_term_change(term) => {}
            }
        }
    }

    async fn refresh_router_progress(&self, service: &ServiceName) {
        let (routers, silent) = self.list_routers(service).await;
        let applied = routers.iter().map(|router| Revision(router.revision)).collect();
        self.observations
            .record_routers(service, RouterProgress { applied, silent_coordinators: silent.len() });
    }
}
