//! Implements linearizable reads (S11) on any coordinator: get a read index from the leader, wait
//! until it is applied here, and read the local state.
//!
//! One task runs the read index rounds sequentially. All reads that arrive before a round is sent
//! share that round, so a hundred readers cost one quorum round. The state's age and the bounded
//! staleness rule (C3) count from when a round was *sent*, because the round covers only writes
//! that were acknowledged before then.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use regent_core::id::Revision;
use regent_core::lease::node_clock::FailsafeConfirmation;
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::state::ReplicatedState;
use regent_core::time::ClockReading;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::status;
use regent_rpc::pb::raft::ReadIndexRequest;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::agents::ObservationStore;
use crate::cluster::leadership::Leadership;
use crate::cluster::peers::PeerConnections;
use crate::http::Metrics;
use crate::raft_log::error_status;
use crate::routes::holds;
use crate::runtime::background_tasks::BackgroundTasks;
use crate::sessions::clocks::LeaseClocks;

/// Maximum number of reads that wait for the next round. Further reads are refused, because they
/// would only wait longer.
const MAX_WAITING: usize = 16_384;
/// Timeout of one read index round, after which the next round is sent.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1_000);

type ReadWaiter = oneshot::Sender<Result<Revision, Status>>;

/// The leader's read index, and the primaries whose failsafe mode it confirms under the failsafe
/// write route rule (K9).
type ReadIndexAnswer = (Revision, Vec<FailsafeConfirmation>);

/// A completed read index round: when it was sent, and the index that it returned.
#[derive(Clone, Copy, Debug)]
struct CompletedReadRound {
    sent: ClockReading,
    read_index: Revision,
}

/// Lets reads wait until this coordinator's state is fresh enough. Clones share the same rounds.
#[derive(Clone)]
pub struct ReadBarrier {
    waiting: mpsc::Sender<ReadWaiter>,
    last_round: Arc<Mutex<Option<CompletedReadRound>>>,
    consensus: Consensus,
    state: Arc<RwLock<ReplicatedState>>,
    clock: Arc<dyn Clock>,
    leadership: Leadership,
    metrics: Arc<Metrics>,
}

/// The background task that runs the read index rounds.
struct ReadIndexTask {
    consensus: Consensus,
    leadership: Leadership,
    peers: Arc<PeerConnections>,
    clock: Arc<dyn Clock>,
    clocks: Arc<LeaseClocks>,
    observations: Arc<ObservationStore>,
    last_round: Arc<Mutex<Option<CompletedReadRound>>>,
    metrics: Arc<Metrics>,
}

impl ReadBarrier {
    /// Starts the task that runs the read index rounds. It ends when all clones of the barrier are
    /// dropped.
    pub fn start(
        consensus: Consensus,
        leadership: Leadership,
        peers: Arc<PeerConnections>,
        clock: Arc<dyn Clock>,
        (clocks, observations): (Arc<LeaseClocks>, Arc<ObservationStore>),
        metrics: Arc<Metrics>,
        duties: &BackgroundTasks,
    ) -> Self {
        let (waiting, queue) = mpsc::channel(MAX_WAITING);
        let last_round = Arc::new(Mutex::new(None));
        let rounds = ReadIndexTask {
            consensus: consensus.clone(),
            leadership: leadership.clone(),
            peers,
            clock: clock.clone(),
            clocks,
            observations,
            last_round: last_round.clone(),
            metrics: metrics.clone(),
        };
        duties.spawn("read rounds", rounds.run(queue));
        let state = consensus.state();
        Self { waiting, last_round, consensus, state, clock, leadership, metrics }
    }

    /// Waits until the local state meets `freshness`. Returns the state's provable age in
    /// milliseconds, which is 0 for a linearizable read.
    ///
    /// # Errors
    /// UNAVAILABLE if no leader answers in time.
    pub async fn wait_fresh(&self, freshness: Freshness, until: Instant) -> Result<u64, Status> {
        if let Freshness::MaxAgeMs(max_age_ms) = freshness
            && let Some(age_ms) = self.age_ms()
            && age_ms <= max_age_ms
        {
            return Ok(age_ms);
        }
        self.wait_linearizable(until).await.map(|_| 0)
    }

    /// Returns the provable age of the local state, measured from when the last answered round was
    /// sent. `None` if there is no such round, or its index is not applied here yet.
    pub fn age_ms(&self) -> Option<u64> {
        let round = (*self.last_round.lock())?;
        if self.state.read().revision() < round.read_index {
            return None;
        }
        Some(self.clock.now().since(round.sent).0.div_ceil(1000))
    }

    /// Waits until everything acknowledged before this call is applied here.
    ///
    /// # Errors
    /// UNAVAILABLE when no leader answers in time.
    pub async fn wait_linearizable(&self, until: Instant) -> Result<Revision, Status> {
        let begun = Instant::now();
        let give_up = self.leadership.leader_wait_deadline(until);
        loop {
            let (answer, answered) = oneshot::channel();
            self.waiting.try_send(answer).map_err(|_| {
                status::overloaded("too many reads are waiting", error_status::RETRY_AFTER)
            })?;
            let outcome = tokio::time::timeout_at(until, answered).await;
            let refused = match outcome {
                Ok(Ok(Ok(index))) => {
                    self.wait_applied(index, until).await?;
                    self.metrics.read_index_reads.inc();
                    self.metrics.read_index_seconds.observe(begun.elapsed().as_secs_f64());
                    return Ok(index);
                }
                Ok(Ok(Err(status))) => status,
                Ok(Err(_)) => return Err(status::not_leader(None, error_status::RETRY_AFTER)),
                Err(_) => {
                    return Err(Status::deadline_exceeded(
                        "timed out waiting for the leader to confirm that this coordinator's \
                         state is current",
                    ));
                }
            };
            // A read has no side effects, so it can be retried until the deadline.
            if Instant::now() >= give_up {
                return Err(refused);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until `index` is applied here.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED if it is not applied by `until`.
    pub async fn wait_applied(&self, index: Revision, until: Instant) -> Result<Revision, Status> {
        if self.state.read().revision() >= index {
            return Ok(index);
        }
        let left = until.saturating_duration_since(Instant::now());
        match self.consensus.wait_applied(index, left).await {
            Ok(()) => Ok(index),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "this coordinator is lagging: it has not applied revision {index} of the Raft log \
                 in time"
            ))),
        }
    }
}

impl ReadIndexTask {
    async fn run(self, mut queue: mpsc::Receiver<ReadWaiter>) {
        let (mut waiters, mut holds_due) = (Vec::new(), Instant::now());
        while queue.recv_many(&mut waiters, MAX_WAITING).await > 0 {
            let sent = self.clock.now();
            let begun = Instant::now();
            let wants_holds = begun >= holds_due;
            let outcome = self.round(wants_holds).await.map(|(read_index, confirmed)| {
                if wants_holds {
                    holds_due = begun + holds::CONFIRMATION_INTERVAL;
                    self.clocks.with_locked_clock(|clock, _| {
                        clock.record_failsafe_confirmations(sent, confirmed)
                    });
                }
                self.metrics.read_index_rounds.inc();
                *self.last_round.lock() = Some(CompletedReadRound { sent, read_index });
                self.clocks.on_read_index_answered(sent, read_index);
                read_index
            });
            for waiter in waiters.drain(..) {
                // Sending fails if the reader has given up, which is harmless.
                let _ = waiter.send(outcome.clone());
            }
        }
    }

    async fn round_as_leader(&self, wants_holds: bool) -> Result<ReadIndexAnswer, Status> {
        let index = self.consensus.read_index(ROUND_TIMEOUT).await;
        let index = index.map_err(error_status::from_consensus_error)?;
        let confirmed = match wants_holds {
            true => {
                holds::confirm_failsafe_primaries(
                    &self.consensus,
                    &self.observations,
                    &*self.clock,
                    index,
                )
                .await
            }
            false => Vec::new(),
        };
        Ok((index, confirmed))
    }

    async fn round(&self, wants_holds: bool) -> Result<ReadIndexAnswer, Status> {
        if self.leadership.is_leader() {
            if is_rule_disabled(Mutant::ReadIndex) {
                return Ok((self.consensus.state().read().revision(), Vec::new()));
            }
            return self.round_as_leader(wants_holds).await;
        }
        let until = Instant::now() + ROUND_TIMEOUT;
        let leader = self.leadership.wait_for_leader(None, until).await?;
        if leader.node == self.leadership.own_node_id() {
            return self.round_as_leader(wants_holds).await;
        }
        let mut client = self
            .peers
            .peer_client(leader.node, &leader.address)
            .map_err(|bad| Status::internal(bad.to_string()))?;
        let request = self.peers.request(ReadIndexRequest { wants_holds }, ROUND_TIMEOUT);
        tokio::select! {
            answer = client.read_index(request) => {
                let answer = answer?.into_inner();
                let confirmed = answer.holds.into_iter().filter_map(holds::confirmation_from_proto).collect();
                Ok((Revision(answer.index), confirmed))
            }
            () = self.leadership.wait_for_leader_change(leader.node) => {
                Err(status::not_leader(self.leadership.current_leader(), error_status::RETRY_AFTER))
            }
            () = tokio::time::sleep_until(until) => {
                Err(status::not_leader(None, error_status::RETRY_AFTER))
            }
        }
    }
}
