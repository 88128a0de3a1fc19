//! Writes an entry to the Raft log from any coordinator: the leader proposes it directly, and a
//! follower forwards it to the leader.
//!
//! An entry with a request id can safely be sent twice, because `apply` answers the duplicate with
//! the first reply. If the leader changes while such an entry is pending, it is sent to the new
//! leader at once. An entry without an id is never resent once it may have arrived.
//!
//! [`NodeContext::propose`] counts and times every entry except merged renewals, which are counted
//! where they are merged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use regent_core::authz::Principal;
use regent_core::command::{CommandEntry, IdempotencyKey, StateCommand};
use regent_core::limits::MAX_ENTRY_BYTES;
use regent_core::reply::Reply;
use regent_core::state::version::FEATURE_LEVEL;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::parse_request_id as request_id;
use regent_rpc::convert::status::{self, Leader};
use regent_rpc::pb::v1::RequestId;
use tokio::time::Instant;
use tonic::Status;

use crate::cluster::disks::VoterDiskHealth;
use crate::cluster::leadership::Leadership;
use crate::cluster::peers::PeerConnections;
use crate::context::NodeContext;
use crate::http::metrics::ProposalOutcomeLabel;
use crate::raft_log::error_status;
use crate::raft_log::forward::{ForwardOutcome, Forwarder};
use crate::rpc::guard::AdmittedCaller;

/// Number of leaders to try for one entry: the known leader, the one it redirects to, and one
/// elected meanwhile.
const MAX_TRIES: usize = 3;
/// Delay before retrying the same coordinator, because a newly elected leader may briefly still
/// refuse.
const SAME_LEADER_RETRY_DELAY: Duration = Duration::from_millis(40);

/// Proposes entries to the Raft log, forwarding them to the leader if necessary. Clones share all
/// state.
#[derive(Clone)]
pub struct Proposer {
    consensus: Consensus,
    leadership: Leadership,
    forwarder: Arc<Forwarder>,
    clock: Arc<dyn Clock>,
    disks: Arc<VoterDiskHealth>,
    /// The cluster's feature level when it was last read.
    cached_level: Arc<AtomicU32>,
}

/// The outcome of one attempt to propose an entry.
enum ProposalAttempt {
    Answer(Result<Reply, Status>),
    /// The coordinator is not the leader, and did not accept the entry.
    NotLeader(Option<Leader>),
    /// The entry may or may not have arrived.
    Lost(Status),
}

impl Proposer {
    /// Creates a proposer that proposes through `consensus`, and forwards through `peers`.
    pub fn new(
        consensus: Consensus,
        leadership: Leadership,
        peers: Arc<PeerConnections>,
        clock: Arc<dyn Clock>,
        disks: Arc<VoterDiskHealth>,
    ) -> Self {
        Self {
            consensus,
            leadership,
            forwarder: Arc::new(Forwarder::new(peers)),
            clock,
            disks,
            cached_level: Arc::default(),
        }
    }

    /// Returns the cluster's feature level. The level never falls, so once it is the highest one,
    /// the cached value is used without locking the state.
    fn level(&self) -> u32 {
        let known = self.cached_level.load(Ordering::Relaxed);
        if known >= FEATURE_LEVEL {
            return known;
        }
        let level = self.consensus.state().read().feature_level();
        self.cached_level.store(level, Ordering::Relaxed);
        level
    }

    /// Proposes `command` on behalf of `by`, and returns the reply once it is applied.
    ///
    /// # Errors
    /// Consensus errors as statuses. A rejection by the state machine is returned as a [`Reply`].
    pub async fn propose_command(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
        until: Instant,
    ) -> Result<Reply, Status> {
        let entry = CommandEntry::encode_for_feature_level(
            self.level(),
            self.clock.wall(),
            by,
            request,
            command,
        )
        .encode();
        if entry.len() > MAX_ENTRY_BYTES {
            return Err(status::quota_exceeded(
                "entry_size",
                format!(
                    "the request is {} bytes long, and the limit is {MAX_ENTRY_BYTES}",
                    entry.len()
                ),
            ));
        }
        self.propose_entry(entry.into(), request.is_some(), until).await
    }

    /// Proposes an encoded entry. `again` is true if the entry can safely be sent twice.
    ///
    /// # Errors
    /// Consensus errors as statuses.
    pub async fn propose_entry(
        &self,
        entry: Bytes,
        again: bool,
        until: Instant,
    ) -> Result<Reply, Status> {
        // Fast path for most writes: this coordinator is the leader.
        if self.leadership.is_leader() {
            match self.try_locally(entry.clone(), until).await {
                ProposalAttempt::Answer(answer) => return answer,
                ProposalAttempt::Lost(status) => return Err(status),
                ProposalAttempt::NotLeader(_) => {}
            }
        }
        let give_up = self.leadership.leader_wait_deadline(until);
        let mut leader = self.leadership.wait_for_leader(None, give_up).await?;
        // Once an attempt is lost it may still take effect, so report that instead of any later
        // refusal.
        let mut lost = None;
        let mut last = None;
        let mut tries = 0;
        while tries < MAX_TRIES {
            tries += 1;
            let mut waits_until = give_up;
            let tried = if leader.node == self.leadership.own_node_id() {
                self.try_locally(entry.clone(), until).await
            } else {
                self.try_forwarding(&leader, entry.clone(), again, until).await
            };
            match tried {
                ProposalAttempt::Answer(answer) => {
                    return answer.map_err(|refused| lost.unwrap_or(refused));
                }
                ProposalAttempt::NotLeader(Some(hint)) if hint.node != leader.node => {
                    leader = hint;
                    continue;
                }
                ProposalAttempt::NotLeader(_) => {
                    last = Some(status::not_leader(None, error_status::RETRY_AFTER));
                    waits_until = give_up.min(Instant::now() + SAME_LEADER_RETRY_DELAY);
                }
                ProposalAttempt::Lost(status) if again => lost = Some(status),
                ProposalAttempt::Lost(status) => return Err(status),
            }
            // No other leader is known yet: wait for the election to end.
            match self.leadership.wait_for_leader(Some(leader.node), waits_until).await {
                Ok(next) => leader = next,
                Err(_) if waits_until < give_up => tries -= 1,
                Err(none) => return Err(lost.or(last).unwrap_or(none)),
            }
        }
        Err(lost.or(last).unwrap_or_else(|| status::not_leader(None, error_status::RETRY_AFTER)))
    }

    /// Proposes an entry on this coordinator, without forwarding it. Used for entries that a
    /// follower has forwarded.
    ///
    /// # Errors
    /// Consensus errors as statuses. UNAVAILABLE, with a hint, if another coordinator is the
    /// leader.
    pub async fn propose_as_leader(&self, entry: Bytes, until: Instant) -> Result<Reply, Status> {
        self.disks.check_writable()?;
        let left = until.saturating_duration_since(Instant::now());
        self.consensus.propose(entry, left).await.map_err(error_status::from_consensus_error)
    }

    async fn try_locally(&self, entry: Bytes, until: Instant) -> ProposalAttempt {
        match self.propose_as_leader(entry, until).await {
            Ok(reply) => ProposalAttempt::Answer(Ok(reply)),
            Err(status) => match error_status::leader_hint(&status) {
                Some(hint) => ProposalAttempt::NotLeader(hint),
                None => ProposalAttempt::Answer(Err(status)),
            },
        }
    }

    async fn try_forwarding(
        &self,
        leader: &Leader,
        entry: Bytes,
        again: bool,
        until: Instant,
    ) -> ProposalAttempt {
        let call = self.forwarder.forward(leader, entry, until);
        let outcome = if again {
            tokio::select! {
                outcome = call => outcome,
                () = self.leadership.wait_for_leader_change(leader.node) => {
                    let what = "the leader changed before it answered; the request may still take \
                                effect";
                    return ProposalAttempt::Lost(status::outcome_unknown(what));
                }
            }
        } else {
            call.await
        };
        match outcome {
            ForwardOutcome::Answer(Ok(reply)) => ProposalAttempt::Answer(Ok(reply)),
            ForwardOutcome::Answer(Err(status)) => match error_status::leader_hint(&status) {
                Some(hint) => ProposalAttempt::NotLeader(hint),
                None => ProposalAttempt::Answer(Err(status)),
            },
            ForwardOutcome::NotSent => ProposalAttempt::NotLeader(None),
            ForwardOutcome::Lost => {
                let what = "the leader did not answer; the request may still take effect";
                ProposalAttempt::Lost(status::outcome_unknown(what))
            }
        }
    }
}

impl NodeContext {
    /// Proposes `command` on behalf of `by`, updates the metrics, and returns the reply once it is
    /// applied.
    ///
    /// # Errors
    /// Consensus errors as statuses. A rejection by the state machine is returned as a [`Reply`].
    pub async fn propose(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
        until: Instant,
    ) -> Result<Reply, Status> {
        let begun = Instant::now();
        let outcome = self.proposer.propose_command(by, request, command, until).await;
        let became = ProposalOutcomeLabel::of(&outcome);
        self.metrics.proposals.inc(became);
        if became.is_applied() {
            self.metrics.proposal_seconds.observe(begun.elapsed().as_secs_f64());
        }
        outcome
    }

    /// Proposes a command, and converts a rejection by the state machine to an error status.
    ///
    /// # Errors
    /// As [`NodeContext::propose`], and the status of the rejection.
    pub async fn propose_or_error(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
        until: Instant,
    ) -> Result<Reply, Status> {
        match self.propose(by, request, command, until).await? {
            Reply::Rejected(rejection) => Err(status::command_rejected(&rejection)),
            reply => Ok(reply),
        }
    }

    /// Proposes a command for an RPC caller. `id` is the request id as the caller sent it.
    ///
    /// # Errors
    /// As [`NodeContext::propose_or_error`], and INVALID_ARGUMENT if the request id is invalid.
    pub async fn propose_for_caller(
        &self,
        caller: AdmittedCaller,
        id: Option<RequestId>,
        command: &StateCommand,
    ) -> Result<Reply, Status> {
        let id = request_id("request", id)?;
        // The rest of `caller` keeps its slot among the in-flight requests until the reply arrives.
        self.propose_or_error(caller.principal, id, command, caller.until).await
    }
}
