//! `regent.raft.v1.RaftService`: Raft's own RPCs, which only coordinators may call.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use regent_raft::api::{RpcKind, TransportError};
use regent_rpc::convert::status::{self, rule};
use regent_rpc::pb::raft::raft_service_server::RaftService;
use regent_rpc::pb::raft::{RaftAnswer, RaftCall, SnapshotChunk};
use regent_rpc::pb::v1::answer::Outcome;
use regent_rpc::pb::v1::{Answer, AnswerBatch, Call, CallBatch};
use tonic::{Request, Response, Status, Streaming};

use super::guard::disk_rollback_status;
use super::mux;
use super::peer_exit::PeerStreamGuard;
use crate::cluster::admission::PeerStreamPermit;
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

/// Maximum size of an incoming snapshot. A million sessions and a full audit window are far
/// smaller.
const MAX_SNAPSHOT_BYTES: usize = 4 * 1024 * 1024 * 1024;

/// Maximum number of pending heartbeats from one leader. A leader sends the next one only after the
/// last has completed or timed out.
const MAX_HEARTBEATS: usize = 64;

pub struct RaftHandler(pub Arc<NodeContext>);

impl RaftHandler {
    /// Wraps `message` in a response whose metadata identifies this coordinator's process
    /// incarnation.
    fn identified_response<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        self.0.peers.add_identity_headers(response.metadata_mut());
        response
    }

    /// Checks that the sender is an admitted coordinator.
    fn authorize_sender<T>(&self, request: &Request<T>) -> Result<PeerStreamPermit, Status> {
        self.0.authorize_coordinator(request)
    }
}

fn unavailable_status(error: TransportError) -> Status {
    status::unavailable(rule::NOT_READY, error.0, RETRY_AFTER)
}

#[regent_boxed::boxed]
impl RaftService for RaftHandler {
    type HeartbeatStream = BoxStream<'static, Result<AnswerBatch, Status>>;
    type StreamAppendStream = BoxStream<'static, Result<RaftAnswer, Status>>;

    async fn call(&self, request: Request<RaftCall>) -> Result<Response<RaftAnswer>, Status> {
        self.authorize_sender(&request)?;
        let RaftCall { kind, body } = request.into_inner();
        let kind = RpcKind::from_wire(kind)
            .ok_or_else(|| Status::unimplemented(format!("unknown Raft call {kind}")))?;
        let body =
            self.0.consensus.handle_unary_rpc(kind, body).await.map_err(unavailable_status)?;
        Ok(self.identified_response(RaftAnswer { body }))
    }

    async fn heartbeat(
        &self,
        request: Request<Streaming<CallBatch>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let mut sender = self.authorize_sender(&request)?;
        let stream = PeerStreamGuard::new(&self.0, sender.node());
        let judge = move || {
            let _lives = &stream;
            sender.revalidate().map_err(|why| {
                tracing::warn!(
                    from = %sender.node(),
                    why,
                    "another coordinator's process is no longer accepted as part of the cluster; \
                     closing its heartbeat stream"
                );
                disk_rollback_status(why)
            })
        };
        let context = self.0.clone();
        let act = move |call: Call| {
            let context = context.clone();
            let work = async move {
                let answer =
                    context.consensus.handle_unary_rpc(RpcKind::Append, call.request).await;
                let outcome = match answer {
                    Ok(body) => Outcome::Response(body),
                    Err(error) => mux::failure_outcome(&unavailable_status(error), String::new()),
                };
                Answer { id: call.id, outcome: Some(outcome) }
            };
            work.boxed()
        };
        let answers = mux::serve(request.into_inner(), MAX_HEARTBEATS, judge, act);
        Ok(self.identified_response(answers))
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<RaftAnswer>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        let sender = self.authorize_sender(&request)?;
        // If the stream breaks, the sender opens a new one and resumes. The stream also ends if the
        // sending process is no longer admitted, and that process cannot open another.
        let input = request.into_inner().scan(sender, |sender, message| {
            std::future::ready(match sender.revalidate() {
                Ok(()) => message.ok().map(|message| message.body),
                Err(why) => {
                    tracing::warn!(
                        from = %sender.node(),
                        why,
                        "another coordinator's process is no longer accepted as part of the \
                         cluster; closing its Raft replication stream"
                    );
                    None
                }
            })
        });
        let answers = self.0.consensus.handle_append_stream(input.boxed());
        let answers = answers.map(|answer| match answer {
            Ok(body) => Ok(RaftAnswer { body }),
            Err(error) => Err(unavailable_status(error)),
        });
        Ok(self.identified_response(answers.boxed()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftAnswer>, Status> {
        let mut sender = self.authorize_sender(&request)?;
        let from = sender.node();
        let mut chunks = request.into_inner();
        let Some(first) = chunks.message().await? else {
            return Err(Status::invalid_argument(
                "the first message of a snapshot must be its header",
            ));
        };
        let mut data: Vec<u8> = first.data.into();
        while let Some(chunk) = chunks.message().await? {
            if data.len() + chunk.data.len() > MAX_SNAPSHOT_BYTES {
                return Err(Status::resource_exhausted("the snapshot is too large"));
            }
            data.extend_from_slice(&chunk.data);
        }
        sender.revalidate().map_err(disk_rollback_status)?;
        tracing::info!(%from, bytes = data.len(), "installing a Raft snapshot");
        let head: Bytes = first.head;
        let body =
            self.0.consensus.handle_snapshot(head, data).await.map_err(unavailable_status)?;
        Ok(self.identified_response(RaftAnswer { body }))
    }
}
