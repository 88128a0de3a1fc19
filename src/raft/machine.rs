//! Implements openraft's state machine: applies committed entries to the replicated
//! [`ReplicatedState`], once each and in order, and manages snapshots.
//!
//! If an entry needs a feature level that this release does not support, the coordinator stops.
//! Skipping the entry would break the deterministic state machine rule (S9).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt};
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{AsyncRuntime as _, EntryPayload, OptionalSend};
use parking_lot::{Mutex, RwLock};
use regent_core::effect::AppliedEntry;
use regent_core::id::{NodeId, Revision};
use regent_core::state::ReplicatedState;
use tokio::sync::watch;

use crate::api::ApplyListener;
use crate::runtime::RaftRuntime;
use crate::store::snapshot::SnapshotDir;
use crate::store::vfs::is_resource_exhausted;
use crate::types::{
    ApplyResponse, LogId, Membership, RaftLogEntry, Snapshot, SnapshotMeta, Types, revision,
};
use crate::wire;

/// Maximum number of entries applied under one write lock, so that readers can run between batches.
const MAX_APPLY_BATCH: usize = 256;

/// A snapshot being sent or installed: its bytes, and the decoded state if that is already
/// available.
pub(crate) struct SnapshotData {
    pub bytes: Arc<Vec<u8>>,
    pub state: Option<ReplicatedState>,
}

/// The snapshot directory, and the last log entries of its intact snapshots.
pub(crate) struct StoredSnapshots {
    pub dir: SnapshotDir,
    pub newest: Option<LogId>,
    /// The last entry of the previous snapshot, which is used if the newest is damaged. The log is
    /// not purged beyond this entry.
    pub fallback: Option<LogId>,
}

impl StoredSnapshots {
    /// Saves a snapshot unless a newer one exists. A locally built snapshot can race with one from
    /// the leader. The log is purged as soon as the newer one is saved, so the older one must not
    /// become the newest file.
    fn save(&mut self, meta: &SnapshotMeta, data: &[u8]) -> io::Result<()> {
        if meta.last_log_id < self.newest {
            return Ok(());
        }
        self.dir.save(&wire::encode(meta), data)?;
        self.fallback = std::mem::replace(&mut self.newest, meta.last_log_id);
        Ok(())
    }
}

/// Delay before retrying a snapshot that could not be saved.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The data that the state machine shares with the `Consensus` handle.
pub(crate) struct StateMachineShared {
    pub state: Arc<RwLock<ReplicatedState>>,
    pub sink: Arc<dyn ApplyListener>,
    pub applied: watch::Sender<Revision>,
    pub snapshots: Mutex<StoredSnapshots>,
    /// The reason why the state machine stopped permanently. Empty while it is running.
    pub stop_reason: Mutex<String>,
    /// Describes why snapshots cannot currently be saved. Empty if they can.
    pub snapshot_problem: Mutex<String>,
}

impl StateMachineShared {
    /// Saves a snapshot durably. Retries while the disk is full or no file can be opened, because
    /// an error here would stop Raft permanently although nothing is damaged.
    pub async fn save_snapshot(
        self: &Arc<Self>,
        meta: &SnapshotMeta,
        data: Arc<Vec<u8>>,
    ) -> io::Result<()> {
        loop {
            let (shared, meta, data) = (self.clone(), meta.clone(), data.clone());
            let saved =
                RaftRuntime::spawn_blocking(move || shared.snapshots.lock().save(&meta, &data))
                    .await?;
            match saved {
                Err(error) if is_resource_exhausted(&error) => {
                    *self.snapshot_problem.lock() = format!("cannot save a Raft snapshot: {error}");
                    RaftRuntime::sleep(RETRY_PAUSE).await;
                }
                done => {
                    self.snapshot_problem.lock().clear();
                    return done;
                }
            }
        }
    }
}

/// Adapts the replicated `ReplicatedState` to openraft's state machine trait.
pub(crate) struct StateMachine {
    pub shared: Arc<StateMachineShared>,
    pub last_applied: Option<LogId>,
    pub membership: Membership,
}

/// Returns the voters (from both halves of a joint configuration) and the learners of `membership`.
fn voters_and_learners(membership: &Membership) -> (Vec<NodeId>, Vec<NodeId>) {
    let voters: BTreeSet<NodeId> = membership.voter_ids().map(NodeId).collect();
    let learners = membership.nodes().map(|(id, _)| NodeId(*id)).filter(|id| !voters.contains(id));
    let learners = learners.collect();
    (voters.into_iter().collect(), learners)
}

impl StateMachine {
    fn apply_one(
        &mut self,
        state: &mut ReplicatedState,
        entry: RaftLogEntry,
    ) -> io::Result<AppliedEntry> {
        if let Some(barrier) = state.version_barrier() {
            let why = barrier.to_string();
            *self.shared.stop_reason.lock() = why.clone();
            return Err(io::Error::other(why));
        }
        let id = entry.log_id();
        let at = revision(id.index());
        let applied = match entry.payload {
            EntryPayload::Blank => state.apply_blank(at),
            EntryPayload::Normal(payload) => state.apply(at, &payload.0),
            EntryPayload::Membership(membership) => {
                self.membership = Membership::new(Some(id), membership);
                let (voters, learners) = voters_and_learners(&self.membership);
                state.apply_membership(at, &voters, &learners)
            }
        };
        self.last_applied = Some(id);
        Ok(applied)
    }

    fn apply_batch(&mut self, batch: Vec<EntryResponder<Types>>) -> io::Result<()> {
        let shared = self.shared.clone();
        let mut answers = Vec::with_capacity(batch.len());
        let mut result = Ok(());
        {
            let mut state = shared.state.write();
            for (entry, responder) in batch {
                match self.apply_one(&mut state, entry) {
                    Ok(applied) => {
                        shared.sink.applied(&state, &applied);
                        answers.extend(responder.map(|r| (r, ApplyResponse(applied.reply))));
                    }
                    Err(error) => {
                        result = Err(error);
                        break;
                    }
                }
            }
        }
        if let Some(last) = self.last_applied {
            shared.applied.send_replace(revision(last.index()));
        }
        for (responder, answer) in answers {
            responder.send(answer);
        }
        result
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(first) = entries.next().await {
            let mut batch = vec![first?];
            while batch.len() < MAX_APPLY_BATCH {
                match entries.next().now_or_never() {
                    Some(Some(next)) => batch.push(next?),
                    Some(None) | None => break,
                }
            }
            self.apply_batch(batch)?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        // No entry is applied during this wait, so the copy corresponds to the last applied entry.
        let shared = self.shared.clone();
        let copy = RaftRuntime::spawn_blocking(move || shared.state.read().clone()).await;
        SnapshotWriter {
            shared: self.shared.clone(),
            state: copy,
            meta: SnapshotMeta {
                last_log_id: self.last_applied,
                last_membership: self.membership.clone(),
            },
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let bytes = snapshot.bytes.clone();
        let state = match snapshot.state {
            Some(state) => state,
            None => RaftRuntime::spawn_blocking(move || {
                ReplicatedState::decode_snapshot(&snapshot.bytes)
            })
            .await?
            .map_err(io::Error::other)?,
        };
        self.shared.save_snapshot(meta, bytes).await?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let mut current = self.shared.state.write();
        *current = state;
        self.shared.sink.installed(&current);
        self.shared.applied.send_replace(current.revision());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let shared = self.shared.clone();
        let loaded = RaftRuntime::spawn_blocking(move || shared.snapshots.lock().dir.load_newest())
            .await??;
        for message in &loaded.damage_warnings {
            tracing::warn!("{message}");
        }
        let meta = match &loaded.newest {
            Some(stored) => Some(wire::decode(&stored.meta).map_err(io::Error::other)?),
            None => None,
        };
        if !loaded.damage_warnings.is_empty() {
            // Only the fallback snapshot remains, which is not enough for every follower. Replace
            // the damaged snapshot with a new one from the current state.
            {
                let mut snapshots = self.shared.snapshots.lock();
                snapshots.newest = meta.as_ref().and_then(|meta: &SnapshotMeta| meta.last_log_id);
                snapshots.fallback = None;
            }
            tracing::warn!("a Raft snapshot is damaged; taking a new one");
            return self.get_snapshot_builder().await.build_snapshot().await.map(Some);
        }
        let (Some(stored), Some(meta)) = (loaded.newest, meta) else { return Ok(None) };
        let snapshot = SnapshotData { bytes: Arc::new(stored.data.into()), state: None };
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Encodes and saves a copy of the state.
pub(crate) struct SnapshotWriter {
    shared: Arc<StateMachineShared>,
    state: io::Result<ReplicatedState>,
    meta: SnapshotMeta,
}

impl RaftSnapshotBuilder<Types> for SnapshotWriter {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let gone = io::Error::other("this snapshot was already built");
        let state = std::mem::replace(&mut self.state, Err(gone))?;
        let bytes = Arc::new(RaftRuntime::spawn_blocking(move || state.encode_snapshot()).await?);
        self.shared.save_snapshot(&self.meta, bytes.clone()).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData { bytes, state: None } })
    }
}
