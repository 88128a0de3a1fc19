//! Reads the data directory of a stopped coordinator, and writes a new cluster incarnation into an
//! empty directory. Used by `restore` (from a backup) and `recover` (from one survivor of a lost
//! quorum).
//!
//! Mistakes here cannot be undone. The source directory is therefore changed only by normal crash
//! recovery of the log, and an existing log or snapshot is never overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::entry::RaftEntry as _;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _};
use regent_core::authz::Principal;
use regent_core::command::{ClusterCommand, CommandEntry, StateCommand};
use regent_core::id::{Incarnation, NodeId, Revision};
use regent_core::reply::Reply;
use regent_core::state::ReplicatedState;
use regent_core::time::WallMs;

use crate::api::RaftMember;
use crate::config::{ConsensusConfig, ConsensusStartError};
use crate::consensus::open_log;
use crate::status::format_error_chain;
use crate::store::identity::{DiskIdentity, DiskIdentityError, LogCreationState, write_identity};
use crate::store::snapshot::SnapshotDir;
use crate::store::vfs::Vfs;
use crate::store::wal::LogExistenceRequirement;
use crate::store::{LOG_DIR, SNAPSHOT_DIR};
use crate::types::{LogId, Membership, RaftVote, SnapshotMeta, revision};
use crate::wire;

/// The state and membership that were read from a data directory or a backup.
pub struct OfflineState {
    /// The state after applying every log entry, committed or not. Entries after the known commit
    /// position may have been acknowledged, so omitting them could lose writes.
    pub state: ReplicatedState,
    /// Last entry that is known to be committed; those after it may or may not have been
    /// acknowledged.
    pub committed: Revision,
    /// The members according to the newest membership entry. The flag is true for voters.
    pub members: Vec<(NodeId, RaftMember, bool)>,
    vote: Option<RaftVote>,
}

/// The parameters of the new cluster incarnation that a restore or recovery creates.
#[derive(Clone, Debug)]
pub struct NewIncarnation {
    /// The only voter of the new cluster.
    pub node: NodeId,
    /// The addresses and locality of that voter.
    pub member: RaftMember,
    /// The new incarnation, which must be higher than all earlier ones.
    pub incarnation: Incarnation,
    /// No lease is granted until an earlier lease with this TTL, in milliseconds, must have
    /// expired. `None` uses the longest TTL in the state, with a small minimum.
    pub old_lease_ttl_ms: Option<u64>,
    /// The reason that is recorded in the audit log.
    pub reason: String,
    /// The principal that is recorded in the audit log.
    pub by: Principal,
    /// The time that is recorded in the audit log.
    pub at: WallMs,
}

/// The reason why a new data directory could not be initialized. A coordinator refuses to start on
/// that directory, so it must be emptied.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("cannot write the coordinator's identity file")]
    Identity(#[from] DiskIdentityError),
    #[error("cannot write the Raft log and its snapshot")]
    Begin(#[from] ConsensusStartError),
}

fn storage_error(error: std::io::Error) -> ConsensusStartError {
    ConsensusStartError::Storage(error.to_string())
}

/// Reads the Raft directory of `config` while holding its lock. No coordinator may be running on
/// it.
///
/// # Errors
/// The same [`ConsensusStartError`] as for a normal start. A missing log is an error, and is not created.
pub async fn read_offline_state(
    config: &ConsensusConfig,
    vfs: Arc<dyn Vfs>,
) -> Result<OfflineState, ConsensusStartError> {
    let mut log = open_log(config, &vfs, LogExistenceRequirement::Required)?;
    let held = replay_log(config, &vfs, &mut log).await;
    log.close();
    held
}

async fn replay_log(
    config: &ConsensusConfig,
    vfs: &Arc<dyn Vfs>,
    log: &mut crate::log_store::LogStore,
) -> Result<OfflineState, ConsensusStartError> {
    let mut snapshots =
        SnapshotDir::open(vfs.clone(), &config.dir.join(SNAPSHOT_DIR)).map_err(storage_error)?;
    let (mut last, mut membership, mut state): (Option<LogId>, _, _) =
        (None, Membership::default(), ReplicatedState::default());
    if let Some(stored) = snapshots.load_newest().map_err(storage_error)?.newest {
        let meta: SnapshotMeta =
            wire::decode(&stored.meta).map_err(|e| ConsensusStartError::Snapshot(e.to_string()))?;
        state = ReplicatedState::decode_snapshot(&stored.data)
            .map_err(|e| ConsensusStartError::Snapshot(format_error_chain(&e)))?;
        (last, membership) = (meta.last_log_id, meta.last_membership);
    }
    log.check_no_gap(last).map_err(storage_error)?;
    let committed = log.read_committed().await.map_err(storage_error)?.max(last);
    let from = last.map_or(0, |id| id.index() + 1);
    for entry in log.try_get_log_entries(from..).await.map_err(storage_error)? {
        if let Some(barrier) = state.version_barrier() {
            return Err(ConsensusStartError::Engine(barrier.to_string()));
        }
        let id = entry.log_id();
        let at = revision(id.index());
        match entry.payload {
            EntryPayload::Blank => state.apply_blank(at),
            EntryPayload::Normal(payload) => state.apply(at, &payload.0),
            EntryPayload::Membership(members) => {
                membership = Membership::new(Some(id), members);
                let voters: Vec<NodeId> = membership.voter_ids().map(NodeId).collect();
                let learners = membership.nodes().map(|(id, _)| NodeId(*id));
                let learners: Vec<NodeId> = learners.filter(|id| !voters.contains(id)).collect();
                state.apply_membership(at, &voters, &learners)
            }
        };
    }
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let nodes = membership.nodes();
    Ok(OfflineState {
        state,
        committed: committed.map_or(Revision(0), |id| revision(id.index())),
        members: nodes.map(|(id, m)| (NodeId(*id), m.clone(), voters.contains(id))).collect(),
        vote: log.read_vote().await.map_err(storage_error)?,
    })
}

impl OfflineState {
    /// Wraps the state from a backup, which has no log and no members.
    pub fn from_backup(state: ReplicatedState) -> Self {
        let committed = state.revision();
        Self { state, committed, members: Vec::new(), vote: None }
    }

    /// Initializes the empty directory `data_dir` for the first coordinator of a new cluster, with
    /// the identity `own` and the Raft data from [`OfflineState::write_new_incarnation`].
    ///
    /// The identity is marked `Making` until everything is written, which prevents a start.
    /// Otherwise a coordinator could start on a partial directory and form a cluster with
    /// incarnation 1.
    ///
    /// # Errors
    /// [`BootstrapError`], after which the directory must be emptied.
    pub async fn bootstrap(
        self,
        new_incarnation: &NewIncarnation,
        data_dir: &Path,
        own: DiskIdentity,
        config: &ConsensusConfig,
        vfs: Arc<dyn Vfs>,
    ) -> Result<Revision, BootstrapError> {
        let making = DiskIdentity { log: LogCreationState::Making, ..own };
        write_identity(&*vfs, data_dir, &making)?;
        let end = self.write_new_incarnation(new_incarnation, config, vfs.clone()).await?;
        write_identity(&*vfs, data_dir, &DiskIdentity { log: LogCreationState::Made, ..making })?;
        Ok(end)
    }

    /// Writes the state into the empty directory of `config`, with a new cluster incarnation and a
    /// single voter. Returns the last revision.
    ///
    /// # Errors
    /// [`ConsensusStartError`] if the directory is not empty, the incarnation is not higher than the current
    /// one, or a write fails. The directory must then be discarded.
    pub async fn write_new_incarnation(
        mut self,
        new_incarnation: &NewIncarnation,
        config: &ConsensusConfig,
        vfs: Arc<dyn Vfs>,
    ) -> Result<Revision, ConsensusStartError> {
        for part in [LOG_DIR, SNAPSHOT_DIR] {
            let path = config.dir.join(part);
            if vfs.list(&path).is_ok_and(|names| !names.is_empty()) {
                return Err(ConsensusStartError::Storage(format!(
                    "{} is not empty",
                    path.display()
                )));
            }
        }
        let command = StateCommand::Cluster(ClusterCommand::BeginIncarnation {
            incarnation: new_incarnation.incarnation,
            reason: new_incarnation.reason.clone().into(),
            hold_ms: new_incarnation.old_lease_ttl_ms,
        });
        let entry =
            CommandEntry::new(new_incarnation.at, new_incarnation.by.clone(), None, &command)
                .encode();
        let begun = self.state.revision().next();
        if let Reply::Rejected(why) = self.state.apply(begun, &entry).reply {
            return Err(ConsensusStartError::Engine(format!(
                "cannot start a new cluster generation from this state: {why}"
            )));
        }
        let end = begun.next();
        self.state.apply_membership(end, &[new_incarnation.node], &[]);
        // Keep the vote from the survivor's disk, because the coordinator that received it may
        // still exist.
        let own = RaftVote::new(1, new_incarnation.node.0);
        let vote = self.vote.filter(|vote| vote.leader_id.term >= 1).unwrap_or(own);
        // Revision n is the entry at index n - 1.
        let id = LogId::new(vote.leader_id, end.0 - 1);
        let voters = BTreeSet::from([new_incarnation.node.0]);
        let nodes = BTreeMap::from([(new_incarnation.node.0, new_incarnation.member.clone())]);
        let members = openraft::Membership::new(vec![voters], nodes)
            .map_err(|e| ConsensusStartError::Engine(e.to_string()))?;
        let meta = SnapshotMeta {
            last_log_id: Some(id),
            last_membership: Membership::new(Some(id), members),
        };
        let mut snapshots = SnapshotDir::open(vfs.clone(), &config.dir.join(SNAPSHOT_DIR))
            .map_err(storage_error)?;
        snapshots
            .save(&wire::encode(&meta), &self.state.encode_snapshot())
            .map_err(storage_error)?;
        let mut log = open_log(config, &vfs, LogExistenceRequirement::Optional)?;
        let saved = log.save_vote(&vote).await;
        log.close();
        saved.map_err(storage_error)?;
        Ok(end)
    }
}
