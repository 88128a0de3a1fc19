//! Handles Raft RPCs from other coordinators, whose identity has already been verified.
//!
//! A coordinator refuses to vote if it has not been admitted, is quarantined, or could not persist
//! the vote because its disk is full. Requests are validated first, because openraft panics on
//! protocol violations.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use openraft::async_runtime::{AsyncRuntime as _, WatchReceiver as _};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, VoteRequest};
use regent_core::state::ReplicatedState;

use crate::api::{RpcKind, TransportError};
use crate::consensus::{Consensus, ConsensusInner};
use crate::machine::SnapshotData;
use crate::runtime::RaftRuntime;
use crate::types::{Snapshot, Types, revision_of};
use crate::wire;

fn transport_error(why: impl std::fmt::Display) -> TransportError {
    TransportError(why.to_string())
}

impl Consensus {
    /// Handles a unary Raft RPC from another coordinator.
    ///
    /// # Errors
    /// [`TransportError`] if the body cannot be decoded, or this coordinator may not vote.
    pub async fn handle_unary_rpc(
        &self,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let raft = &self.inner.raft;
        match kind {
            RpcKind::Vote => {
                self.inner.check_can_vote()?;
                Ok(wire::encode(
                    &raft
                        .vote(self.inner.decode_vote_request(&body)?)
                        .await
                        .map_err(transport_error)?,
                ))
            }
            RpcKind::PreVote => {
                self.inner.check_can_vote()?;
                let request = self.inner.decode_vote_request(&body)?;
                Ok(wire::encode(&raft.pre_vote(request).await.map_err(transport_error)?))
            }
            RpcKind::Append => {
                let request = wire::decode_append(&body)?;
                self.inner.check_can_append(&request)?;
                let answer = raft.append_entries(request).await.map_err(transport_error)?;
                Ok(wire::encode(&wire::AppendEntriesResponse::from(answer)))
            }
            RpcKind::TransferLeader => {
                self.inner.check_can_vote()?;
                let request = wire::decode(&body)?;
                let answer = raft.handle_transfer_leader(request).await.map_err(transport_error)?;
                Ok(wire::encode(&answer))
            }
        }
    }

    /// Handles a replication stream from the leader, with one response per request, in order. The
    /// stream ends at the first refused request.
    pub fn handle_append_stream(
        &self,
        input: BoxStream<'static, Bytes>,
    ) -> BoxStream<'static, Result<Bytes, TransportError>> {
        let inner = self.inner.clone();
        // An invalid or refused request ends the input. The responses sent before it remain valid.
        let requests = input
            .map(move |body| {
                let request = wire::decode_append(&body)?;
                inner.check_can_append(&request)?;
                Ok(request)
            })
            .take_while(|request: &Result<_, TransportError>| {
                if let Err(error) = request {
                    tracing::warn!("refused a Raft replication stream: {error}");
                }
                std::future::ready(request.is_ok())
            })
            .filter_map(|request| std::future::ready(request.ok()));
        self.inner
            .raft
            .stream_append(requests)
            .map(|answer| {
                Ok(wire::encode(&answer.map_err(transport_error)?.map_err(StreamAppendError::from)))
            })
            .boxed()
    }

    /// Installs a snapshot that the leader sent.
    ///
    /// # Errors
    /// [`TransportError`] if the snapshot cannot be decoded, contradicts this coordinator's
    /// committed entries, or cannot be stored.
    pub async fn handle_snapshot(
        &self,
        head: Bytes,
        data: Vec<u8>,
    ) -> Result<Bytes, TransportError> {
        self.inner.check_storage().map_err(transport_error)?;
        let committed = self.inner.raft.metrics().borrow_watched().local_committed;
        let (vote, meta) = wire::decode_snapshot_header(&head, committed)?;
        let bytes = std::sync::Arc::new(data);
        let source = bytes.clone();
        let state = RaftRuntime::spawn_blocking(move || ReplicatedState::decode_snapshot(&source))
            .await
            .map_err(transport_error)?
            .map_err(|e| transport_error(format!("the Raft snapshot cannot be decoded: {e}")))?;
        if state.revision() != revision_of(meta.last_log_id) {
            return Err(transport_error("the Raft snapshot's revision does not match its header"));
        }
        let snapshot = Snapshot { meta, snapshot: SnapshotData { bytes, state: Some(state) } };
        let answer =
            self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(transport_error)?;
        Ok(wire::encode(&answer))
    }

    /// Sets whether this coordinator may vote and campaign. It must do neither if it has not been
    /// admitted or its disk was rolled back.
    pub fn set_votes_allowed(&self, allowed: bool) {
        self.inner.votes_allowed.store(allowed, Ordering::Release);
        self.inner.update_campaigning();
    }
}

impl ConsensusInner {
    /// Allows openraft to start elections only while this coordinator may vote and can persist a
    /// vote.
    pub(crate) fn update_campaigning(&self) {
        let mut campaigns = self.campaigning_enabled.lock();
        let may =
            self.votes_allowed.load(Ordering::Acquire) && self.log.storage_problem().is_empty();
        // Call openraft only on a change, because each call wakes its core task.
        if std::mem::replace(&mut *campaigns, may) != may {
            self.raft.runtime_config().elect(may);
        }
    }

    fn decode_vote_request(&self, body: &[u8]) -> Result<VoteRequest<Types>, TransportError> {
        let request: wire::VoteRequest = wire::decode(body)?;
        Ok(request.for_voter(self.raft.metrics().borrow_watched().vote))
    }

    fn check_can_vote(&self) -> Result<(), TransportError> {
        if !self.votes_allowed.load(Ordering::Acquire) {
            return Err(transport_error(
                "this coordinator may not vote, because the other coordinators have not accepted \
                 it",
            ));
        }
        self.check_storage().map_err(transport_error)
    }

    /// Refuses appends while the disk is full, except for heartbeats from the known leader, which
    /// need no write.
    fn check_can_append(
        &self,
        request: &AppendEntriesRequest<Types>,
    ) -> Result<(), TransportError> {
        let storage = self.check_storage().map_err(transport_error);
        if storage.is_err() && request.entries.is_empty() {
            let known = self.raft.metrics().borrow_watched().vote;
            return if known == request.vote { Ok(()) } else { storage };
        }
        storage
    }
}
