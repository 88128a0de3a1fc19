//! `regent restore-state`: creates the first coordinator of a new cluster from a backup, in an
//! empty directory.
//!
//! The new cluster has a higher incarnation counter and a new random id. Its epochs are therefore
//! higher than all earlier ones, as the monotonic epoch rule (S3) requires, all old sessions and
//! leases are invalid, and two restores of one backup are different clusters. The coordinator must
//! use an id that the old cluster never assigned, so that old coordinators that still run cannot
//! mistake it for a member.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use regent_core::authz::Principal;
use regent_core::id::{Incarnation, NodeId, Revision};
use regent_core::state::ReplicatedState;
use regent_core::state::audit::AuditLog;
use regent_core::state::snapshot::SnapshotError;
use regent_raft::ConsensusConfig;
use regent_raft::api::RaftMember;
use regent_raft::offline::{BootstrapError, NewIncarnation, OfflineState};
use regent_raft::store::identity as disk;
use regent_raft::store::real_disk::RealDisk;
use regent_rpc::clock::{Clock as _, SystemClock};

use crate::cluster::identity;
use crate::cluster::identity::{ProcessIdentityError, random_nonzero};
use crate::config::NodeConfig;
use crate::history::HistoryImport;
use crate::offline::backup::{
    AuditCoverage, BackupAuditChainError, BackupError, StateBackupReader,
};

/// Options of `regent restore-state`.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The file that `regent backup-state` wrote.
    pub backup: PathBuf,
    /// Configuration of the new cluster's first coordinator. Its data directory must be empty or
    /// absent.
    pub config: NodeConfig,
    /// Highest cluster incarnation counter seen anywhere since the backup, or 0 if none is known.
    pub above: u64,
    /// Longest TTL that a lease of the old incarnation may have. Nothing is granted until such a
    /// lease must have expired. `None` uses the longest TTL in the backup, subject to a minimum.
    pub hold: Option<Duration>,
    /// Reason to record in the audit log.
    pub reason: String,
    /// Identity to record in the audit log as having run the restore.
    pub by: Principal,
    /// If true, only report what would happen.
    pub dry_run: bool,
}

/// Selects which parts of a backup are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    /// The state and all audit records.
    All,
    /// The state, with the newest audit records. The older ones are not read.
    StateOnly,
}

/// What a restore did, or would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreReport {
    pub cluster: String,
    /// Last revision that the backup contains.
    pub revision: Revision,
    /// Cluster incarnation of the backup.
    pub from: Incarnation,
    /// Cluster incarnation after the restore.
    pub to: Incarnation,
    /// Id of the new cluster's first coordinator.
    pub node: NodeId,
    /// Services that become unadopted in the new cluster incarnation.
    pub services: Vec<String>,
    /// Number of sessions that the restore invalidates, together with their leases.
    pub sessions: usize,
    /// Longest TTL among the invalidated sessions. An unreachable lease holder may consider its
    /// lease valid for this long after the old coordinators have stopped.
    pub longest_ttl_ms: u64,
    /// The lease TTL that the new cluster waits out before it grants anything.
    pub grants_held_ms: u64,
    /// Longest known TTL that a lease of the old incarnation may have. Waiting less than this is
    /// unsafe.
    pub outstanding_ttl_ms: u64,
    /// Number of client elections whose holder loses its lease.
    pub held_elections: usize,
    /// The audit records that the new cluster has.
    pub audit: AuditCoverage,
    /// Whether anything was written.
    pub written: bool,
}

/// Reasons why restoring a backup fails.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error("cannot read the backup {path}", path = .path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is damaged or is not a backup.
    #[error("{path} is damaged, or is not a Regent backup", path = .path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: SnapshotError,
    },
    /// The state is intact, but the older audit records are not.
    #[error("the hash chain of the audit log in {path} is broken", path = .path.display())]
    DamagedChain {
        path: PathBuf,
        #[source]
        source: BackupAuditChainError,
    },
    /// The audit records could not be stored. The data directory is empty again.
    #[error("cannot write the audit log")]
    History(#[source] io::Error),
    /// The backup belongs to another cluster.
    #[error(
        "the backup is of cluster {found:?}, but the configuration is for cluster {configured:?}"
    )]
    OtherCluster {
        /// Cluster name in the backup.
        found: String,
        /// Cluster name in the configuration.
        configured: String,
    },
    /// The old cluster already assigned this coordinator id.
    #[error(
        "coordinator id {node} was already used in the old cluster; set node_id to {lowest_unused} or \
         higher and issue a certificate for that id, so that old coordinators cannot mistake the \
         new one for one of their own"
    )]
    UsedId {
        /// The configured coordinator id.
        node: NodeId,
        /// Lowest coordinator id that was never assigned.
        lowest_unused: u64,
    },
    /// The data directory is not empty.
    #[error(
        "{dir} is not empty; restore into an empty directory (files left by an interrupted \
         restore can be deleted)",
        dir = .0.display()
    )]
    NotEmpty(PathBuf),
    /// The directory could not be locked.
    #[error("cannot use the data directory")]
    Identity(#[from] ProcessIdentityError),
    /// The identity file, the snapshot or the Raft log could not be written.
    #[error("writing the restored state failed")]
    Write(#[from] BootstrapError),
}

/// Checks the backup and, unless `dry_run` is set, writes the data directory of the new cluster's
/// first coordinator.
///
/// # Errors
/// After a [`RestoreError`], a partly written directory must be removed.
pub async fn restore(options: &RestoreOptions) -> Result<RestoreReport, RestoreError> {
    let path = options.backup.clone();
    let file = File::open(&path).map_err(|source| RestoreError::Read { path, source })?;
    restore_from(options, file, RestoreScope::All).await
}

/// Like [`restore`], for a backup that the caller has already read and, if necessary, decrypted.
///
/// # Errors
/// Same as [`restore`].
pub async fn restore_bytes(
    options: &RestoreOptions,
    bytes: &[u8],
) -> Result<RestoreReport, RestoreError> {
    restore_from(options, bytes, RestoreScope::All).await
}

/// Like [`restore`], for a stream that is read once. Reads and writes block the calling thread.
///
/// # Errors
/// Same as [`restore`].
pub async fn restore_from(
    options: &RestoreOptions,
    backup: impl Read,
    parts: RestoreScope,
) -> Result<RestoreReport, RestoreError> {
    let unusable = |error| to_restore_error(&options.backup, error);
    let (snapshot, reader) =
        StateBackupReader::open(BufReader::new(backup)).map_err(|it| unusable(it.into()))?;
    let state = ReplicatedState::decode_snapshot(&snapshot)
        .map_err(|source| RestoreError::Damaged { path: options.backup.clone(), source })?;
    let older = (parts == RestoreScope::All).then_some(reader);
    let mut report = plan(options, &state)?;
    if options.dry_run {
        if let Some(older) = older {
            report.audit =
                older.read_audit_chain(state.recent_audit_log(), |_| Ok(())).map_err(unusable)?;
        }
        return Ok(report);
    }
    let (config, dir) = (&options.config, &options.config.data_dir);
    let _lock = identity::lock_data_dir(dir)?;
    // Another restore may have finished between the check and the lock. Its files must stay.
    if dir.join(disk::IDENTITY_FILE).exists() {
        return Err(RestoreError::NotEmpty(dir.clone()));
    }
    let own = disk::DiskIdentity::new(&config.cluster, config.node_id, random_nonzero());
    // A coordinator refuses to start with this unfinished identity, so it never uses the audit
    // history of an interrupted restore.
    let making = disk::DiskIdentity { log: disk::LogCreationState::Making, ..own.clone() };
    disk::write_identity(&RealDisk, dir, &making).map_err(BootstrapError::from)?;
    report.audit = write_history(config, state.recent_audit_log(), older).map_err(|error| {
        remove_partial_restore(config);
        match error {
            ImportError::Backup(error) => unusable(error),
            ImportError::Store(error) => RestoreError::History(error),
        }
    })?;
    let life = new_incarnation(config, report.to, options.hold, &options.reason, &options.by);
    let settings =
        ConsensusConfig::new(config.node_id, config.raft_dir(), state.cluster_row().timing);
    OfflineState::from_backup(state)
        .bootstrap(&life, dir, own, &settings, Arc::new(RealDisk))
        .await?;
    report.written = true;
    Ok(report)
}

fn to_restore_error(path: &Path, error: BackupError) -> RestoreError {
    let path = path.to_owned();
    match error {
        BackupError::Io(source) => RestoreError::Read { path, source },
        BackupError::Chain(source) => RestoreError::DamagedChain { path, source },
    }
}

#[derive(Debug, thiserror::Error)]
enum ImportError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// Imports the backup's audit records into the local store. This includes the records in the
/// replicated window, because the restore's own records push the oldest ones out before the
/// coordinator starts.
fn write_history(
    config: &NodeConfig,
    window: &AuditLog,
    older: Option<StateBackupReader<impl Read>>,
) -> Result<AuditCoverage, ImportError> {
    let mut import = HistoryImport::new(&config.audit_store_dir())?;
    let mut store = |record| import.add(record).map_err(ImportError::Store);
    let coverage = match older {
        Some(older) => older.read_audit_chain(window, &mut store)?,
        None => AuditCoverage::of_snapshot_window(window),
    };
    window.records().try_for_each(|record| store((**record).clone()))?;
    import.finish(coverage.kept_from)?;
    Ok(coverage)
}

/// Removes the files of a refused restore, so that the next one finds an empty directory.
fn remove_partial_restore(config: &NodeConfig) {
    // Errors are ignored: the next restore refuses a directory that is not empty.
    let _ = fs::remove_dir_all(config.audit_store_dir());
    for name in [disk::IDENTITY_FILE, identity::LOCK_FILE_NAME] {
        let _ = fs::remove_file(config.data_dir.join(name));
    }
}

/// Checks that the configured coordinator may start a new cluster from `state`, and reports what
/// the restore would do.
fn plan(options: &RestoreOptions, state: &ReplicatedState) -> Result<RestoreReport, RestoreError> {
    let config = &options.config;
    let row = state.cluster_row();
    if row.name != config.cluster {
        return Err(RestoreError::OtherCluster {
            found: row.name.clone(),
            configured: config.cluster.clone(),
        });
    }
    if config.node_id <= row.highest_node {
        let lowest_unused = row.highest_node.0 + 1;
        return Err(RestoreError::UsedId { node: config.node_id, lowest_unused });
    }
    if !is_empty(&config.data_dir) {
        return Err(RestoreError::NotEmpty(config.data_dir.clone()));
    }
    let to = Incarnation {
        counter: row.incarnation.counter.max(options.above) + 1,
        id: random_nonzero(),
    };
    Ok(RestoreReport {
        cluster: row.name.clone(),
        revision: state.revision(),
        from: row.incarnation,
        to,
        node: config.node_id,
        services: state.services().keys().map(ToString::to_string).collect(),
        sessions: state.sessions().len(),
        longest_ttl_ms: state.longest_session_ttl_ms(),
        grants_held_ms: grant_delay_ms(state, options.hold),
        outstanding_ttl_ms: outstanding_ttl_ms(state),
        held_elections: state.elections().values().filter(|e| e.holder.is_some()).count(),
        audit: AuditCoverage::of_snapshot_window(state.recent_audit_log()),
        written: false,
    })
}

/// Describes the new cluster incarnation, in which the configured coordinator is the only member.
pub(crate) fn new_incarnation(
    config: &NodeConfig,
    incarnation: Incarnation,
    hold: Option<Duration>,
    reason: &str,
    by: &Principal,
) -> NewIncarnation {
    let or = |advertised: &String, listened: &String| match advertised.is_empty() {
        true => listened.clone(),
        false => advertised.clone(),
    };
    let own = config.initial_members.iter().find(|m| m.id == config.node_id);
    let member = match own {
        Some(m) => RaftMember {
            address: m.address.clone(),
            http_address: m.http_address.clone(),
            locality: m.locality.clone().into(),
            label: m.label.clone(),
        },
        None => RaftMember {
            address: or(&config.advertise.grpc, &config.listen.grpc),
            http_address: or(&config.advertise.http, &config.listen.http),
            locality: config.locality.clone().into(),
            label: config.label.clone(),
        },
    };
    NewIncarnation {
        node: config.node_id,
        member,
        incarnation,
        old_lease_ttl_ms: hold.map(millis),
        reason: reason.to_owned(),
        by: by.clone(),
        at: SystemClock.wall(),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the lease TTL that the new incarnation waits out: the operator's value if given,
/// otherwise one derived from the state.
pub(crate) fn grant_delay_ms(state: &ReplicatedState, requested: Option<Duration>) -> u64 {
    requested.map_or_else(|| state.restore_grant_delay_ms(), millis)
}

/// Returns the longest TTL that an old lease may have, including leases of an earlier incarnation
/// that the state was still waiting out.
pub(crate) fn outstanding_ttl_ms(state: &ReplicatedState) -> u64 {
    state.longest_session_ttl_ms().max(state.lease_grant_delay_ms())
}

/// True if `dir` is empty or does not exist.
fn is_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
