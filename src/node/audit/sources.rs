//! Audit records among nodes: what this one lacks, and what would be lost with a member that leaves.
//!
//! A node that joins gets the replicated window with its snapshot; all older records exist only in the
//! histories of the nodes that were there. Nodes that are replaced one by one must hand them on, or the
//! beginning of the chain is gone.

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

use crate::context::NodeContext;
use crate::history::{RecordInventory, RecordRange, RecordSource, lost_on_removal};
use crate::leadership::Leadership;
use crate::peers::PeerConnections;

/// A thousand records over a slow line.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// What a member lacks; one that is dead must not hold up its own removal.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two looks at what the others have fetched.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Left of a caller's time for the removal itself.
const REMOVAL_TIME_RESERVE: Duration = Duration::from_secs(1);

/// Where this node's history gets what it lacks.
pub struct AuditRecordSources {
    state: Arc<RwLock<ReplicatedState>>,
    leadership: Leadership,
    peers: Arc<PeerConnections>,
    /// The node that sent records last. It is asked first, or a silent peer would delay each fetch.
    last_sender: Arc<AtomicU64>,
}

impl RecordSource for AuditRecordSources {
    fn window_records(&self, missing: RecordRange) -> Vec<Arc<Record>> {
        let state = self.state.read();
        let requested = missing.first..=missing.last;
        state.audit().records().filter(|r| requested.contains(&r.number)).cloned().collect()
    }

    fn peer_records(&self, missing: RecordRange) -> BoxFuture<'static, Vec<Record>> {
        let (peers, mut members) = (self.peers.clone(), other_members(&self.leadership, None));
        let last_sender = self.last_sender.clone();
        let first = NodeId(last_sender.load(Ordering::Relaxed));
        members.sort_by_key(|(node, _)| *node != first);
        async move {
            // One after the other: the first that has them is enough.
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

    fn peer_inventories(&self) -> BoxFuture<'static, Vec<RecordInventory>> {
        let (peers, members) = (self.peers.clone(), other_members(&self.leadership, None));
        async move {
            let asked =
                members.iter().map(|(id, address)| request_records(&peers, *id, address, 0, 0));
            join_all(asked).await.into_iter().flatten().map(inventory_from_proto).collect()
        }
        .boxed()
    }
}

/// All members but this node and `except`.
fn other_members(leadership: &Leadership, except: Option<NodeId>) -> Vec<(NodeId, String)> {
    let members = leadership.status().members.into_iter();
    let others = members.filter(|(id, _, _)| *id != leadership.node() && Some(*id) != except);
    others.map(|(id, member, _)| (id, member.address)).collect()
}

async fn request_records(
    peers: &PeerConnections,
    node: NodeId,
    address: &str,
    first: u64,
    last: u64,
) -> Result<AuditRecordsResponse, Status> {
    let mut client =
        peers.peer(node, address).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let within = if last == 0 { INVENTORY_TIMEOUT } else { FETCH_TIMEOUT };
    let request = peers.request(AuditRecordsRequest { first, last }, within);
    let asked = tokio::time::timeout(within, client.audit_records(request)).await;
    Ok(asked.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner())
}

impl NodeContext {
    /// Where this node's history gets what it lacks.
    pub fn audit_record_sources(&self) -> AuditRecordSources {
        let (state, leadership) = (self.state.clone(), self.leadership.clone());
        AuditRecordSources {
            state,
            leadership,
            peers: self.peers.clone(),
            last_sender: Arc::default(),
        }
    }

    /// Answers another node.
    ///
    /// # Errors
    /// INTERNAL when the history cannot be read.
    pub async fn audit_records(
        &self,
        ask: AuditRecordsRequest,
    ) -> Result<AuditRecordsResponse, Status> {
        let history = self.audit_history.clone();
        let read = regent_tasks::spawn_blocking(move || {
            let records = history.newest_within(ask.first, ask.last);
            (records, history.inventory())
        });
        let (records, RecordInventory { kept_from, missing }) =
            read.await.map_err(|_| Status::internal("the stored audit log could not be read"))?;
        Ok(AuditRecordsResponse {
            records: records.iter().map(|record| record_to_proto(record)).collect(),
            missing: missing.iter().map(|m| AuditGap { first: m.first, last: m.last }).collect(),
            kept_from,
        })
    }

    /// Waits until other members have the audit records that `leaving` has.
    ///
    /// # Errors
    /// FAILED_PRECONDITION names what would be lost, when `until` comes first. A node that does not answer
    /// can hand on nothing, and is removed without them.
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

    /// The first records that no member but `leaving` has, and that the other members would keep.
    async fn records_only_on(&self, leaving: NodeId) -> Option<RecordRange> {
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
                // Of a release that does not hand on records: nothing is known of what it has.
                Err(status) if status.code() == Code::Unimplemented => return None,
                Err(_) => {}
            }
        }
        if leaving != self.node {
            missing.push(self.audit_history.inventory().missing);
        }
        lost_on_removal(&of_leaving.lacking(), &missing).first().copied()
    }
}

fn inventory_from_proto(answer: AuditRecordsResponse) -> RecordInventory {
    let missing = answer.missing.iter().map(|gap| RecordRange { first: gap.first, last: gap.last });
    RecordInventory { kept_from: answer.kept_from, missing: missing.collect() }
}
