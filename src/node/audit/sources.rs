//! Exchanges audit records between coordinators: fetches the records that this one lacks, and
//! checks that removing a member loses none.
//!
//! A joining coordinator receives only the newest records, the replicated window, with its
//! snapshot. Older records exist only in the other coordinators' local stores, so they would be
//! lost if coordinators were replaced one by one without copying them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use regent_core::id::NodeId;
use regent_core::state::ReplicatedState;
use regent_core::state::audit::AuditRecord as Record;
use regent_rpc::convert::audit::{record_from_proto, record_to_proto};
use regent_rpc::convert::status;
use regent_rpc::pb::raft::{AuditGap, AuditRecordsRequest, AuditRecordsResponse};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::cluster::leadership::Leadership;
use crate::cluster::peers::PeerConnections;
use crate::context::NodeContext;
use crate::history::{
    AuditRecordInventory, AuditRecordRange, MissingAuditRecordSource, records_lost_on_removal,
};

/// Timeout for fetching records. It allows for a thousand records over a slow link.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for querying which records a member has. It is short so that a dead member does not
/// delay its own removal.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks of what the remaining members have fetched.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Part of the caller's deadline that is reserved for the removal itself.
const REMOVAL_TIME_RESERVE: Duration = Duration::from_secs(1);

/// Supplies missing audit records from the replicated state and from other coordinators.
pub struct AuditRecordSources {
    state: Arc<RwLock<ReplicatedState>>,
    leadership: Leadership,
    peers: Arc<PeerConnections>,
    /// Id of the coordinator that last sent records. It is queried first, so that an unresponsive
    /// peer does not delay every fetch.
    last_sender: Arc<AtomicU64>,
}

impl MissingAuditRecordSource for AuditRecordSources {
    fn window_records(&self, missing: AuditRecordRange) -> Vec<Arc<Record>> {
        let state = self.state.read();
        let requested = missing.first..=missing.last;
        state
            .recent_audit_log()
            .records()
            .filter(|r| requested.contains(&r.number))
            .cloned()
            .collect()
    }

    fn peer_records(&self, missing: AuditRecordRange) -> BoxFuture<'static, Vec<Record>> {
        let (peers, mut members) = (self.peers.clone(), other_members(&self.leadership, None));
        let last_sender = self.last_sender.clone();
        let first = NodeId(last_sender.load(Ordering::Relaxed));
        members.sort_by_key(|(node, _)| *node != first);
        async move {
            // Query the members in turn, and stop at the first that has records.
            for (node, address) in members {
                let asked =
                    request_records(&peers, node, &address, missing.first, missing.last).await;
                let records: Result<Vec<_>, _> = match asked {
                    Ok(answer) => answer.records.into_iter().map(record_from_proto).collect(),
                    Err(status) => {
                        tracing::debug!(
                            %node,
                            %status,
                            "cannot fetch audit records from a coordinator"
                        );
                        continue;
                    }
                };
                match records {
                    Ok(records) if !records.is_empty() => {
                        last_sender.store(node.0, Ordering::Relaxed);
                        return records;
                    }
                    Ok(_) => {}
                    Err(error) => tracing::warn!(
                        %node,
                        %error,
                        "a coordinator sent malformed audit records; ignoring them"
                    ),
                }
            }
            Vec::new()
        }
        .boxed()
    }

    fn peer_inventories(&self) -> BoxFuture<'static, Vec<AuditRecordInventory>> {
        let (peers, members) = (self.peers.clone(), other_members(&self.leadership, None));
        async move {
            let asked =
                members.iter().map(|(id, address)| request_records(&peers, *id, address, 0, 0));
            join_all(asked).await.into_iter().flatten().map(inventory_from_proto).collect()
        }
        .boxed()
    }
}

/// Returns the id and address of every member other than this coordinator and `except`.
fn other_members(leadership: &Leadership, except: Option<NodeId>) -> Vec<(NodeId, String)> {
    let members = leadership.status().members.into_iter();
    let others =
        members.filter(|(id, _, _)| *id != leadership.own_node_id() && Some(*id) != except);
    others.map(|(id, member, _)| (id, member.address)).collect()
}

async fn request_records(
    peers: &PeerConnections,
    node: NodeId,
    address: &str,
    first: u64,
    last: u64,
) -> Result<AuditRecordsResponse, Status> {
    let mut client = peers
        .peer_client(node, address)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let within = if last == 0 { INVENTORY_TIMEOUT } else { FETCH_TIMEOUT };
    let request = peers.request(AuditRecordsRequest { first, last }, within);
    let asked = tokio::time::timeout(within, client.audit_records(request)).await;
    Ok(asked.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner())
}

impl NodeContext {
    /// Returns the source from which the local audit store fetches missing records.
    pub fn audit_record_sources(&self) -> AuditRecordSources {
        let (state, leadership) = (self.state.clone(), self.leadership.clone());
        AuditRecordSources {
            state,
            leadership,
            peers: self.peers.clone(),
            last_sender: Arc::default(),
        }
    }

    /// Serves another coordinator's request for audit records.
    ///
    /// # Errors
    /// Returns INTERNAL if the local store cannot be read.
    pub async fn serve_peer_audit_records(
        &self,
        ask: AuditRecordsRequest,
    ) -> Result<AuditRecordsResponse, Status> {
        let history = self.audit_history.clone();
        let read = regent_tasks::spawn_blocking(move || {
            let records = history.newest_within(ask.first, ask.last);
            (records, history.inventory())
        });
        let (records, AuditRecordInventory { kept_from, missing }) =
            read.await.map_err(|_| Status::internal("the stored audit log could not be read"))?;
        Ok(AuditRecordsResponse {
            records: records.iter().map(|record| record_to_proto(record)).collect(),
            missing: missing.iter().map(|m| AuditGap { first: m.first, last: m.last }).collect(),
            kept_from,
        })
    }

    /// Waits until other members have copied the audit records of `leaving`. A member that does not
    /// respond cannot supply its records, so it is not waited for.
    ///
    /// # Errors
    /// Returns FAILED_PRECONDITION, with the records that would be lost, if `until` comes first.
    pub async fn wait_for_audit_handover(
        &self,
        leaving: NodeId,
        until: Instant,
    ) -> Result<(), Status> {
        loop {
            let Some(lost) = self.records_only_on(leaving).await else { return Ok(()) };
            if Instant::now() + COPY_POLL_INTERVAL + REMOVAL_TIME_RESERVE >= until {
                let text = format!(
                    "records {} to {} of the audit log exist only on coordinator {leaving}; the \
                     other coordinators are still copying them",
                    lost.first, lost.last
                );
                let hint = "try again when the copy has finished; to remove the coordinator now \
                    and lose these records, stop it first";
                return Err(status::refused("audit_records", text, hint));
            }
            tokio::time::sleep(COPY_POLL_INTERVAL).await;
        }
    }

    /// Returns the first range of records that only `leaving` has, and that the other members would
    /// retain.
    async fn records_only_on(&self, leaving: NodeId) -> Option<AuditRecordRange> {
        let of_leaving = match leaving == self.node {
            true => self.audit_history.inventory(),
            false => {
                let (_, address) = other_members(&self.leadership, None)
                    .into_iter()
                    .find(|(id, _)| *id == leaving)?;
                inventory_from_proto(
                    request_records(&self.peers, leaving, &address, 0, 0).await.ok()?,
                )
            }
        };
        let staying = other_members(&self.leadership, Some(leaving));
        let asked =
            staying.iter().map(|(id, address)| request_records(&self.peers, *id, address, 0, 0));
        let mut missing = Vec::new();
        for answer in join_all(asked).await {
            match answer {
                Ok(answer) => missing.push(inventory_from_proto(answer).missing),
                // The member runs an older release without this call, so its records are unknown.
                Err(status) if status.code() == Code::Unimplemented => return None,
                Err(_) => {}
            }
        }
        if leaving != self.node {
            missing.push(self.audit_history.inventory().missing);
        }
        records_lost_on_removal(&of_leaving.unavailable_ranges(), &missing).first().copied()
    }
}

fn inventory_from_proto(answer: AuditRecordsResponse) -> AuditRecordInventory {
    let missing =
        answer.missing.iter().map(|gap| AuditRecordRange { first: gap.first, last: gap.last });
    AuditRecordInventory { kept_from: answer.kept_from, missing: missing.collect() }
}
