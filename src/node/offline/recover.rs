//! `regent recover-quorum`: turns one surviving coordinator into a new single-member cluster after
//! the majority is permanently lost.
//!
//! Entries that only the lost majority had are lost, so a dry run first shows what would be kept.
//! Recovery is refused while an old member still responds, unless the operator lists that member.
//! It also raises the cluster incarnation, so that no epoch is granted twice and the old majority,
//! if it returns, counts as a different cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_core::authz::Principal;
use regent_core::id::{Incarnation, NodeId, Revision};
use regent_raft::offline::{self, OfflineState};
use regent_raft::store::identity::{IDENTITY_FILE, check_owner, read_identity};
use regent_raft::store::quarantine;
use regent_raft::store::real_disk::RealDisk;
use regent_raft::{ConsensusConfig, ConsensusStartError};
use regent_rpc::tls::{ExpectPeer, Tls};

use crate::cluster::identity;
use crate::cluster::identity::{ProcessIdentityError, random_nonzero};
use crate::config::{NodeConfig, RAFT_DIR};
use crate::offline::restore::{grant_delay_ms, new_incarnation, outstanding_ttl_ms};
use crate::runtime::run::{CoordinatorRunError, load_tls};

/// Timeout for connecting to an old member to check whether it still runs.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of `regent recover-quorum`.
#[derive(Clone, Debug)]
pub struct RecoverOptions {
    /// Configuration of the surviving coordinator, which must be stopped.
    pub config: NodeConfig,
    /// Old voters that may still be running. By listing a voter here, the operator accepts that
    /// risk.
    pub although_reachable: Vec<NodeId>,
    /// Highest cluster incarnation counter seen anywhere, or 0 if none is known. The new counter
    /// will be higher.
    pub above: u64,
    /// Longest TTL that a lease of the old incarnation may have. Nothing is granted until such a
    /// lease must have expired. `None` uses the longest TTL that the survivor knows, subject to a
    /// minimum.
    pub hold: Option<Duration>,
    /// Reason to record in the audit log.
    pub reason: String,
    /// Identity to record in the audit log as having run the recovery.
    pub by: Principal,
    /// If true, only report what would happen.
    pub dry_run: bool,
}

/// What a recovery did, or would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverReport {
    /// Id of the surviving coordinator.
    pub node: NodeId,
    /// Revision of the last Raft log entry that is kept.
    pub last: Revision,
    /// Last revision that the survivor knows to be committed. Later entries may not have been
    /// committed.
    pub committed: Revision,
    /// Members that are dropped, with their addresses; `true` for voters.
    pub dropped: Vec<(NodeId, String, bool)>,
    /// Dropped members that still accepted a connection.
    pub reachable: Vec<NodeId>,
    /// Cluster incarnation before the recovery.
    pub from: Incarnation,
    /// Cluster incarnation after the recovery.
    pub to: Incarnation,
    /// Number of sessions that the recovery invalidates.
    pub sessions: usize,
    /// Longest TTL among the invalidated sessions. An unreachable lease holder may consider its
    /// lease valid for this long after the old coordinators have stopped.
    pub longest_ttl_ms: u64,
    /// The ttl that the survivor waits out before it grants anything, in milliseconds.
    pub grants_held_ms: u64,
    /// Longest known TTL that a lease of the old incarnation may have. Waiting less than this is
    /// unsafe.
    pub outstanding_ttl_ms: u64,
    /// Reason why the survivor was quarantined, if it was. Recovery ends the quarantine, because no
    /// other coordinator remains that it could contradict.
    pub quarantined: Option<String>,
    /// Services that become unadopted in the new cluster incarnation.
    pub services: Vec<String>,
    /// Directory to which the old Raft log was moved. Empty in a dry run.
    pub old_log_dir: PathBuf,
    /// Whether anything was written.
    pub written: bool,
}

/// Reasons why quorum recovery fails.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The configured certificates cannot be used.
    #[error("cannot use the coordinator's configuration")]
    Config(#[from] CoordinatorRunError),
    /// The data directory is in use or belongs to another coordinator.
    #[error("cannot use the data directory")]
    Identity(#[from] ProcessIdentityError),
    /// The data directory contains no cluster data.
    #[error("{dir} contains no cluster data", dir = .0.display())]
    Nothing(PathBuf),
    /// An earlier recovery stopped between its two renames. The new Raft log is complete, but still
    /// has its temporary name.
    #[error(
        "an earlier recovery was interrupted: {old} was moved away, and {fresh} is complete. To \
         finish the recovery, rename {fresh} to {old}; nothing else is needed",
        old = .old.display(), fresh = .fresh.display()
    )]
    Interrupted {
        /// Path at which the Raft log belongs.
        old: PathBuf,
        /// Temporary path of the new Raft log.
        fresh: PathBuf,
    },
    /// This coordinator is not a voter, so it may lack entries that the voters acknowledged.
    #[error("coordinator {0} is not a voter in this cluster; run the recovery on a voter")]
    NotVoter(NodeId),
    /// These members of the old cluster are still running.
    #[error(
        "coordinator {} is still running, so recovery is unsafe: if a majority of the old cluster \
         survives, both the old and the recovered cluster could promote primaries",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Reachable(Vec<NodeId>),
    /// The Raft log could not be read or written.
    #[error("cannot read or write the Raft log")]
    Log(#[from] ConsensusStartError),
    /// A directory could not be moved.
    #[error("cannot move {path}", path = .path.display())]
    Move {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Inspects the surviving coordinator and, unless `dry_run` is set, makes it a single-member
/// cluster.
///
/// # Errors
/// After a [`RecoverError`], the old Raft log is either untouched or kept under another name.
pub async fn recover(options: &RecoverOptions) -> Result<RecoverReport, RecoverError> {
    let config = &options.config;
    let dir = config.data_dir.clone();
    let tls = load_tls(config)?;
    if !dir.exists() {
        return Err(RecoverError::Nothing(dir));
    }
    let _lock = identity::lock_data_dir(&dir)?;
    let found = read_identity(&RealDisk, &dir).map_err(ProcessIdentityError::from)?;
    let record = found.ok_or_else(|| RecoverError::Nothing(dir.clone()))?;
    check_owner(&record, &dir.join(IDENTITY_FILE), &config.cluster, config.node_id)
        .map_err(ProcessIdentityError::from)?;
    let (old, fresh) = (config.raft_dir(), dir.join(format!("{RAFT_DIR}.new")));
    if !old.exists() && fresh.exists() {
        return Err(RecoverError::Interrupted { old, fresh });
    }
    let settings = ConsensusConfig::new(config.node_id, old.clone(), config.timing());
    let held = offline::read_offline_state(&settings, Arc::new(RealDisk)).await?;
    if !held.state.cluster_row().is_bootstrapped() {
        return Err(RecoverError::Nothing(dir));
    }
    if !held.members.iter().any(|(id, _, voter)| *id == config.node_id && *voter) {
        return Err(RecoverError::NotVoter(config.node_id));
    }
    let mut report = plan_recovery(options, &held, &tls).await;
    report.quarantined =
        quarantine::read_reason(&RealDisk, &dir).map_err(ProcessIdentityError::from)?;
    let unnamed: Vec<NodeId> = report
        .reachable
        .iter()
        .copied()
        .filter(|id| !options.although_reachable.contains(id))
        .collect();
    if options.dry_run {
        return Ok(report);
    }
    if !unnamed.is_empty() {
        return Err(RecoverError::Reachable(unnamed));
    }
    let moved = |path: &PathBuf| {
        let path = path.clone();
        move |source| RecoverError::Move { path, source }
    };
    // Remove what an earlier attempt left behind when it was interrupted before the renames.
    if fresh.exists() {
        std::fs::remove_dir_all(&fresh).map_err(moved(&fresh))?;
    }
    let life = new_incarnation(config, report.to, options.hold, &options.reason, &options.by);
    let settings = ConsensusConfig { dir: fresh.clone(), ..settings };
    held.write_new_incarnation(&life, &settings, Arc::new(RealDisk)).await?;
    let kept = dir.join(format!("{RAFT_DIR}.before-incarnation-{}", report.to));
    std::fs::rename(&old, &kept).map_err(moved(&old))?;
    std::fs::rename(&fresh, &old).map_err(moved(&fresh))?;
    let folder = std::fs::File::open(&dir).map_err(moved(&dir))?;
    folder.sync_all().map_err(moved(&dir))?;
    quarantine::lift(&RealDisk, &dir).map_err(ProcessIdentityError::from)?;
    report.old_log_dir = kept;
    report.written = true;
    Ok(report)
}

async fn plan_recovery(
    options: &RecoverOptions,
    held: &OfflineState,
    tls: &Arc<Tls>,
) -> RecoverReport {
    let node = options.config.node_id;
    let row = held.state.cluster_row();
    let others: Vec<_> = held.members.iter().filter(|(id, _, _)| *id != node).collect();
    let asked = others.iter().map(|(id, member, _)| async move {
        let expect = ExpectPeer::Node(*id);
        let dialled = tls.dial(&member.address, &expect);
        let answered = tokio::time::timeout(REACH_TIMEOUT, dialled).await;
        matches!(answered, Ok(Ok(_))).then_some(*id)
    });
    let reachable = futures::future::join_all(asked).await.into_iter().flatten().collect();
    RecoverReport {
        node,
        last: held.state.revision(),
        committed: held.committed,
        dropped: others.iter().map(|(id, m, voter)| (*id, m.address.clone(), *voter)).collect(),
        reachable,
        from: row.incarnation,
        to: Incarnation {
            counter: row.incarnation.counter.max(options.above) + 1,
            id: random_nonzero(),
        },
        sessions: held.state.sessions().len(),
        longest_ttl_ms: held.state.longest_session_ttl_ms(),
        grants_held_ms: grant_delay_ms(&held.state, options.hold),
        outstanding_ttl_ms: outstanding_ttl_ms(&held.state),
        quarantined: None,
        services: held.state.services().keys().map(ToString::to_string).collect(),
        old_log_dir: PathBuf::new(),
        written: false,
    }
}
