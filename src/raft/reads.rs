//! Implements linearizable reads with Raft's ReadIndex, using one quorum round for all waiting
//! callers.
//!
//! A round answers only the callers that were waiting before it began, so its result includes every
//! write acknowledged before their calls, as the linearizable read rule (S11) requires. Leader
//! leases are not used, because they assume equal clock rates without any margin.

use std::sync::Weak;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use regent_core::id::Revision;
use tokio::sync::{mpsc, oneshot};

use crate::api::ConsensusError;
use crate::consensus::{ConsensusInner, from_fatal_error, from_forward_error};
use crate::types::revision;

/// The channel on which a waiting caller receives its read index.
pub(crate) type ReadIndexWaiter = oneshot::Sender<Result<Revision, ConsensusError>>;

/// Maximum number of callers that one ReadIndex round answers.
const READERS_PER_ROUND: usize = 4_096;

/// Waits for the next ReadIndex round and returns its result.
pub(crate) async fn request_read_index(
    rounds: &mpsc::Sender<ReadIndexWaiter>,
    deadline: Duration,
) -> Result<Revision, ConsensusError> {
    let (reader, answer) = oneshot::channel();
    rounds.try_send(reader).map_err(|e| match e {
        mpsc::error::TrySendError::Full(_) => ConsensusError::Overloaded,
        mpsc::error::TrySendError::Closed(_) => ConsensusError::Stopped("shut down".into()),
    })?;
    match tokio::time::timeout(deadline, answer).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(ConsensusError::Stopped("shut down".into())),
        Err(_) => Err(ConsensusError::NoQuorum),
    }
}

/// Runs ReadIndex rounds for waiting callers until Raft stops.
pub(crate) async fn run(inner: Weak<ConsensusInner>, mut waiting: mpsc::Receiver<ReadIndexWaiter>) {
    let mut readers = Vec::new();
    loop {
        if waiting.recv_many(&mut readers, READERS_PER_ROUND).await == 0 {
            return;
        }
        readers.retain(|reader| !reader.is_closed());
        if readers.is_empty() {
            continue;
        }
        let Some(inner) = inner.upgrade() else { return };
        let result = read_index_round(&inner).await;
        for reader in readers.drain(..) {
            // Sending fails only if the caller has timed out.
            let _ = reader.send(result.clone());
        }
    }
}

async fn read_index_round(inner: &ConsensusInner) -> Result<Revision, ConsensusError> {
    let limit = Duration::from_millis(2 * inner.config.timing.election_max_ms);
    let round = inner.raft.get_read_log_id(ReadPolicy::ReadIndex);
    match tokio::time::timeout(limit, round).await {
        Ok(Ok((read, _))) => Ok(revision(read.log_id().index())),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to)))) => {
            Err(from_forward_error(inner.config.id, to))
        }
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
            Err(ConsensusError::NoQuorum)
        }
        Ok(Err(RaftError::Fatal(e))) => Err(from_fatal_error(e)),
    }
}
