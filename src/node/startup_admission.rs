//! From "it serves" to "it is ready": hello to the other voters, then votes, then the first entry.
//!
//! A node that was not admitted must neither vote nor campaign, and a node without any state must
//! not begin a cluster where one of those that it would begin it with has a life already: the
//! survivor of a recovery would then be a voter of two clusters (protocol.md B, G).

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

use crate::admission::AdmissionState;
use crate::context::NodeContext;
use crate::error_status::RETRY_AFTER;
use crate::identity::mark_quarantined;

/// Time for one hello, dialling included.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two tries to note a quarantine on a disk that does not take it.
const MARKER_RETRY_DELAY: Duration = Duration::from_millis(500);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Subject of readiness until the node has come up.
const STARTUP_READINESS_KEY: &str = "start";

/// What another node says to this one's start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloVerdict {
    /// Nothing speaks against it.
    Yes,
    /// It does not know this node, which has no state; it may later.
    NotYet(String),
    /// This node must not vote.
    Objects {
        /// Why.
        why: String,
        /// Because of its disk.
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

/// Runs once per start; returns when the node is ready, or never will be.
pub async fn become_ready(context: Arc<NodeContext>) {
    context.clone().request_admission().await;
    if context.admission.quarantine_reason().is_some() {
        return;
    }
    context.clone().initialize_if_first().await;
    context.record_boot().await;
    if context.admission.quarantine_reason().is_none() {
        // The leader has answered the record, and a new node may still be far behind it.
        while context.reads.linearizable(Instant::now() + HELLO_TIMEOUT).await.is_err() {
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
        context.health.set(STARTUP_READINESS_KEY, None);
        tracing::info!(node = %context.node, "ready");
    }
}

impl NodeContext {
    /// Routes need no read index, so that a node without a majority still has some. A node that began with an
    /// empty disk would tell routers the past while it catches up, or that their service does not exist.
    ///
    /// # Errors
    /// UNAVAILABLE, so that the router asks another node.
    pub(crate) fn require_routes_known(&self) -> Result<(), Status> {
        if self.peers.start().boot <= 1
            && self.health.get().unready_reasons.contains_key(STARTUP_READINESS_KEY)
        {
            let why = "this coordinator is new, and has not caught up yet";
            return Err(status::unavailable(rule::NOT_READY, why, RETRY_AFTER));
        }
        Ok(())
    }

    /// The node with the lowest id of a list that no cluster has come from yet begins it.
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
        if let Some((node, life)) = self.admission.peer_incarnation() {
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
            self.health.set(STARTUP_READINESS_KEY, Some(&why));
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

    /// Shows this node's start to another one.
    ///
    /// # Errors
    /// Why there was no answer.
    pub async fn hello(&self, to: NodeId, address: &str) -> Result<HelloVerdict, String> {
        self.hello_answer(to, address).await.map(HelloVerdict::from)
    }

    /// The same, with all that the other node answers.
    ///
    /// # Errors
    /// Why there was no answer.
    pub async fn hello_answer(&self, to: NodeId, address: &str) -> Result<HelloResponse, String> {
        let mut client = self.peers.peer(to, address).map_err(|bad| bad.to_string())?;
        let start = self.peers.start();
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

    /// Remembers what the other nodes acknowledge to this one while it leads, until the node stops.
    /// What they promise to others they say themselves, once a second (see [`crate::compare`]).
    pub async fn track_acknowledgements(self: Arc<Self>) {
        let mut status = self.leadership.watch();
        loop {
            let (term, matched) = {
                let status = status.borrow_and_update();
                // Nothing acknowledged yet does not even mean that the vote is known there.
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

    /// Takes the votes of a quarantined node, and notes it on its disk. One that finds out before it
    /// was admitted stays, to say so; one that voted already stops: returns then, with the reason.
    pub async fn enforce_quarantine(&self) -> String {
        let mut standing = self.admission.watch_state();
        let mut voted = false;
        loop {
            let mut again = false;
            match &*standing.borrow_and_update() {
                AdmissionState::Asking => {}
                AdmissionState::Admitted => voted = true,
                AdmissionState::Quarantined { why, is_about_disk } => {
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
            // A mark that is not there is forgotten with this process, which votes no more either way.
            if again {
                tokio::time::sleep(MARKER_RETRY_DELAY).await;
                continue;
            }
            if standing.changed().await.is_err() {
                // Only the end of the node ends this channel.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Asks the voters until a majority (this node included) has not objected, or one has.
    pub async fn request_admission(self: Arc<Self>) {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
        loop {
            if self.admission.quarantine_reason().is_some() {
                return;
            }
            let Some(others) = self.voters_to_ask() else {
                // A node that was told to join knows no voters until the cluster speaks to it.
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let voters = others.len() + 1;
            let asked = others.iter().map(|(id, address)| self.hello(*id, address));
            let answers = join_all(asked).await;
            let mut content = 1;
            for ((id, _), answer) in others.iter().zip(answers) {
                match answer {
                    Ok(HelloVerdict::Yes) => content += 1,
                    Ok(HelloVerdict::Objects { why, is_about_disk: true }) => {
                        self.admission.quarantine_self(format!("coordinator {id} reports: {why}"));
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
            // Too slow for this cluster, it is about to stop; it must not be elected before.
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

    /// The other voters by membership; before there is one, those of the configuration. `None`:
    /// there is neither.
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
