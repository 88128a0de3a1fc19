//! Implements openraft's network traits on top of a [`Transport`].
//!
//! Replication uses one pipelined stream per member. Heartbeats and votes are separate calls, so
//! that they never wait behind entries. Failures must not return immediately, because openraft
//! would retry in a busy loop.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    RPCOption, RaftNetworkFactory, stream_append_sequential, v2::RaftNetworkV2,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use regent_core::id::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::api::{RaftMember, RpcKind, Transport, TransportError};
use crate::config::ConsensusConfig;
use crate::elections::ElectionBackoff;
use crate::followers::{FollowerTracker, ProgressAtSend};
use crate::machine::SnapshotData;
use crate::types::{RaftVote, Snapshot, Types};
use crate::wire::{self, AppendEntriesResponse};

/// How long a request that only advances the commit index is delayed, so that the next entries can
/// carry the index instead. This saves a second round trip per write under load. Followers learn of
/// the last commit of a burst this much later, unless they use ReadIndex.
const COMMIT_COALESCE_DELAY: Duration = Duration::from_millis(1);

/// Creates a [`RaftLink`] for each member.
pub(crate) struct RaftLinkFactory {
    pub transport: Arc<dyn Transport>,
    pub followers: Arc<FollowerTracker>,
    pub elections: Arc<ElectionBackoff>,
    /// A replication stream is abandoned if a request stays unanswered for this long.
    pub stall_timeout: Duration,
    /// Timeout of a heartbeat. openraft suggests one interval, but also counts later responses. A
    /// leader without responses assumes that it has lost its quorum, so a short timeout would
    /// change the leader whenever the hosts are slow.
    pub heartbeat_timeout: Duration,
    pub snapshot_timeout: Duration,
}

impl RaftLinkFactory {
    fn link(&self, target: u64, member: &RaftMember, uses_streaming: bool) -> RaftLink {
        RaftLink {
            transport: self.transport.clone(),
            followers: self.followers.clone(),
            elections: self.elections.clone(),
            to: NodeId(target),
            member: member.clone(),
            uses_streaming,
            stall_timeout: self.stall_timeout,
            heartbeat_timeout: self.heartbeat_timeout,
            snapshot_timeout: self.snapshot_timeout,
        }
    }
}

impl RaftNetworkFactory<Types> for RaftLinkFactory {
    type Network = RaftLink;

    async fn new_client(&mut self, target: u64, node: &RaftMember) -> RaftLink {
        self.link(target, node, true)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftMember) -> RaftLink {
        self.link(target, node, false)
    }
}

/// The Raft RPC client for one other member.
pub(crate) struct RaftLink {
    transport: Arc<dyn Transport>,
    followers: Arc<FollowerTracker>,
    elections: Arc<ElectionBackoff>,
    to: NodeId,
    member: RaftMember,
    /// Whether appends use a pipelined stream. False for the link that sends heartbeats.
    uses_streaming: bool,
    stall_timeout: Duration,
    heartbeat_timeout: Duration,
    snapshot_timeout: Duration,
}

type RpcResult<T> = Result<T, RPCError<Types>>;
type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
type AppendResponses<'a> = Pin<Box<dyn Stream<Item = RpcResult<AppendResult<Types>>> + Send + 'a>>;

fn unreachable(error: impl std::fmt::Display) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

impl RaftLink {
    /// Makes one unary call, and enforces `ttl` even if the transport does not.
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: RpcKind,
        request: &Q,
        ttl: Duration,
    ) -> RpcResult<A> {
        let body = wire::encode(request);
        let call = self.transport.call(self.to, &self.member, kind, body, ttl);
        let answer = tokio::time::timeout(ttl, call)
            .await
            .map_err(|_| unreachable(format!("{kind}: no answer within {ttl:?}")))?
            .map_err(unreachable)?;
        wire::decode(&answer).map_err(unreachable)
    }

    /// Requests a vote or a pre-vote. The timeout may exceed `usual`, because openraft also counts
    /// late responses.
    async fn request_vote(
        &self,
        kind: RpcKind,
        request: VoteRequest<Types>,
        usual: Duration,
    ) -> RpcResult<VoteResponse<Types>> {
        let (began, ttl) = (Instant::now(), self.elections.vote_timeout(self.to, usual));
        let answer = self.call(kind, &wire::VoteRequest::from(request), ttl).await;
        self.elections.record_vote_duration(self.to, usual, began.elapsed());
        answer
    }
}

/// Drops an append request without entries if another request of the same term follows, because
/// that request carries the same or a higher commit index. To Raft this looks like a lost message.
fn coalesce_commit_updates<S>(input: S) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin,
{
    stream::unfold((input.fuse(), None), |(mut input, held)| async move {
        let mut request: AppendEntriesRequest<Types> = match held {
            Some(request) => request,
            None => input.next().await?,
        };
        let until = Instant::now() + COMMIT_COALESCE_DELAY;
        while request.entries.is_empty() {
            match tokio::time::timeout_at(until, input.next()).await {
                Ok(Some(next)) if next.vote == request.vote => request = next,
                Ok(Some(next)) => return Some((request, (input, Some(next)))),
                // A probe has ended, or no further request arrived to carry the commit index.
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, (input, None)))
    })
}

/// The unanswered requests of a stream, oldest first, each with its send time and the follower's
/// progress at that time.
type InFlightRequests = Arc<Mutex<VecDeque<(Instant, ProgressAtSend)>>>;

/// Delay before reporting an error for a follower that has lost acknowledged entries, because
/// openraft retries immediately.
const REJECTED_FOLLOWER_DELAY: Duration = Duration::from_millis(500);

/// Converts a follower's response for openraft, or returns an error if the follower has lost
/// acknowledged entries.
async fn validate_append_response(
    followers: &FollowerTracker,
    from: NodeId,
    sent: &ProgressAtSend,
    answer: StreamAppendResult<Types>,
) -> RpcResult<AppendResult<Types>> {
    match followers.validate_response(from, sent, &answer) {
        Ok(()) => Ok(answer.map_err(Into::into)),
        Err(why) => {
            tokio::time::sleep(REJECTED_FOLLOWER_DELAY).await;
            Err(unreachable(why))
        }
    }
}

/// Forwards a follower's responses, and fails the stream if the oldest request has waited for
/// `stall`, or if the stream ends with requests unanswered.
///
/// The explicit error is necessary. After a normal end, openraft resumes its last replication
/// command even if it has since purged the log and begun to send a snapshot, and would then send
/// entries with a gap before them.
fn monitor_responses(
    answers: BoxStream<'static, Result<bytes::Bytes, TransportError>>,
    waiting: InFlightRequests,
    stall: Duration,
    followers: Arc<FollowerTracker>,
    from: NodeId,
) -> AppendResponses<'static> {
    stream::unfold(Some((answers, waiting, followers)), move |state| async move {
        let (mut answers, waiting, followers) = state?;
        loop {
            let oldest = waiting.lock().front().map(|(at, _)| *at);
            let until = oldest.unwrap_or_else(Instant::now) + stall;
            match tokio::time::timeout_at(until, answers.next()).await {
                Ok(None) if waiting.lock().is_empty() => return None,
                Ok(None) => {
                    let error = unreachable("replication: the stream ended without an answer");
                    return Some((Err(error), None));
                }
                Ok(Some(answer)) => {
                    let sent = waiting.lock().pop_front();
                    let answer = answer.and_then(|bytes| wire::decode(&bytes));
                    let answer = match (answer, sent) {
                        (Ok(answer), Some((_, sent))) => {
                            validate_append_response(&followers, from, &sent, answer).await
                        }
                        (Ok(_), None) => Err(unreachable(
                            "replication: received a reply that matches no request",
                        )),
                        (Err(error), _) => Err(unreachable(error)),
                    };
                    let state = answer.is_ok().then_some((answers, waiting, followers));
                    return Some((answer, state));
                }
                Err(_)
                    if oldest.is_some() && waiting.lock().front().map(|(at, _)| *at) == oldest =>
                {
                    let error = unreachable(format!("replication: no answer within {stall:?}"));
                    return Some((Err(error), None));
                }
                Err(_) => {}
            }
        }
    })
    .boxed()
}

impl RaftNetworkV2<Types> for RaftLink {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        // A request with entries also waits for the follower's disk.
        let ttl = if rpc.entries.is_empty() { self.heartbeat_timeout } else { self.stall_timeout };
        let sent = self.followers.capture_acked_before_send(self.to, &rpc.vote);
        let answer: AppendEntriesResponse = self.call(RpcKind::Append, &rpc, ttl).await?;
        let last = rpc.entries.last().map(|entry| entry.log_id()).or(rpc.prev_log_id);
        let meaning = match (&answer, rpc.prev_log_id) {
            (AppendEntriesResponse::Success, _) => Ok(last),
            (AppendEntriesResponse::PartialSuccess(upto), _) => Ok(*upto),
            (AppendEntriesResponse::Conflict, Some(at)) => Err(StreamAppendError::Conflict(at)),
            (AppendEntriesResponse::Conflict, None) => {
                return Err(unreachable(
                    "the peer reported a log conflict for a request without a previous entry",
                ));
            }
            (AppendEntriesResponse::HigherVote(vote), _) => {
                Err(StreamAppendError::HigherVote(*vote))
            }
        };
        validate_append_response(&self.followers, self.to, &sent, meaning).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<AppendResponses<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if !self.uses_streaming {
            return stream_append_sequential(self, input, option);
        }
        let waiting = InFlightRequests::default();
        let sent = waiting.clone();
        let (followers, to) = (self.followers.clone(), self.to);
        // If the transport has no streams, the input is recovered from this slot.
        let slot = Arc::new(Mutex::new(Some(input)));
        let source = slot.clone();
        let requests = stream::once(async move { source.lock().take() })
            .flat_map(|input| stream::iter(input.map(coalesce_commit_updates)).flatten())
            .map(move |request| {
                let known = followers.capture_acked_before_send(to, &request.vote);
                sent.lock().push_back((Instant::now(), known));
                wire::encode(&request)
            })
            .boxed();
        let Some(open) = self.transport.stream_append(self.to, &self.member, requests) else {
            let input = slot.lock().take();
            return match input {
                Some(input) => stream_append_sequential(self, input, option),
                None => {
                    Box::pin(async { Err(unreachable("the connection for the stream was lost")) })
                }
            };
        };
        let stall = self.stall_timeout;
        let followers = self.followers.clone();
        Box::pin(async move {
            let answers = tokio::time::timeout(stall, open)
                .await
                .map_err(|_| {
                    unreachable(format!("replication: could not open a stream within {stall:?}"))
                })?
                .map_err(unreachable)?;
            Ok(monitor_responses(answers, waiting, stall, followers, to))
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        self.request_vote(RpcKind::Vote, rpc, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        if !self.elections.may_campaign() {
            return Err(unreachable(
                "the last Raft elections failed, so the next attempt is delayed",
            ));
        }
        self.request_vote(RpcKind::PreVote, rpc, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let head = wire::encode(&(vote, snapshot.meta));
        let data = snapshot.snapshot.bytes;
        let ttl = ConsensusConfig::snapshot_transfer_timeout(self.snapshot_timeout, data.len());
        let send = self.transport.snapshot(self.to, &self.member, head, data, ttl);
        let fail = |e: String| StreamingError::Unreachable(Unreachable::from_string(e));
        if let Err(why) = self.followers.check_no_lost_entries(self.to, &vote) {
            tokio::time::sleep(REJECTED_FOLLOWER_DELAY).await;
            return Err(fail(why));
        }
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = tokio::time::timeout(ttl, send) => sent
                .map_err(|_| fail(format!("snapshot: no answer within {ttl:?}")))?
                .map_err(|e| fail(e.to_string()))?,
        };
        wire::decode(&answer).map_err(|e| fail(e.to_string()))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        self.call(RpcKind::TransferLeader, &rpc, option.hard_ttl()).await
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
