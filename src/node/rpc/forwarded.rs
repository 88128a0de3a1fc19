//! The Raft leader's side of the stream over which a follower forwards proposals.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::BoxStream;
use regent_core::command::CommandEntry;
use regent_core::id::NodeId;
use regent_core::limits::MAX_ENTRY_BYTES;
use regent_rpc::pb::v1::answer::Outcome;
use regent_rpc::pb::v1::{Answer, AnswerBatch, Call, CallBatch};
use tokio::time::Instant;
use tonic::{Status, Streaming};
use tracing::Instrument as _;

use super::guard::{MAX_DEADLINE, disk_rollback_status};
use super::mux;
use crate::cluster::admission::PeerStreamPermit;
use crate::context::NodeContext;
use crate::telemetry::request::{RequestId, forwarded_span};

/// Maximum number of pending proposals per follower.
const MAX_PENDING_PROPOSALS: usize = 8_192;

/// Proposes the entries that `from` sends. The response stream ends once the follower stops sending
/// and every entry has a reply.
pub fn serve(
    context: &Arc<NodeContext>,
    mut from: PeerStreamPermit,
    calls: Streaming<CallBatch>,
) -> BoxStream<'static, Result<AnswerBatch, Status>> {
    let (context, node) = (context.clone(), from.node());
    let judge = move || {
        from.revalidate().map_err(|why| {
            tracing::warn!(
                from = %from.node(),
                why,
                "another coordinator's process is no longer accepted as part of the cluster; \
                 closing its stream of forwarded requests"
            );
            disk_rollback_status(why)
        })
    };
    mux::serve(calls, MAX_PENDING_PROPOSALS, judge, move |call| {
        let id = RequestId::from_message_field(&call.request_id);
        let span = forwarded_span(&id, node);
        propose(context.clone(), node, call).instrument(span).boxed()
    })
}

async fn propose(context: Arc<NodeContext>, from: NodeId, call: Call) -> Answer {
    let Call { id, ttl_ms, request: entry, .. } = call;
    let ttl = Duration::from_millis(ttl_ms.into()).min(MAX_DEADLINE);
    // The sender has validated the entry, but check again so that a damaged one cannot enter the
    // Raft log.
    let outcome = if entry.len() > MAX_ENTRY_BYTES || CommandEntry::decode(&entry).is_err() {
        tracing::error!(
            %from,
            bytes = entry.len(),
            "another coordinator forwarded a change that cannot be decoded; rejecting the change"
        );
        mux::failure_outcome(
            &Status::invalid_argument("the Raft log entry cannot be decoded"),
            String::new(),
        )
    } else {
        match context.proposer.propose_as_leader(entry, Instant::now() + ttl).await {
            Ok(reply) => Outcome::Response(reply.encode_for_forwarding().into()),
            Err(status) => {
                tracing::debug!(
                    code = ?status.code(),
                    why = status.message(),
                    "a change forwarded by another coordinator failed"
                );
                mux::failure_outcome(&status, String::new())
            }
        }
    };
    Answer { id, outcome: Some(outcome) }
}
