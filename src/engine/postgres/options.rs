//! The options of a PostgreSQL instance: its paths, network settings, WAL retention and backup
//! program.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::RwLock;

use regent_core::backup::BackupSchedule;

use super::auth::ssl::PostgresTlsFiles;
use super::programs::{NEWEST_TESTED_VERSION, PostgresPrograms};
use crate::error::DiskError;
use crate::orders::{DeclaredSettings, ExternalPrimarySource};

/// Settings of one instance. None of them is secret: passwords are in the passfile.
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    /// The data directory. Its parent must be writable for a clone.
    pub data_dir: PathBuf,
    /// Directory for Regent's own files about the data directory. It is outside the data directory,
    /// because a rewind deletes files that the source does not have.
    pub state_dir: PathBuf,
    /// Passwords of Regent's roles, in libpq's format, readable by the server's user alone.
    pub passfile: PathBuf,
    /// Directory of the PostgreSQL programs. With `None`, `PATH` and the usual package locations
    /// are searched.
    pub bin_dir: Option<PathBuf>,
    /// The newest major version that may run, if it is newer than the tested ones.
    pub allow_untested_version: Option<u32>,
    /// The user to run everything as; used only when this process is root.
    pub run_as: Option<String>,
    /// Whether the process that starts the server changes to that user itself, as the fencer does.
    /// Otherwise the start command changes the user.
    pub starter_changes_user: bool,
    /// Environment variables for the server and its programs, in addition to those that they
    /// inherit.
    pub environment: super::Environment,
    /// Addresses to listen on; 127.0.0.1 is added, because the agent connects there.
    pub listen: Vec<String>,
    /// TCP port.
    pub port: u16,
    /// Directory of the Unix socket for clients; none: no socket.
    pub socket_dir: Option<PathBuf>,
    /// Addresses, as `pg_hba.conf` writes them, from which other instances stream and rewind.
    pub peers: Vec<String>,
    /// TLS certificates. If set, connections between instances require TLS, and clients may use it.
    pub tls: Option<PostgresTlsFiles>,
    /// Lines of `pg_hba.conf` for clients.
    pub client_hba: Vec<String>,
    /// The lines that an adoption kept. If there are any, they replace `client_hba`.
    pub adopted_hba: AdoptedAccessRules,
    /// The access rules in effect, which may differ from `peers` and `client_hba`.
    pub access: EffectiveAccessRules,
    /// What the service declares for this instance.
    pub declared: SharedDeclaredSettings,
    /// Further settings for the server. They do not override those that Regent needs.
    pub settings: BTreeMap<String, String>,
    /// A `restore_command` that fetches WAL from an archive. It is disabled while the standby is
    /// detached.
    pub restore_command: Option<String>,
    /// The system identifier that the data must have. `None` accepts any.
    pub system_identifier: Option<u64>,
    /// True to set `wal_level` to `logical` for the application's subscribers. Otherwise it is
    /// `replica`.
    pub logical_wal: bool,
    /// Maximum number of WAL senders, and of replication slots.
    pub max_senders: u32,
    /// WAL to keep for standbys that have no slot or have not connected yet, in MiB.
    pub wal_keep_mib: u64,
    /// Maximum WAL that a slot may retain, in MiB, so that a dead standby cannot fill the disk.
    pub slot_keep_mib: u64,
    /// WAL directory for a new copy. With `None`, it is inside the data directory, or wherever this
    /// host had it before.
    pub wal_dir: Option<PathBuf>,
    /// Maps the primary's tablespace directories to their locations on this host.
    pub tablespaces: BTreeMap<PathBuf, PathBuf>,
    /// Rate limit of a clone, in MiB per second.
    pub copy_max_mib_s: Option<u32>,
    /// How the source compresses a base backup.
    pub copy_compression: Option<BaseBackupCompression>,
    /// A clone is aborted if it receives no data for this long.
    pub copy_stall_timeout: Duration,
    /// Maximum amount of diverged WAL that is saved before a rewind.
    pub orphaned_max_bytes: u64,
    /// Additional directories to search for the programs of other major versions.
    pub other_bin_dirs: Vec<PathBuf>,
    /// Port of the server that runs a staged copy. With `None`, it is `port` + 100, or any free
    /// port.
    pub staging_port: Option<u16>,
    /// The backup program; with it the server archives its WAL.
    pub archive: Option<BackupArchiveOptions>,
    /// The intervals between base backups.
    pub backup_schedule: BackupSchedule,
    /// Options that the agent changes at run time.
    pub shared: Arc<LiveOptions>,
}

/// A method of `pg_basebackup --compress`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BaseBackupCompression {
    /// The slowest method, but available in every build of PostgreSQL.
    Gzip,
    /// The fastest method.
    Lz4,
    /// The best method for a slow network.
    Zstd,
}

/// Options that change at run time, and are shared by all clones of an instance's options.
#[derive(Debug, Default)]
pub struct LiveOptions {
    /// Access rules that admit a superuser while the instance rejects other clients.
    pub(super) admitted:
        parking_lot::Mutex<BTreeMap<crate::postgres::options::SuperuserAccessPurpose, String>>,
    /// True if the standby keeps its declared replay delay even when it has no upstream.
    pub(super) keeps_delay: AtomicBool,
    /// The external primary that the instance follows.
    pub(super) source: parking_lot::Mutex<Option<ExternalPrimarySource>>,
    /// Set while the data lacks Regent's roles.
    pub(super) borrowed: parking_lot::Mutex<Option<BorrowedLogin>>,
}

/// The superuser login that the agent uses on a copy of an external primary, which lacks Regent's
/// roles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BorrowedLogin {
    pub superuser: String,
    /// The comments on the schema `regent` by which this copy recognizes its own takeover, newest
    /// last.
    pub tags: Vec<String>,
}

impl PostgresOptions {
    /// Creates default options for a data directory and a port, listening only on loopback.
    pub fn new(data_dir: impl Into<PathBuf>, port: u16) -> Self {
        let data_dir = data_dir.into();
        let beside = |ending: &str| {
            let mut name = data_dir.file_name().unwrap_or_default().to_os_string();
            name.push(ending);
            data_dir.with_file_name(name)
        };
        Self {
            state_dir: beside(".regent"),
            passfile: beside(".pass"),
            data_dir,
            bin_dir: None,
            allow_untested_version: None,
            run_as: None,
            starter_changes_user: false,
            environment: super::Environment::default(),
            listen: Vec::new(),
            port,
            socket_dir: None,
            peers: Vec::new(),
            tls: None,
            client_hba: vec!["host all all all scram-sha-256".to_owned()],
            adopted_hba: AdoptedAccessRules::default(),
            access: EffectiveAccessRules::default(),
            declared: SharedDeclaredSettings::default(),
            settings: BTreeMap::new(),
            restore_command: None,
            system_identifier: None,
            logical_wal: false,
            max_senders: 20,
            wal_keep_mib: 256,
            slot_keep_mib: 16 * 1024,
            wal_dir: None,
            tablespaces: BTreeMap::new(),
            copy_max_mib_s: None,
            copy_compression: None,
            copy_stall_timeout: Duration::from_secs(45),
            orphaned_max_bytes: 1 << 30,
            other_bin_dirs: Vec::new(),
            staging_port: None,
            archive: None,
            backup_schedule: BackupSchedule::default(),
            shared: Arc::default(),
        }
    }

    pub(super) fn borrowed(&self) -> Option<BorrowedLogin> {
        self.shared.borrowed.lock().clone()
    }

    /// Returns the external primary if `host` and `port` identify one of its servers.
    pub(super) fn external_source_at(
        &self,
        host: &str,
        port: u16,
    ) -> Option<ExternalPrimarySource> {
        let source = self.shared.source.lock();
        source
            .as_ref()
            .filter(|it| it.hosts.iter().any(|it| it.host == host && it.port == port))
            .cloned()
    }

    /// The newest major version that may run.
    pub(super) fn newest_version(&self) -> u32 {
        self.allow_untested_version.unwrap_or(NEWEST_TESTED_VERSION).max(NEWEST_TESTED_VERSION)
    }

    fn find(
        &self,
        dir: Option<&Path>,
        version: Option<u32>,
    ) -> Result<PostgresPrograms, DiskError> {
        PostgresPrograms::find_up_to(
            self.newest_version(),
            dir,
            version,
            (self.run_as.as_deref(), &self.environment),
        )
    }

    /// Finds programs of any supported version, for a directory that has no data yet.
    pub(super) fn any_programs(&self) -> Result<PostgresPrograms, DiskError> {
        self.find(self.bin_dir.as_deref(), None)
    }

    /// The programs of a major version.
    pub(super) fn programs(&self, version: u32) -> Result<PostgresPrograms, DiskError> {
        let mut found = self.find(self.bin_dir.as_deref(), Some(version));
        for dir in &self.other_bin_dirs {
            if found.is_ok() {
                break;
            }
            if let other @ (Ok(_) | Err(DiskError::Untested { .. })) =
                self.find(Some(dir), Some(version))
            {
                found = other;
            }
        }
        found
    }
}

/// Inputs to `pg_hba.conf`: the rules for other instances and for clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HbaRuleSet {
    /// Addresses from which other instances stream and rewind.
    pub peers: Vec<String>,
    /// Lines for clients.
    pub clients: Vec<String>,
}

/// The result of validating the configured access rules.
#[derive(Debug)]
pub(crate) struct ValidatedAccessRules {
    /// The rules that are in effect instead of the configured ones, if any.
    pub(crate) replacement: Option<HbaRuleSet>,
    /// True if clients that the configured rules admit may be rejected.
    pub(crate) may_reject_clients: bool,
}

/// The validated access rules in effect, shared by all clones of an instance's options.
#[derive(Clone, Debug, Default)]
pub struct EffectiveAccessRules(pub(crate) Arc<RwLock<Option<Arc<ValidatedAccessRules>>>>);

impl EffectiveAccessRules {
    pub(crate) fn validation(&self) -> Option<Arc<ValidatedAccessRules>> {
        self.0.read().clone()
    }

    /// Discards the validation result after the configured rules have changed, so that they are
    /// validated again.
    pub(crate) fn invalidate(&self) {
        *self.0.write() = None;
    }
}

/// The access rules that an adoption kept, as last read from the data directory.
#[derive(Clone, Debug, Default)]
pub struct AdoptedAccessRules(pub(crate) Arc<RwLock<Option<Vec<String>>>>);

impl AdoptedAccessRules {
    pub(crate) fn current(&self) -> Option<Vec<String>> {
        self.0.read().clone()
    }
}

/// The declared settings in effect, shared by all clones of an instance's options.
#[derive(Clone, Debug, Default)]
pub struct SharedDeclaredSettings(pub(crate) Arc<RwLock<DeclaredSettings>>);

impl SharedDeclaredSettings {
    pub(crate) fn current(&self) -> DeclaredSettings {
        self.0.read().clone()
    }
}

/// The backup program, and the archive that it works on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupArchiveOptions {
    /// The program's absolute path, followed by its initial arguments.
    pub program: Vec<String>,
    /// The service whose archive it is.
    pub service: String,
}

/// The reason why a superuser may log in locally, regardless of which access rules are active.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SuperuserAccessPurpose {
    Upgrade,
    Repair,
    /// One login of the agent itself.
    Agent,
    /// The agent's logins to a copy of an external primary.
    Copy,
}
