//! Carries the lease renewal batches of [`crate::sessions`] from this coordinator to the Raft
//! leader, and from there into the Raft log.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use regent_core::authz::Principal;
use regent_core::command::{CommandEntry, RenewalWithReport, StateCommand};
use regent_core::reply::{RenewalOutcome, Reply};
use regent_core::state::ReplicatedState;
use regent_raft::api::ConsensusError;
use regent_rpc::clock::Clock;
use regent_rpc::pb::raft::RenewRequest;
use tonic::Code;

use crate::cluster::leadership::Leadership;
use crate::cluster::peers::PeerConnections;
use crate::raft_log::error_status;
use crate::sessions::{RenewError, RenewalEntryProposer, RenewalMerger, RenewalSink};

/// Proposes merged lease renewals as Raft log entries while this coordinator leads.
pub struct RenewalProposer {
    pub consensus: regent_raft::Consensus,
    /// Supplies the wall time of each entry.
    pub clock: Arc<dyn Clock>,
    /// Supplies the cluster's feature level, which selects an encoding that every member can read.
    pub state: Arc<RwLock<ReplicatedState>>,
}

impl RenewalEntryProposer for RenewalProposer {
    fn propose_renewals(
        &self,
        renewals: Vec<RenewalWithReport>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<RenewalOutcome>, RenewError>> {
        let level = self.state.read().cluster_row().feature_level;
        let command = StateCommand::from_renewals(&renewals, level);
        let entry = CommandEntry::encode_for_feature_level(
            level,
            self.clock.wall(),
            Principal::cluster_identity(),
            None,
            &command,
        )
        .encode();
        let consensus = self.consensus.clone();
        async move {
            match consensus.propose(entry.into(), deadline).await {
                Ok(Reply::Renewed { outcomes, .. }) => Ok(outcomes),
                Ok(Reply::Rejected(why)) => Err(RenewError::NotProposed(why.to_string())),
                Ok(other) => Err(RenewError::Unknown(format!("unexpected reply: {other:?}"))),
                Err(
                    error @ (ConsensusError::Unknown
                    | ConsensusError::Storage(_)
                    | ConsensusError::Stopped(_)),
                ) => Err(RenewError::Unknown(error.to_string())),
                Err(error) => Err(RenewError::NotProposed(error.to_string())),
            }
        }
        .boxed()
    }
}

/// Forwards a coordinator's batch of lease renewals to the Raft leader.
pub struct RenewalForwarder {
    /// Tracks which coordinator is the leader.
    pub leadership: Leadership,
    /// Connections to the other coordinators.
    pub peers: Arc<PeerConnections>,
    /// Receives the batch directly when this coordinator is the leader.
    pub merger: RenewalMerger,
}

/// Encodes a list with postcard, or returns no bytes if the list is empty.
fn encode_list(list: &[impl serde::Serialize]) -> Vec<u8> {
    match list.is_empty() {
        true => Vec::new(),
        false => postcard::to_vec(list).expect("reports are numbers and names"),
    }
}

impl RenewalSink for RenewalForwarder {
    fn renew_batch(
        &self,
        renewals: Vec<RenewalWithReport>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<RenewalOutcome>, RenewError>> {
        let leader = match self.leadership.current_leader() {
            Some(leader) => leader,
            None => {
                return async { Err(RenewError::NotProposed("there is no leader".into())) }.boxed();
            }
        };
        if leader.node == self.leadership.own_node_id() {
            let merger = self.merger.clone();
            return async move { merger.submit(renewals, deadline).await }.boxed();
        }
        let client = self.peers.peer_client(leader.node, &leader.address);
        let count = renewals.len();
        let promises = encode_list(&RenewalWithReport::extract_promises(&renewals));
        let (renewals, reports) = RenewalWithReport::split_batch(&renewals);
        let bytes = postcard::to_vec(&renewals).expect("renewals are plain numbers");
        let request = RenewRequest {
            renewals: bytes.into(),
            reports: encode_list(&reports).into(),
            promises: promises.into(),
        };
        let request = self.peers.request(request, deadline);
        async move {
            let mut client = client.map_err(|bad| RenewError::NotProposed(bad.to_string()))?;
            let answer = match client.renew(request).await {
                Ok(answer) => answer.into_inner(),
                Err(status) if error_status::leader_hint(&status).is_some() => {
                    return Err(RenewError::NotProposed(status.message().to_owned()));
                }
                Err(status) if status.code() == Code::ResourceExhausted => {
                    return Err(RenewError::NotProposed(status.message().to_owned()));
                }
                Err(status) => return Err(RenewError::Unknown(status.message().to_owned())),
            };
            let outcomes: Vec<RenewalOutcome> = postcard::from_bytes(&answer.outcomes)
                .map_err(|_| RenewError::Unknown("the leader's reply cannot be decoded".into()))?;
            if outcomes.len() != count {
                return Err(RenewError::Unknown(
                    "internal error: the leader's reply is for a different batch of lease \
                     renewals"
                        .into(),
                ));
            }
            Ok(outcomes)
        }
        .boxed()
    }
}
