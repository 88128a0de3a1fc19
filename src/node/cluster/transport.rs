//! Implements Raft's [`regent_raft::api::Transport`] over gRPC.
//!
//! Each response is checked against what is known of the sender's disk. A response from a
//! rolled-back disk is discarded, because that coordinator has forgotten votes and entries.
//! Failures are reported with a minimum delay, because a stopped coordinator refuses connections
//! within microseconds and immediate retries would spin.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, Stream, StreamExt as _};
use regent_core::id::NodeId;
use regent_raft::api::{RaftMember, RpcKind, Transport, TransportError};
use regent_raft::durable_position::promised_position;
use regent_rpc::limits::SNAPSHOT_CHUNK_BYTES;
use regent_rpc::mux::{Mux, MuxLimits, MuxOutcome, MuxRequest};
use regent_rpc::pb::raft::{RaftAnswer, RaftCall, SnapshotChunk};
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::cluster::admission::VotingAdmission;
use crate::cluster::peers::{ConnectionClass, PeerConnections};

/// Minimum time from the start of a call until its failure is reported. It is well below any
/// heartbeat interval.
const MIN_FAILURE_DELAY: Duration = Duration::from_millis(10);
/// Longest wait for a replication stream to open, dialling included.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Batching limits of the heartbeat stream. Queued heartbeats are sent together, and each has a few
/// dozen bytes.
const HEARTBEAT_LIMITS: MuxLimits = MuxLimits { batch_bytes: 64 * 1024, max_in_flight: 48 };

/// Sends Raft RPCs over mTLS channels.
pub struct GrpcTransport {
    peers: Arc<PeerConnections>,
    admission: Arc<VotingAdmission>,
}

impl GrpcTransport {
    /// Creates a transport that sends through `peers`, and validates each responder with
    /// `admission`.
    pub fn new(peers: Arc<PeerConnections>, admission: Arc<VotingAdmission>) -> Self {
        Self { peers, admission }
    }
}

impl GrpcTransport {
    /// Sends a heartbeat, which is an append request outside the replication stream.
    fn heartbeat(
        &self,
        to: NodeId,
        member: &RaftMember,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let began = Instant::now();
        let stream = self.peers.heartbeat_stream(to, &member.address, || {
            self.open_heartbeats(to, member.address.clone())
        });
        let asked = stream.call(MuxRequest::new("", body, began + ttl));
        let admission = self.admission.clone();
        async move {
            // Enforce the timeout locally, because a frozen peer ignores the deadline in the call.
            let body = match tokio::time::timeout(ttl, asked).await {
                Ok(MuxOutcome::Answer(Ok(body))) => body,
                Ok(
                    MuxOutcome::Answer(Err(why)) | MuxOutcome::Lost(why) | MuxOutcome::NotSent(why),
                ) => {
                    return Err(delayed_error(began, to, why.message().to_owned()).await);
                }
                Err(_) => return Err(delayed_error(began, to, "no answer in time".into()).await),
            };
            if let Some(held) = promised_position(RpcKind::Append, &body) {
                admission.record_acknowledged(to, held);
            }
            Ok(body)
        }
        .boxed()
    }

    fn open_heartbeats(&self, to: NodeId, address: String) -> Mux {
        let (peers, admission) = (self.peers.clone(), self.admission.clone());
        Mux::start(HEARTBEAT_LIMITS, move |requests| async move {
            let client = peers.raft_client(to, &address, ConnectionClass::Raft);
            let mut client = client.map_err(|bad| Status::internal(bad.to_string()))?;
            let answers = client.heartbeat(peers.stream_request(requests)).await?;
            let mut pass = admission
                .admit_stream(to, answers.metadata())
                .map_err(Status::failed_precondition)?;
            // Discard acknowledgements from a process that is no longer admitted for its
            // coordinator id.
            let judged = move |batch| match pass.revalidate() {
                Ok(()) => batch,
                Err(why) => Err(Status::failed_precondition(why)),
            };
            Ok(answers.into_inner().map(judged))
        })
    }
}

/// Waits until [`MIN_FAILURE_DELAY`] has passed since `began`, then returns the error.
async fn delayed_error(began: Instant, to: NodeId, problem: String) -> TransportError {
    tokio::time::sleep_until(began + MIN_FAILURE_DELAY).await;
    TransportError(format!("coordinator {to}: {problem}"))
}

/// The requests of a replication stream. A type of its own, because the compiler cannot prove a
/// boxed stream inside an async block to be `'static`.
struct AppendRequestStream(BoxStream<'static, Bytes>);

impl Stream for AppendRequestStream {
    type Item = RaftAnswer;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<RaftAnswer>> {
        self.0.as_mut().poll_next(cx).map(|body| body.map(|body| RaftAnswer { body }))
    }
}

fn body(answer: Result<RaftAnswer, Status>) -> Result<Bytes, TransportError> {
    answer.map(|answer| answer.body).map_err(|status| TransportError(status.message().to_owned()))
}

fn check_responder(
    admission: &VotingAdmission,
    to: NodeId,
    metadata: &MetadataMap,
) -> Result<(), String> {
    admission.validate_metadata(to, metadata)
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        to: NodeId,
        member: &RaftMember,
        kind: RpcKind,
        body: Bytes,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        if kind == RpcKind::Append {
            return self.heartbeat(to, member, body, ttl);
        }
        let client = self.peers.raft_client(to, &member.address, ConnectionClass::Raft);
        let request = self.peers.request(RaftCall { kind: kind as u32, body }, ttl);
        let admission = self.admission.clone();
        async move {
            let began = Instant::now();
            let mut client = match client {
                Ok(client) => client,
                Err(bad) => return Err(delayed_error(began, to, bad.to_string()).await),
            };
            // Enforce the timeout locally too, because a frozen peer ignores the deadline in the
            // header.
            let answer = match tokio::time::timeout(ttl, client.call(request)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(status)) => {
                    return Err(delayed_error(began, to, status.message().to_owned()).await);
                }
                Err(_) => return Err(delayed_error(began, to, "no answer in time".into()).await),
            };
            if let Err(problem) = check_responder(&admission, to, answer.metadata()) {
                return Err(delayed_error(began, to, problem).await);
            }
            let body = answer.into_inner().body;
            if let Some(held) = promised_position(kind, &body) {
                admission.record_acknowledged(to, held);
            }
            Ok(body)
        }
        .boxed()
    }

    fn stream_append(
        &self,
        to: NodeId,
        member: &RaftMember,
        input: BoxStream<'static, Bytes>,
    ) -> Option<
        BoxFuture<
            'static,
            Result<BoxStream<'static, Result<Bytes, TransportError>>, TransportError>,
        >,
    > {
        let client = self.peers.raft_client(to, &member.address, ConnectionClass::Raft);
        let request = self.peers.stream_request(AppendRequestStream(input));
        let admission = self.admission.clone();
        Some(
            async move {
                let began = Instant::now();
                let mut client = match client {
                    Ok(client) => client,
                    Err(bad) => return Err(delayed_error(began, to, bad.to_string()).await),
                };
                let open = tokio::time::timeout(STREAM_OPEN_TIMEOUT, client.stream_append(request));
                let answers = match open.await {
                    Ok(Ok(answers)) => answers,
                    Ok(Err(status)) => {
                        return Err(delayed_error(began, to, status.message().to_owned()).await);
                    }
                    Err(_) => {
                        return Err(
                            delayed_error(began, to, "timed out opening a stream".into()).await
                        );
                    }
                };
                let mut pass = match admission.admit_stream(to, answers.metadata()) {
                    Ok(pass) => pass,
                    Err(problem) => return Err(delayed_error(began, to, problem).await),
                };
                // Discard acknowledgements from a process that is no longer admitted for its
                // coordinator id.
                let judged = move |answer| match pass.revalidate() {
                    Ok(()) => body(answer),
                    Err(why) => Err(TransportError(format!("coordinator {to}: {why}"))),
                };
                Ok(answers.into_inner().map(judged).boxed())
            }
            .boxed(),
        )
    }

    fn snapshot(
        &self,
        to: NodeId,
        member: &RaftMember,
        head: Bytes,
        data: Arc<Vec<u8>>,
        ttl: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let client = self.peers.raft_client(to, &member.address, ConnectionClass::Bulk);
        let request = self.peers.request(chunks(head, data), ttl);
        let admission = self.admission.clone();
        async move {
            let began = Instant::now();
            let mut client = match client {
                Ok(client) => client,
                Err(bad) => return Err(delayed_error(began, to, bad.to_string()).await),
            };
            let answer = match tokio::time::timeout(ttl, client.install_snapshot(request)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(status)) => {
                    return Err(delayed_error(began, to, status.message().to_owned()).await);
                }
                Err(_) => {
                    return Err(delayed_error(
                        began,
                        to,
                        "timed out sending the Raft snapshot".into(),
                    )
                    .await);
                }
            };
            match check_responder(&admission, to, answer.metadata()) {
                Ok(()) => Ok(answer.into_inner().body),
                Err(problem) => Err(delayed_error(began, to, problem).await),
            }
        }
        .boxed()
    }
}

/// Streams a snapshot as its header followed by data chunks. Each chunk is copied only when it is
/// polled.
fn chunks(head: Bytes, data: Arc<Vec<u8>>) -> impl Stream<Item = SnapshotChunk> + Send {
    let first = futures::stream::once(async move { SnapshotChunk { head, data: Bytes::new() } });
    let rest = futures::stream::unfold(0usize, move |at| {
        let end = (at + SNAPSHOT_CHUNK_BYTES).min(data.len());
        let piece = (at < end).then(|| Bytes::copy_from_slice(&data[at..end]));
        async move { piece.map(|data| (SnapshotChunk { head: Bytes::new(), data }, end)) }
    });
    first.chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_snapshot_travels_in_chunks_and_arrives_whole() {
        let data: Vec<u8> = (0..SNAPSHOT_CHUNK_BYTES * 2 + 3).map(|i| i as u8).collect();
        let sent: Vec<_> =
            chunks(Bytes::from_static(b"head"), Arc::new(data.clone())).collect().await;
        assert_eq!(sent.len(), 4);
        assert_eq!(sent[0].head.as_ref(), b"head");
        let back: Vec<u8> = sent[1..].iter().flat_map(|c| c.data.to_vec()).collect();
        assert!(back == data);
    }
}
