//! Defines the [`Consensus`] handle, through which the rest of Regent uses Raft. This file covers
//! startup, shutdown and proposals; `serve` answers other coordinators, `members` changes the
//! membership, and `reads` implements linearizable reads.
//!
//! The API exposes no `openraft` type, so that other crates do not compile openraft's generics and
//! are unaffected by its upgrades.

mod heartbeats;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use openraft::async_runtime::AsyncRuntime as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, ForwardToLeader, RaftError};
use openraft::impls::ProgressResponder;
use parking_lot::{Mutex, RwLock};
use rand::Rng as _;
use regent_core::id::{NodeId, Revision};
use regent_core::reply::Reply;
use regent_core::state::ReplicatedState;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use crate::api::{ApplyListener, ConsensusError, ConsensusStatus, Transport};
use crate::config::{BlockingWorkMode, ConsensusConfig, ConsensusStartError};
use crate::durable_position::DurablePosition;
use crate::elections::{self, ElectionBackoff};
use crate::followers::FollowerTracker;
use crate::log_store::LogStore;
use crate::machine::{StateMachine, StateMachineShared, StoredSnapshots};
use crate::network::RaftLinkFactory;
use crate::reads::{self, ReadIndexWaiter};
use crate::runtime::RaftRuntime;
use crate::store::snapshot::SnapshotDir;
use crate::store::stats::LogStats;
use crate::store::vfs::Vfs;
use crate::store::wal::{LogExistenceRequirement, Wal, WalOptions};
use crate::store::writer::{DISK_FULL_RETRY_DELAY, WalWriter, WalWriterPausePoint};
use crate::store::{LOG_DIR, SNAPSHOT_DIR};
use crate::types::{EntryBytes, Membership, Raft, SnapshotMeta, Types};
use crate::{compaction, status, wire};

/// A cloneable handle to this coordinator's running Raft instance.
#[derive(Clone)]
pub struct Consensus {
    pub(crate) inner: Arc<ConsensusInner>,
}

pub(crate) struct ConsensusInner {
    pub config: ConsensusConfig,
    pub raft: Raft,
    pub log: LogStore,
    pub followers: Arc<FollowerTracker>,
    pub machine: Arc<StateMachineShared>,
    pub status: watch::Receiver<ConsensusStatus>,
    pub votes_allowed: AtomicBool,
    /// The last value given to openraft for whether it may start elections.
    pub campaigning_enabled: Mutex<bool>,
    /// The vote and log position that were on disk at startup.
    pub position_at_start: DurablePosition,
    /// Locked during a membership change, so that two changes cannot interleave.
    pub membership_lock: tokio::sync::Mutex<()>,
    proposal_permits: Semaphore,
    reads: mpsc::Sender<ReadIndexWaiter>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// Translates Regent's settings into an openraft configuration. Fails if the settings contradict
/// each other.
fn openraft_config(config: &ConsensusConfig) -> Result<openraft::Config, ConsensusStartError> {
    config.timing.check()?;
    let timing = &config.timing;
    openraft::Config {
        cluster_name: "regent".into(),
        heartbeat_interval: timing.heartbeat_ms,
        // Regent's own heartbeat task sends a heartbeat every second interval, unless the follower
        // has just answered. The longest gap is 2.5 intervals, and a follower campaigns only after
        // more than six.
        enable_heartbeat: false,
        heartbeat_min_interval: Some(timing.heartbeat_ms / 2),
        election_timeout_min: timing.election_min_ms,
        election_timeout_max: timing.election_max_ms,
        // With pre-vote, a coordinator that returns from a partition has no higher term that would
        // depose the leader.
        enable_pre_vote: Some(true),
        // A restarted leader has lost the tail of its applied state, so it must be elected again.
        enable_leader_restore: Some(false),
        // A follower that has lost acknowledged entries is broken, and ignoring that can lose data.
        // openraft asserts this only in debug builds, so `followers` enforces it.
        allow_log_reversion: Some(false),
        // A leader that has lost its quorum pauses its messages periodically. The minority that it
        // still reaches can then help to elect another leader (openraft #2080).
        quorum_loss_probe_interval: Some(2 * timing.election_max_ms),
        // Retry an unreachable member quickly at first, and then less often.
        backoff: Some("10ms 20ms 40ms ..500ms".into()),
        // `compaction` triggers snapshots and purges, because it also considers their size in
        // bytes.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // A follower needs a snapshot only if it lags by more entries than the log retains.
        replication_lag_threshold: config.keep_entries.max(1_000),
        install_snapshot_timeout: config.snapshot_timeout.as_millis() as u64,
        removed_leader_step_down: openraft::StepDownPolicy::After(timing.election_min_ms),
        enable_elect: config.votes_allowed,
        ..Default::default()
    }
    .validate()
    .map_err(|e| ConsensusStartError::Config(e.to_string()))
}

/// Returns the instant to which all timers are aligned, so that they share wake-ups. Outside a
/// simulation it is a whole wall-clock second, which the coordinator's other tasks and the other
/// coordinators also use.
fn timer_origin(mode: BlockingWorkMode) -> tokio::time::Instant {
    let now = tokio::time::Instant::now();
    let wall = std::time::UNIX_EPOCH.elapsed().ok().filter(|_| mode == BlockingWorkMode::Threads);
    let passed = Duration::from_nanos(wall.map_or(0, |wall| wall.subsec_nanos().into()));
    now.checked_sub(passed).unwrap_or(now)
}

/// Opens the Raft log and starts its writer. A missing log is created only if `presence` allows it.
pub(crate) fn open_log(
    config: &ConsensusConfig,
    vfs: &Arc<dyn Vfs>,
    presence: LogExistenceRequirement,
) -> Result<LogStore, ConsensusStartError> {
    let storage = |e: String| ConsensusStartError::Storage(e);
    let options = WalOptions {
        segment_bytes: config.segment_bytes,
        salt: RaftRuntime::thread_rng().next_u64(),
    };
    let (wal, recovered) =
        Wal::open_with_requirement(vfs.clone(), &config.dir.join(LOG_DIR), options, presence)
            .map_err(|e| storage(status::format_error_chain(&e)))?;
    if recovered.discarded_torn_write() {
        tracing::warn!(
            bytes = recovered.discarded_bytes,
            "discarded an incomplete write at the end of the Raft log"
        );
    }
    let writer = match config.mode {
        BlockingWorkMode::Threads => {
            WalWriter::spawn_thread(wal).map_err(|e| storage(e.to_string()))?
        }
        BlockingWorkMode::Inline { flush_min_us, flush_max_us } => {
            let (writer, driver) = WalWriter::new_with_future(wal, move |pause| async move {
                match pause {
                    WalWriterPausePoint::Sync if flush_max_us == 0 => {}
                    WalWriterPausePoint::Sync => {
                        let spread = flush_max_us - flush_min_us + 1;
                        let us = flush_min_us + RaftRuntime::thread_rng().next_u64() % spread;
                        RaftRuntime::sleep(Duration::from_micros(us)).await;
                    }
                    WalWriterPausePoint::Retry => RaftRuntime::sleep(DISK_FULL_RETRY_DELAY).await,
                }
            });
            drop(RaftRuntime::spawn(driver));
            writer
        }
    };
    LogStore::new(writer, recovered).map_err(|e| storage(e.to_string()))
}

/// Loads the state machine from the newest snapshot, or starts with an empty state.
fn open_machine(
    config: &ConsensusConfig,
    vfs: &Arc<dyn Vfs>,
    sink: Arc<dyn ApplyListener>,
) -> Result<StateMachine, ConsensusStartError> {
    let storage = |e: io::Error| ConsensusStartError::Storage(e.to_string());
    let mut snapshots =
        SnapshotDir::open(vfs.clone(), &config.dir.join(SNAPSHOT_DIR)).map_err(storage)?;
    let loaded = snapshots.load_with_fallback().map_err(storage)?;
    for message in &loaded.damage_warnings {
        tracing::warn!("{message}");
    }
    let (mut last_applied, mut membership, mut state) =
        (None, Membership::default(), ReplicatedState::default());
    if let Some(stored) = loaded.newest {
        let meta: SnapshotMeta =
            wire::decode(&stored.meta).map_err(|e| ConsensusStartError::Snapshot(e.to_string()))?;
        state = ReplicatedState::decode_snapshot(&stored.data)
            .map_err(|e| ConsensusStartError::Snapshot(status::format_error_chain(&e)))?;
        (last_applied, membership) = (meta.last_log_id, meta.last_membership);
    }
    let fallback = match loaded.fallback {
        Some(meta) => {
            let meta: SnapshotMeta =
                wire::decode(&meta).map_err(|e| ConsensusStartError::Snapshot(e.to_string()))?;
            meta.last_log_id
        }
        None => None,
    };
    let applied = watch::Sender::new(state.revision());
    sink.installed(&state);
    let shared = StateMachineShared {
        state: Arc::new(RwLock::new(state)),
        sink,
        applied,
        snapshots: Mutex::new(StoredSnapshots { dir: snapshots, newest: last_applied, fallback }),
        stop_reason: Mutex::default(),
        snapshot_problem: Mutex::default(),
    };
    Ok(StateMachine { shared: Arc::new(shared), last_applied, membership })
}

impl Consensus {
    /// Opens the store, loads the newest snapshot, replays the committed log and joins the cluster.
    /// [`ApplyListener::installed`] is called with the snapshot's state before anything is applied.
    ///
    /// # Errors
    /// [`ConsensusStartError`] identifies the invalid setting or file.
    pub fn start(
        config: ConsensusConfig,
        transport: Arc<dyn Transport>,
        vfs: Arc<dyn Vfs>,
        sink: Arc<dyn ApplyListener>,
    ) -> regent_tasks::ErasedTask<Result<Self, ConsensusStartError>> {
        // Without the box, each crate that calls this would compile openraft again.
        Box::pin(Self::open(config, transport, vfs, sink))
    }

    async fn open(
        config: ConsensusConfig,
        transport: Arc<dyn Transport>,
        vfs: Arc<dyn Vfs>,
        sink: Arc<dyn ApplyListener>,
    ) -> Result<Self, ConsensusStartError> {
        let engine = openraft_config(&config)?;
        let presence = if config.has_log {
            LogExistenceRequirement::Required
        } else {
            LogExistenceRequirement::Optional
        };
        let log = open_log(&config, &vfs, presence)?;
        let machine = open_machine(&config, &vfs, sink)?;
        log.check_no_gap(machine.last_applied)
            .map_err(|e| ConsensusStartError::Storage(e.to_string()))?;
        // The snapshot may be ahead of the log that it replaces.
        let position_at_start = log.position_at_open(machine.last_applied);
        let shared = machine.shared.clone();
        let followers = Arc::new(FollowerTracker::default());
        let elections =
            Arc::new(ElectionBackoff::new(Duration::from_millis(config.timing.election_max_ms)));
        let links = RaftLinkFactory {
            transport,
            elections: elections.clone(),
            followers: followers.clone(),
            stall_timeout: Duration::from_millis(2 * config.timing.election_max_ms),
            heartbeat_timeout: Duration::from_millis(config.timing.election_max_ms),
            snapshot_timeout: config.snapshot_timeout,
        };
        let raft = Raft::new(config.id.0, Arc::new(engine), links, log.clone(), machine)
            .await
            .map_err(|e| ConsensusStartError::Engine(e.to_string()))?;

        let (status_tx, status) = watch::channel(ConsensusStatus::default());
        let (reads, waiting) = mpsc::channel(config.max_proposals);
        let inner = Arc::new(ConsensusInner {
            votes_allowed: AtomicBool::new(config.votes_allowed),
            campaigning_enabled: Mutex::new(config.votes_allowed),
            position_at_start,
            membership_lock: tokio::sync::Mutex::default(),
            proposal_permits: Semaphore::new(config.max_proposals),
            tasks: Mutex::default(),
            config,
            raft,
            log,
            followers,
            machine: shared,
            status,
            reads,
        });
        status::publish(&inner, &status_tx);
        let origin = timer_origin(inner.config.mode);
        let maintenance = futures::future::join3(
            status::run(Arc::downgrade(&inner), status_tx, origin),
            compaction::run(Arc::downgrade(&inner), origin),
            elections::track_terms(elections, &inner.raft),
        );
        let tasks = vec![
            RaftRuntime::spawn(maintenance.map(drop)),
            RaftRuntime::spawn(heartbeats::run(Arc::downgrade(&inner), origin)),
            RaftRuntime::spawn(reads::run(Arc::downgrade(&inner), waiting)),
        ];
        *inner.tasks.lock() = tasks;
        Ok(Self { inner })
    }

    /// Returns the replicated state. Lock it only briefly, because the lock blocks new entries from
    /// being applied.
    pub fn state(&self) -> Arc<RwLock<ReplicatedState>> {
        self.inner.machine.state.clone()
    }

    /// Subscribes to this coordinator's Raft status. Role, leader, term and members are updated
    /// immediately. The other fields are updated within 100 ms while entries are being applied, and
    /// otherwise within 200 ms.
    pub fn subscribe_status(&self) -> watch::Receiver<ConsensusStatus> {
        self.inner.status.clone()
    }

    /// Computes the status now. [`Self::subscribe_status`] may not yet show a membership change that has just
    /// returned.
    pub fn fresh_status(&self) -> ConsensusStatus {
        crate::status::current(&self.inner)
    }

    /// Returns the Raft log's statistics since startup.
    pub fn log_stats(&self) -> LogStats {
        self.inner.log.stats()
    }

    /// Subscribes to the last applied revision, which is updated without delay.
    pub fn subscribe_applied_revision(&self) -> watch::Receiver<Revision> {
        self.inner.machine.applied.subscribe()
    }

    /// Proposes one encoded `Entry`, and returns its reply once this coordinator has applied it.
    /// Concurrent proposals are written, flushed and replicated together.
    ///
    /// # Errors
    /// [`ConsensusError::Unknown`] after `deadline`, in which case the entry may still take effect.
    /// After any other error it never takes effect.
    pub async fn propose(&self, entry: Bytes, deadline: Duration) -> Result<Reply, ConsensusError> {
        self.inner.check_storage()?;
        let _permit =
            self.inner.proposal_permits.try_acquire().map_err(|_| ConsensusError::Overloaded)?;
        let (responder, answer) = ProgressResponder::complete_only();
        let raft = &self.inner.raft;
        let work = async {
            raft.client_write_ff(EntryBytes(entry), Some(responder))
                .await
                .map_err(from_fatal_error)?;
            match answer.await {
                Ok(Ok(written)) => Ok(written.data.0),
                Ok(Err(error)) => Err(from_write_error(self.inner.config.id, error)),
                // openraft dropped the request without a reply, which means that it is stopping.
                Err(_) => Err(ConsensusError::Unknown),
            }
        };
        tokio::time::timeout(deadline, work).await.unwrap_or(Err(ConsensusError::Unknown))
    }

    /// Returns a revision that includes every write acknowledged before this call, using Raft's
    /// ReadIndex. Callers that arrive before the next quorum round share that round. Works only on
    /// the leader.
    ///
    /// # Errors
    /// [`ConsensusError::NotLeader`] with a hint, or [`ConsensusError::NoQuorum`].
    pub async fn read_index(&self, deadline: Duration) -> Result<Revision, ConsensusError> {
        self.inner.check_storage()?;
        reads::request_read_index(&self.inner.reads, deadline).await
    }

    /// Returns the milliseconds since a quorum last acknowledged this leader. Returns `None` on
    /// other coordinators, and before the first acknowledgement.
    pub fn quorum_ack_age_ms(&self) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.running_state.is_ok();
        if leads && metrics.membership_config.voter_ids().take(2).count() == 1 {
            // The only voter is a quorum by itself, and receives no acknowledgements.
            return Some(0);
        }
        metrics.last_quorum_acked.filter(|_| leads).map(|at| status::millis_since(*at))
    }

    /// Waits until this coordinator has applied `revision`.
    ///
    /// # Errors
    /// [`ConsensusError::Unknown`] if `deadline` passes first.
    pub async fn wait_applied(
        &self,
        revision: Revision,
        deadline: Duration,
    ) -> Result<(), ConsensusError> {
        let mut applied = self.inner.machine.applied.subscribe();
        let reached = applied.wait_for(|at| *at >= revision);
        match tokio::time::timeout(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ConsensusError::Stopped(
                "the task that applies Raft log entries has stopped".into(),
            )),
            Err(_) => Err(ConsensusError::Unknown),
        }
    }

    /// Stops consensus and waits for its tasks and the last flush. Afterwards every call fails.
    pub async fn shutdown(&self) {
        for task in std::mem::take(&mut *self.inner.tasks.lock()) {
            task.abort();
        }
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::warn!("Raft did not shut down cleanly: {error}");
        }
        let log = self.inner.log.clone();
        if let Err(error) = RaftRuntime::spawn_blocking(move || log.close()).await {
            tracing::warn!("the Raft log did not close cleanly: {error}");
        }
    }
}

impl ConsensusInner {
    /// Describes the current failure of log or snapshot storage. Empty if storage is healthy.
    pub(crate) fn storage_problem(&self) -> String {
        let log = self.log.storage_problem();
        if log.is_empty() { self.machine.snapshot_problem.lock().clone() } else { log }
    }

    /// Describes non-blocking problems of the log and the followers. Empty if there are none.
    pub(crate) fn warning(&self) -> String {
        let (log, followers) = (self.log.warning(), self.followers.lost_entries_warning());
        if log.is_empty() || followers.is_empty() {
            return log + &followers;
        }
        format!("{followers}; {log}")
    }

    /// Returns an error while the Raft log cannot be written.
    pub(crate) fn check_storage(&self) -> Result<(), ConsensusError> {
        let problem = self.log.storage_problem();
        if problem.is_empty() { Ok(()) } else { Err(ConsensusError::Storage(problem)) }
    }
}

/// Converts a fatal openraft error, after which Raft has stopped permanently.
pub(crate) fn from_fatal_error(error: Fatal<Types>) -> ConsensusError {
    ConsensusError::Stopped(error.to_string())
}

/// Converts openraft's `ForwardToLeader` error into `NotLeader`, or into `NoQuorum` if the leader's
/// lease has expired.
pub(crate) fn from_forward_error(me: NodeId, to: ForwardToLeader<Types>) -> ConsensusError {
    if to.reason == ForwardReason::LeaseExpired {
        return ConsensusError::NoQuorum;
    }
    let leader = to.leader_id.map(NodeId).zip(to.leader_node).filter(|(id, _)| *id != me);
    ConsensusError::NotLeader { leader }
}

/// Converts openraft's error for a failed write.
pub(crate) fn from_write_error(me: NodeId, error: ClientWriteError<Types>) -> ConsensusError {
    match error {
        ClientWriteError::ForwardToLeader(to) => from_forward_error(me, to),
        // A new leader truncated the entry from this coordinator's log, but it may have been
        // committed elsewhere.
        ClientWriteError::LogEntryDiscarded(_) => ConsensusError::Unknown,
        ClientWriteError::ChangeMembershipError(e) => ConsensusError::Membership(e.to_string()),
        ClientWriteError::PreconditionFailed(e) => ConsensusError::Membership(e.to_string()),
    }
}

/// Converts an openraft error that is either a failed write or a fatal error.
pub(crate) fn from_raft_error(
    me: NodeId,
    error: RaftError<Types, ClientWriteError<Types>>,
) -> ConsensusError {
    match error {
        RaftError::APIError(e) => from_write_error(me, e),
        RaftError::Fatal(e) => from_fatal_error(e),
    }
}
