//! Takes a coordinator from listening to ready: it greets the other voters, enables voting, and
//! records its start in the Raft log.
//!
//! A coordinator must neither vote nor campaign until it is admitted. A coordinator without state
//! must not initialize a cluster if one of its initial members already belongs to one. Otherwise
//! the survivor of a recovery would be a voter in two clusters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::id::{Incarnation, NodeId};
use regent_core::state::version::FEATURE_LEVEL;
use regent_raft::api::RaftMember;
use regent_raft::durable_position::DurablePosition;
use regent_rpc::backoff::Backoff;
use regent_rpc::convert::status::{self, rule};
use regent_rpc::pb::raft::{HelloRequest, HelloResponse};
use tokio::time::Instant;
use tonic::Status;

use crate::cluster::admission::VotingAdmissionState;
use crate::cluster::identity::mark_quarantined;
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

/// Timeout of one hello call, including the connection setup.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Retry delay after the quarantine marker could not be written to disk.
const MARKER_RETRY_DELAY: Duration = Duration::from_millis(500);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The readiness key that keeps the coordinator unready until its startup has finished.
const STARTUP_READINESS_KEY: &str = "start";

/// Another coordinator's answer to this coordinator's hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloVerdict {
    /// The peer accepts this coordinator.
    Yes,
    /// The peer does not know this coordinator, which has no state. It may accept it later.
    NotYet(String),
    /// The peer objects, so this coordinator must not vote.
    Objects {
        /// The objection, as text for operators.
        why: String,
        /// True if the objection is that the disk was rolled back.
        is_about_disk: bool,
    },
}

impl From<HelloResponse> for HelloVerdict {
    fn from(answer: HelloResponse) -> Self {
        if !answer.refused.is_empty() {
            return Self::Objects { why: answer.refused, is_about_disk: answer.disk_went_back };
        }
        if answer.not_yet.is_empty() { Self::Yes } else { Self::NotYet(answer.not_yet) }
    }
}

/// Runs the startup sequence. Returns when the coordinator is ready, or quarantined.
pub async fn run_startup_sequence(context: Arc<NodeContext>) {
    context.clone().request_admission().await;
    if context.admission.quarantine_reason().is_some() {
        return;
    }
    context.clone().initialize_if_first().await;
    context.record_boot().await;
    if context.admission.quarantine_reason().is_none() {
        // The leader has recorded the start, but a new coordinator may still be far behind, so wait
        // until it has caught up.
        while context.reads.wait_linearizable(Instant::now() + HELLO_TIMEOUT).await.is_err() {
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
        context.health.set_unready_reason(STARTUP_READINESS_KEY, None);
        tracing::info!(node = %context.node, "ready");
    }
}

impl NodeContext {
    /// Refuses route requests while a coordinator that started with an empty disk is catching up.
    /// Routes are served without a read index, so that they survive a loss of quorum. Such a
    /// coordinator would therefore send outdated routes, or claim that a service does not exist.
    ///
    /// # Errors
    /// UNAVAILABLE, so that the router tries another coordinator.
    pub(crate) fn require_routes_known(&self) -> Result<(), Status> {
        if self.peers.own_process_start().boot <= 1
            && self.health.readiness().unready_reasons.contains_key(STARTUP_READINESS_KEY)
        {
            let why = "this coordinator is new, and has not caught up yet";
            return Err(status::unavailable(rule::NOT_READY, why, RETRY_AFTER));
        }
        Ok(())
    }

    /// Initializes a new cluster, if this coordinator has the lowest id of the initial members and
    /// no cluster exists yet.
    async fn initialize_if_first(self: Arc<Self>) {
        let initial = &self.config.initial_members;
        let first = initial.iter().map(|m| m.id).min();
        if first != Some(self.node) {
            return;
        }
        match self.consensus.is_initialized().await {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot determine whether the cluster is already initialized, so this \
                     coordinator will not initialize it"
                );
                return;
            }
        }
        if let Some((node, life)) = self.admission.peer_with_incarnation() {
            let why = format!(
                "no new cluster was initialized, because the cluster already exists (coordinator \
                 {node} is a member, in cluster generation {life}); add this coordinator to it \
                 under a new id with `regent members add`"
            );
            tracing::error!(
                why,
                "NOT INITIALIZED: the cluster already exists, so this coordinator will not create \
                 another one"
            );
            self.health.set_unready_reason(STARTUP_READINESS_KEY, Some(&why));
            return;
        }
        let members: BTreeMap<NodeId, RaftMember> = initial
            .iter()
            .map(|m| {
                let member = RaftMember {
                    address: m.address.clone(),
                    http_address: m.http_address.clone(),
                    locality: m.locality.clone().into(),
                    label: m.label.clone(),
                };
                (m.id, member)
            })
            .collect();
        match self.consensus.initialize(members).await {
            Ok(()) => tracing::info!("initialized a new cluster"),
            Err(error) => tracing::warn!(%error, "cannot initialize a new cluster"),
        }
    }

    /// Sends this coordinator's disk id and boot counter to a peer, and returns the peer's verdict.
    ///
    /// # Errors
    /// The reason why the peer did not answer.
    pub async fn request_hello_verdict(
        &self,
        to: NodeId,
        address: &str,
    ) -> Result<HelloVerdict, String> {
        self.send_hello(to, address).await.map(HelloVerdict::from)
    }

    /// Sends a hello to a peer, and returns its full response.
    ///
    /// # Errors
    /// The reason why the peer did not answer.
    pub async fn send_hello(&self, to: NodeId, address: &str) -> Result<HelloResponse, String> {
        let mut client = self.peers.peer_client(to, address).map_err(|bad| bad.to_string())?;
        let start = self.peers.own_process_start();
        let hello = HelloRequest {
            node: self.node.0,
            disk: start.disk,
            boot: start.boot,
            nonce: start.nonce.0,
            feature_level: FEATURE_LEVEL,
            cluster: self.config.cluster.clone(),
        };
        let call = client.hello(self.peers.request(hello, HELLO_TIMEOUT));
        match tokio::time::timeout(HELLO_TIMEOUT, call).await {
            Ok(Ok(answer)) => {
                let answer = answer.into_inner();
                let life = Incarnation { counter: answer.life_counter, id: answer.life_id };
                self.admission.record_peer_incarnation(to, life);
                Ok(answer)
            }
            Ok(Err(status)) => Err(status.message().to_owned()),
            Err(_) => Err("no answer in time".into()),
        }
    }

    /// While this coordinator is the Raft leader, records what each follower has acknowledged.
    /// Peers also report their own acknowledgements once a second (see [`crate::cluster::compare`]).
    pub async fn track_follower_acks(self: Arc<Self>) {
        let mut status = self.leadership.watch();
        loop {
            let (term, matched) = {
                let status = status.borrow_and_update();
                // Skip followers that have acknowledged no entry, because they may not even have
                // stored this term's vote.
                let known = status.matched.iter().filter(|(id, at)| *id != self.node && at.0 > 0);
                let known = known.copied().filter(|_| status.is_leader);
                (status.term, known.collect::<Vec<_>>())
            };
            for (node, last) in matched {
                self.admission
                    .record_acknowledged(node, DurablePosition { term, leader: self.node, last });
            }
            if status.changed().await.is_err() {
                return;
            }
        }
    }

    /// Disables voting when this coordinator is quarantined, and records a disk quarantine on disk.
    /// If it had already been admitted, returns the reason so that the process stops. Otherwise the
    /// process keeps running to report its quarantine.
    pub async fn enforce_quarantine(&self) -> String {
        let mut standing = self.admission.watch_state();
        let mut voted = false;
        loop {
            let mut again = false;
            match &*standing.borrow_and_update() {
                VotingAdmissionState::Asking => {}
                VotingAdmissionState::Admitted => voted = true,
                VotingAdmissionState::Quarantined { why, is_about_disk } => {
                    self.consensus.set_votes_allowed(false);
                    if *is_about_disk
                        && let Err(error) = mark_quarantined(&self.config.data_dir, why)
                    {
                        tracing::error!(
                            %error,
                            "cannot record on disk that this coordinator is quarantined (barred \
                             from voting); trying again"
                        );
                        again = true;
                    }
                    if voted && !again {
                        return format!("quarantined: {why}");
                    }
                }
            }
            // Retry until the marker is written, or the next start would not know of the
            // quarantine. This process no longer votes in any case.
            if again {
                tokio::time::sleep(MARKER_RETRY_DELAY).await;
                continue;
            }
            if standing.changed().await.is_err() {
                // The channel closes only when the coordinator stops.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Sends hellos to the voters until a majority, including this coordinator, has accepted it, or
    /// any voter objects.
    pub async fn request_admission(self: Arc<Self>) {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
        loop {
            if self.admission.quarantine_reason().is_some() {
                return;
            }
            let Some(others) = self.voters_to_ask() else {
                // A joining coordinator knows no voters until the cluster contacts it.
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let voters = others.len() + 1;
            let asked = others.iter().map(|(id, address)| self.request_hello_verdict(*id, address));
            let answers = join_all(asked).await;
            let mut content = 1;
            for ((id, _), answer) in others.iter().zip(answers) {
                match answer {
                    Ok(HelloVerdict::Yes) => content += 1,
                    Ok(HelloVerdict::Objects { why, is_about_disk: true }) => {
                        self.admission.quarantine_disk(format!("coordinator {id} reports: {why}"));
                    }
                    Ok(HelloVerdict::Objects { why, is_about_disk: false }) => {
                        self.admission
                            .quarantine_process(format!("coordinator {id} reports: {why}"));
                    }
                    Ok(HelloVerdict::NotYet(why)) | Err(why) => {
                        tracing::debug!(
                            node = %id,
                            why,
                            "this coordinator has started, and is still waiting for another \
                             coordinator to accept it as a member"
                        );
                    }
                }
            }
            // A coordinator that is too slow for this cluster is about to stop, and must not be
            // elected first.
            if self.timing_violation().is_none() && content > voters / 2 && self.admission.admit() {
                self.consensus.set_votes_allowed(true);
                tracing::info!(
                    content,
                    voters,
                    "a majority of the coordinators has accepted this coordinator; it can now vote"
                );
                return;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the other voters from the membership, or from the configured initial members if
    /// there is no membership yet. `None` if neither exists.
    fn voters_to_ask(&self) -> Option<Vec<(NodeId, String)>> {
        let status = self.leadership.status();
        let members = status.members.iter().filter(|(_, _, voter)| *voter);
        let mut voters: Vec<_> =
            members.map(|(id, member, _)| (*id, member.address.clone())).collect();
        if voters.is_empty() {
            let initial = self.config.initial_members.iter();
            voters = initial.map(|m| (m.id, m.address.clone())).collect();
        }
        let known = !voters.is_empty();
        voters.retain(|(id, _)| *id != self.node);
        known.then_some(voters)
    }
}
