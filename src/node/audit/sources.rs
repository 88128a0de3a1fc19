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
use regent_core::state::State;
use regent_core::state::audit::AuditRecord as Record;
use regent_rpc::convert::audit::{record_in, record_out};
use regent_rpc::convert::status;
use regent_rpc::pb::raft::{AuditGap, AuditRecordsRequest, AuditRecordsResponse};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::context::NodeContext;
use crate::history::{Holding, Missing, RecordSource, only_with};
use crate::leadership::Leadership;
use crate::peers::Peers;

/// A thousand records over a slow line.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// What a member lacks; one that is dead must not hold up its own removal.
const LOOK_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two looks at what the others have fetched.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// Left of a caller's time for the removal itself.
const FOR_THE_REMOVAL: Duration = Duration::from_secs(1);

/// Where this node's history gets what it lacks.
pub struct Sources {
    state: Arc<RwLock<State>>,
    leadership: Leadership,
    peers: Arc<Peers>,
    /// The node that sent records last. It is asked first, or a silent peer would delay each fetch.
    last_sender: Arc<AtomicU64>,
}

impl RecordSource for Sources {
    fn window_records(&self, missing: Missing) -> Vec<Arc<Record>> {
        let state = self.state.read();
        let wanted = missing.first..=missing.last;
        state.audit().records().filter(|r| wanted.contains(&r.number)).cloned().collect()
    }

    fn peer_records(&self, missing: Missing) -> BoxFuture<'static, Vec<Record>> {
        let (peers, mut members) = (self.peers.clone(), others(&self.leadership, None));
        let last_sender = self.last_sender.clone();
        let first = NodeId(last_sender.load(Ordering::Relaxed));
        members.sort_by_key(|(node, _)| *node != first);
        async move {
            // One after the other: the first that has them is enough.
            for (node, address) in members {
                let asked = ask(&peers, node, &address, missing.first, missing.last).await;
                let records: Result<Vec<_>, _> = match asked {
                    Ok(answer) => answer.records.into_iter().map(record_in).collect(),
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

    fn peer_holdings(&self) -> BoxFuture<'static, Vec<Holding>> {
        let (peers, members) = (self.peers.clone(), others(&self.leadership, None));
        async move {
            let asked = members.iter().map(|(id, address)| ask(&peers, *id, address, 0, 0));
            join_all(asked).await.into_iter().flatten().map(holding).collect()
        }
        .boxed()
    }
}

/// All members but this node and `except`.
fn others(leadership: &Leadership, except: Option<NodeId>) -> Vec<(NodeId, String)> {
    let members = leadership.status().members.into_iter();
    let others = members.filter(|(id, _, _)| *id != leadership.node() && Some(*id) != except);
    others.map(|(id, member, _)| (id, member.address)).collect()
}

async fn ask(
    peers: &Peers,
    node: NodeId,
    address: &str,
    first: u64,
    last: u64,
) -> Result<AuditRecordsResponse, Status> {
    let mut client =
        peers.peer(node, address).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let within = if last == 0 { LOOK_TIMEOUT } else { FETCH_TIMEOUT };
    let request = peers.request(AuditRecordsRequest { first, last }, within);
    let asked = tokio::time::timeout(within, client.audit_records(request)).await;
    Ok(asked.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner())
}

impl NodeContext {
    /// Where this node's history gets what it lacks.
    pub fn sources(&self) -> Sources {
        let (state, leadership) = (self.state.clone(), self.leadership.clone());
        Sources { state, leadership, peers: self.peers.clone(), last_sender: Arc::default() }
    }

    /// Answers another node.
    ///
    /// # Errors
    /// INTERNAL when the history cannot be read.
    pub async fn audit_records(
        &self,
        ask: AuditRecordsRequest,
    ) -> Result<AuditRecordsResponse, Status> {
        let history = self.history.clone();
        let read = regent_tasks::spawn_blocking(move || {
            let records = history.newest_within(ask.first, ask.last);
            (records, history.holding())
        });
        let (records, Holding { kept_from, missing }) =
            read.await.map_err(|_| Status::internal("the stored audit log could not be read"))?;
        Ok(AuditRecordsResponse {
            records: records.iter().map(|record| record_out(record)).collect(),
            missing: missing.iter().map(|m| AuditGap { first: m.first, last: m.last }).collect(),
            kept_from,
        })
    }

    /// Waits until other members have the audit records that `leaving` has.
    ///
    /// # Errors
    /// FAILED_PRECONDITION names what would be lost, when `until` comes first. A node that does not answer
    /// can hand on nothing, and is removed without them.
    pub async fn keep_audit_records_of(
        &self,
        leaving: NodeId,
        until: Instant,
    ) -> Result<(), Status> {
        loop {
            let Some(lost) = self.lost_with(leaving).await else { return Ok(()) };
            if Instant::now() + LOOK_AGAIN + FOR_THE_REMOVAL >= until {
                let text = format!(
                    "records {} to {} of the audit log exist only on coordinator {leaving}; the \
                     other coordinators are still copying them",
                    lost.first, lost.last
                );
                let hint = "try again when the copy has finished; to remove the coordinator now \
                    and lose these records, stop it first";
                return Err(status::refused("audit_records", text, hint));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// The first records that no member but `leaving` has, and that the other members would keep.
    async fn lost_with(&self, leaving: NodeId) -> Option<Missing> {
        let of_leaving = match leaving == self.node {
            true => self.history.holding(),
            false => {
                let (_, address) =
                    others(&self.leadership, None).into_iter().find(|(id, _)| *id == leaving)?;
                holding(ask(&self.peers, leaving, &address, 0, 0).await.ok()?)
            }
        };
        let staying = others(&self.leadership, Some(leaving));
        let asked = staying.iter().map(|(id, address)| ask(&self.peers, *id, address, 0, 0));
        let mut missing = Vec::new();
        for answer in join_all(asked).await {
            match answer {
                Ok(answer) => missing.push(holding(answer).missing),
                // Of a release that does not hand on records: nothing is known of what it has.
                Err(status) if status.code() == Code::Unimplemented => return None,
                Err(_) => {}
            }
        }
        if leaving != self.node {
            missing.push(self.history.holding().missing);
        }
        only_with(&of_leaving.lacking(), &missing).first().copied()
    }
}

fn holding(answer: AuditRecordsResponse) -> Holding {
    let missing = answer.missing.iter().map(|gap| Missing { first: gap.first, last: gap.last });
    Holding { kept_from: answer.kept_from, missing: missing.collect() }
}
