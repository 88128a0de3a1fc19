//! Getting an entry into the log from any node: proposed here if this node leads, else handed to
//! the leader.
//!
//! An entry that carries a request id may be sent twice: `apply` answers the second with the first
//! one's reply. So when the leader changes while an answer is awaited, such an entry goes to the
//! new leader at once; one without an id is never sent again after it may have arrived.
//!
//! [`NodeContext::propose`] counts and times every entry but merged renewals, which are counted where
//! they are merged.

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

use crate::context::NodeContext;
use crate::disks::VoterDisks;
use crate::error_status;
use crate::forward::{ForwardOutcome, Forwarder};
use crate::http::metrics::ProposalOutcomeLabel;
use crate::leadership::Leadership;
use crate::peers::PeerConnections;
use crate::rpc::guard::AdmittedCaller;

/// Leaders tried for one entry: the known one, the one it hints at, the one elected meanwhile.
const MAX_TRIES: usize = 3;
/// A node that has just been elected may refuse once more, so it is asked again after this time.
const SAME_LEADER_RETRY_DELAY: Duration = Duration::from_millis(40);

/// Proposes entries; clones share everything.
#[derive(Clone)]
pub struct Proposer {
    consensus: Consensus,
    leadership: Leadership,
    forwarder: Arc<Forwarder>,
    clock: Arc<dyn Clock>,
    disks: Arc<VoterDisks>,
    /// The feature level, as it was read last.
    cached_level: Arc<AtomicU32>,
}

/// What became of one try.
enum ProposalAttempt {
    Answer(Result<Reply, Status>),
    /// The node does not lead; it did not take the entry.
    NotLeader(Option<Leader>),
    /// The entry may or may not have arrived.
    Lost(Status),
}

impl Proposer {
    /// Proposes through `consensus`, forwards through `peers`.
    pub fn new(
        consensus: Consensus,
        leadership: Leadership,
        peers: Arc<PeerConnections>,
        clock: Arc<dyn Clock>,
        disks: Arc<VoterDisks>,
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

    /// The level never falls. So at the highest level, no write waits for the state's lock.
    fn level(&self) -> u32 {
        let known = self.cached_level.load(Ordering::Relaxed);
        if known >= FEATURE_LEVEL {
            return known;
        }
        let level = self.consensus.state().read().feature_level();
        self.cached_level.store(level, Ordering::Relaxed);
        level
    }

    /// Proposes `command` in the name of `by`; answers when it was applied.
    ///
    /// # Errors
    /// Consensus errors as statuses. A rejection by the core is not an error here but a [`Reply`].
    pub async fn propose_command(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
        until: Instant,
    ) -> Result<Reply, Status> {
        let entry =
            CommandEntry::at_level(self.level(), self.clock.wall(), by, request, command).encode();
        if entry.len() > MAX_ENTRY_BYTES {
            return Err(status::quota(
                "entry_size",
                format!(
                    "the request is {} bytes long, and the limit is {MAX_ENTRY_BYTES}",
                    entry.len()
                ),
            ));
        }
        self.propose_entry(entry.into(), request.is_some(), until).await
    }

    /// Proposes an encoded entry. `again` says that it may be sent twice.
    ///
    /// # Errors
    /// Consensus errors as statuses.
    pub async fn propose_entry(
        &self,
        entry: Bytes,
        again: bool,
        until: Instant,
    ) -> Result<Reply, Status> {
        // The way of most writes: this node leads, nothing to look up.
        if self.leadership.is_leader() {
            match self.try_locally(entry.clone(), until).await {
                ProposalAttempt::Answer(answer) => return answer,
                ProposalAttempt::Lost(status) => return Err(status),
                ProposalAttempt::NotLeader(_) => {}
            }
        }
        let give_up = self.leadership.leader_wait_deadline(until);
        let mut leader = self.leadership.wait_for_leader(None, give_up).await?;
        // An earlier try may take effect: no later refusal says that nothing was done.
        let mut lost = None;
        let mut last = None;
        let mut tries = 0;
        while tries < MAX_TRIES {
            tries += 1;
            let mut waits_until = give_up;
            let tried = if leader.node == self.leadership.node() {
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

    /// Proposes on this node, which must lead; for entries that another node handed over.
    ///
    /// # Errors
    /// Consensus errors as statuses, UNAVAILABLE with a hint when another node leads.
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
    /// Proposes `command` in the name of `by`; answers when it was applied.
    ///
    /// # Errors
    /// Consensus errors as statuses. A rejection by the core is not an error here but a [`Reply`].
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

    /// Proposes and turns a rejection into its status.
    ///
    /// # Errors
    /// As [`NodeContext::propose`], and the status of the rejection.
    pub async fn propose_accepted(
        &self,
        by: Principal,
        request: Option<IdempotencyKey>,
        command: &StateCommand,
        until: Instant,
    ) -> Result<Reply, Status> {
        match self.propose(by, request, command, until).await? {
            Reply::Rejected(rejection) => Err(status::rejected(&rejection)),
            reply => Ok(reply),
        }
    }

    /// What a handler does with a caller's command; `id` as the caller sent it.
    ///
    /// # Errors
    /// As [`NodeContext::propose_accepted`], and INVALID_ARGUMENT for an id that is none.
    pub async fn write(
        &self,
        caller: AdmittedCaller,
        id: Option<RequestId>,
        command: &StateCommand,
    ) -> Result<Reply, Status> {
        let id = request_id("request", id)?;
        // What stays of `caller` is its place among the requests under way, until the answer is here.
        self.propose_accepted(caller.principal, id, command, caller.until).await
    }
}
