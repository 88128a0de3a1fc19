//! `regent restore-state`: a backup becomes the first node of a new cluster, in an empty directory.
//!
//! The new cluster is another life of the old one: its incarnation is higher and its random id new,
//! so every epoch it grants is above every one before, every session and lease of before is void,
//! and two restores of one backup are two clusters (S3). The node gets an id that the old cluster
//! never gave out: if old nodes still run, no certificate lets them and this one take each other for
//! members.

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

use crate::backup::{AuditCoverage, BackupError, ChainError, StateBackupReader};
use crate::config::NodeConfig;
use crate::history::HistoryImport;
use crate::identity::{self, ProcessIdentityError, random_nonzero};

/// What to restore, and as what.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The file that `regent backup-state` wrote.
    pub backup: PathBuf,
    /// The first node of the new cluster; its data directory must be empty or not there.
    pub config: NodeConfig,
    /// The highest incarnation counter heard of anywhere since the backup; 0: none.
    pub above: u64,
    /// The longest ttl that a lease of the old incarnation may have: nothing is granted while its
    /// holder may believe in it. `None`: the longest that the backup knows, at least a little.
    pub hold: Option<Duration>,
    /// The reason, for the audit chain.
    pub reason: String,
    /// The principal that restores, for the audit chain.
    pub by: Principal,
    /// Only say what would happen.
    pub dry_run: bool,
}

/// The parts of a backup that a restore takes.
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
    /// The cluster's name.
    pub cluster: String,
    /// Up to which revision the backup goes.
    pub revision: Revision,
    /// The incarnation of the backup.
    pub from: Incarnation,
    /// The new incarnation.
    pub to: Incarnation,
    /// The node that begins the new cluster.
    pub node: NodeId,
    /// Services that become unadopted.
    pub services: Vec<String>,
    /// Sessions that are void, and with them their leases.
    pub sessions: usize,
    /// The longest ttl among them, in milliseconds: a holder that cannot be reached may believe in
    /// its lease for that long after the nodes that renewed it have stopped.
    pub longest_ttl_ms: u64,
    /// So long a ttl the new cluster waits out before it grants anything, in milliseconds.
    pub grants_held_ms: u64,
    /// How long a ttl a holder of before may have, as far as is known, in milliseconds: a shorter wait
    /// is a risk.
    pub outstanding_ttl_ms: u64,
    /// Elections whose holder is void.
    pub held_elections: usize,
    /// The audit records that the new cluster has.
    pub audit: AuditCoverage,
    /// Whether anything was written.
    pub written: bool,
}

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup cannot be read.
    #[error("cannot read the backup {path}", path = .path.display())]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// The backup is not one, or is damaged.
    #[error("{path} is damaged, or is not a Regent backup", path = .path.display())]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: SnapshotError,
    },
    /// The state is intact, but the older audit records are not.
    #[error("the hash chain of the audit log in {path} is broken", path = .path.display())]
    DamagedChain {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: ChainError,
    },
    /// The audit records could not be stored. The data directory is empty again.
    #[error("cannot write the audit log")]
    History(#[source] io::Error),
    /// The backup is of another cluster.
    #[error(
        "the backup is of cluster {found:?}, but the configuration is for cluster {configured:?}"
    )]
    OtherCluster {
        /// Whose it is.
        found: String,
        /// What was configured.
        configured: String,
    },
    /// The node id was given out before.
    #[error(
        "coordinator id {node} was already used in the old cluster; set node_id to {lowest_unused} or \
         higher and issue a certificate for that id, so that old coordinators cannot mistake the \
         new one for one of their own"
    )]
    UsedId {
        /// What was configured.
        node: NodeId,
        /// What would do.
        lowest_unused: u64,
    },
    /// The directory is in use or holds something.
    #[error(
        "{dir} is not empty; restore into an empty directory (files left by an interrupted \
         restore can be deleted)",
        dir = .0.display()
    )]
    NotEmpty(PathBuf),
    /// The directory could not be locked.
    #[error("cannot use the data directory")]
    Identity(#[from] ProcessIdentityError),
    /// Identity, snapshot or log could not be written.
    #[error("writing the restored state failed")]
    Write(#[from] BootstrapError),
}

/// Checks the backup and, unless `dry_run`, writes the first node of the new cluster.
///
/// # Errors
/// [`RestoreError`]; a directory that was begun must be removed.
pub async fn restore(options: &RestoreOptions) -> Result<RestoreReport, RestoreError> {
    let path = options.backup.clone();
    let file = File::open(&path).map_err(|source| RestoreError::Read { path, source })?;
    restore_from(options, file, RestoreScope::All).await
}

/// The same for a backup that the caller has read, and perhaps decrypted.
///
/// # Errors
/// As [`restore`].
pub async fn restore_bytes(
    options: &RestoreOptions,
    bytes: &[u8],
) -> Result<RestoreReport, RestoreError> {
    restore_from(options, bytes, RestoreScope::All).await
}

/// The same for a stream, which is read once. Reads and writes block the calling thread.
///
/// # Errors
/// As [`restore`].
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
            report.audit = older.read_chain(state.audit(), |_| Ok(())).map_err(unusable)?;
        }
        return Ok(report);
    }
    let (config, dir) = (&options.config, &options.config.data_dir);
    let _lock = identity::lock(dir)?;
    // Another restore may have finished between the check and the lock. Its files must stay.
    if dir.join(disk::IDENTITY_FILE).exists() {
        return Err(RestoreError::NotEmpty(dir.clone()));
    }
    let own = disk::DiskIdentity::new(&config.cluster, config.node_id, random_nonzero());
    // No node starts on this identity, so none starts on the history of an interrupted restore.
    let making = disk::DiskIdentity { log: disk::LogCreationState::Making, ..own.clone() };
    disk::write_identity(&RealDisk, dir, &making).map_err(BootstrapError::from)?;
    report.audit = write_history(config, state.audit(), older).map_err(|error| {
        remove_partial_restore(config);
        match error {
            ImportError::Backup(error) => unusable(error),
            ImportError::Store(error) => RestoreError::History(error),
        }
    })?;
    let life = new_incarnation(config, report.to, options.hold, &options.reason, &options.by);
    let settings = ConsensusConfig::new(config.node_id, config.raft_dir(), state.cluster().timing);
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

/// Stores the window too: the restore's own records push its oldest ones out before the node starts.
fn write_history(
    config: &NodeConfig,
    window: &AuditLog,
    older: Option<StateBackupReader<impl Read>>,
) -> Result<AuditCoverage, ImportError> {
    let mut import = HistoryImport::new(&config.history_dir())?;
    let mut store = |record| import.add(record).map_err(ImportError::Store);
    let coverage = match older {
        Some(older) => older.read_chain(window, &mut store)?,
        None => AuditCoverage::of_window(window),
    };
    window.records().try_for_each(|record| store((**record).clone()))?;
    import.finish(coverage.kept_from)?;
    Ok(coverage)
}

/// Removes the files of a refused restore, so that the next one finds an empty directory.
fn remove_partial_restore(config: &NodeConfig) {
    // Errors are ignored: the next restore refuses a directory that is not empty.
    let _ = fs::remove_dir_all(config.history_dir());
    for name in [disk::IDENTITY_FILE, identity::LOCK] {
        let _ = fs::remove_file(config.data_dir.join(name));
    }
}

/// Checks that the node of `options` may begin a new cluster from `state`.
fn plan(options: &RestoreOptions, state: &ReplicatedState) -> Result<RestoreReport, RestoreError> {
    let config = &options.config;
    let row = state.cluster();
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
        longest_ttl_ms: state.longest_ttl_ms(),
        grants_held_ms: grant_delay_ms(state, options.hold),
        outstanding_ttl_ms: outstanding_ttl_ms(state),
        held_elections: state.elections().values().filter(|e| e.holder.is_some()).count(),
        audit: AuditCoverage::of_window(state.audit()),
        written: false,
    })
}

/// How `config`'s node goes on alone.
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

/// How long a ttl the new life waits out: what the operator says, else what the state knows.
pub(crate) fn grant_delay_ms(state: &ReplicatedState, requested: Option<Duration>) -> u64 {
    requested.map_or_else(|| state.restore_grant_delay_ms(), millis)
}

/// How long a ttl a holder of before may have, as far as the state knows: of its own life, or of the
/// one before that it was still waiting for.
pub(crate) fn outstanding_ttl_ms(state: &ReplicatedState) -> u64 {
    state.longest_ttl_ms().max(state.grant_delay_ms())
}

/// Whether nothing of a node is in `dir`.
fn is_empty(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
