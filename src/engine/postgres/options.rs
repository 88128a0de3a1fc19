//! Where a PostgreSQL instance lives and how it is reached.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::RwLock;

use super::auth::ssl::PostgresTlsFiles;
use super::programs::{NEWEST_TESTED_VERSION, Programs};
use crate::error::DiskError;
use crate::orders::{DeclaredSettings, ExternalPrimarySource};

/// Settings of one instance. None of them is secret: passwords are in the passfile.
#[derive(Clone, Debug)]
pub struct PostgresOptions {
    /// The data directory. Its parent must be writable for a clone.
    pub data_dir: PathBuf,
    /// Regent's own files about this directory; outside of it, because a rewind removes there
    /// whatever the source does not have.
    pub state_dir: PathBuf,
    /// Passwords of Regent's roles, in libpq's format, readable by the server's user alone.
    pub passfile: PathBuf,
    /// Where the server's programs are; found on PATH or in Debian's places when not said.
    pub bin_dir: Option<PathBuf>,
    /// The newest major version that may run, if it is newer than the tested ones.
    pub allow_untested_version: Option<u32>,
    /// The user to run everything as; used only when this process is root.
    pub run_as: Option<String>,
    /// Whether the process that starts the server changes to that user itself, as the fencer does.
    /// Otherwise the start command changes the user.
    pub starter_changes_user: bool,
    /// Variables for the server and its programs, beside those that they inherit.
    pub environment: super::Environment,
    /// Addresses to listen on; 127.0.0.1 is added, because the agent connects there.
    pub listen: Vec<String>,
    /// TCP port.
    pub port: u16,
    /// Directory of the Unix socket for clients; none: no socket.
    pub socket_dir: Option<PathBuf>,
    /// Addresses, as `pg_hba.conf` writes them, from which other instances stream and rewind.
    pub peers: Vec<String>,
    /// Certificates for sessions between instances, which need no others then; clients may use TLS.
    pub tls: Option<PostgresTlsFiles>,
    /// Lines of `pg_hba.conf` for clients.
    pub client_hba: Vec<String>,
    /// Which of `peers` and `client_hba` are in force.
    pub access: EffectiveAccessRules,
    /// What the service declares for this instance.
    pub declared: SharedDeclaredSettings,
    /// Further settings for the server. They do not override those that Regent needs.
    pub settings: BTreeMap<String, String>,
    /// Restores WAL from an archive, as `restore_command`; not while detached.
    pub restore_command: Option<String>,
    /// The cluster this must be; any when not said.
    pub system_identifier: Option<u64>,
    /// `wal_level` is `logical`, for subscribers of the application's; else `replica`.
    pub logical_wal: bool,
    /// Most processes that send WAL, and most slots.
    pub max_senders: u32,
    /// WAL kept for standbys without a slot, and before one connects; mebibytes.
    pub wal_keep_mib: u64,
    /// Most WAL that a slot may keep, so that a dead standby cannot fill the disk; mebibytes.
    pub slot_keep_mib: u64,
    /// Where the WAL of a new copy goes; none: into the data directory, or where this host had it.
    pub wal_dir: Option<PathBuf>,
    /// Where this host has a tablespace that the primary has elsewhere.
    pub tablespaces: BTreeMap<PathBuf, PathBuf>,
    /// Most mebibytes a second that a copy transfers.
    pub copy_max_mib_s: Option<u32>,
    /// How the source compresses a base backup.
    pub copy_compression: Option<Compression>,
    /// A copy that has got no byte for this long is given up.
    pub copy_stall_timeout: Duration,
    /// Most bytes of a diverged instance's own WAL that are kept aside before a rewind.
    pub orphaned_max_bytes: u64,
    /// Where the programs of other major versions are, beside `bin_dir` or the usual places.
    pub other_bin_dirs: Vec<PathBuf>,
    /// The port of a staged copy; none: `port` + 100, or any free one.
    pub staging_port: Option<u16>,
    /// The backup program; with it the server archives its WAL.
    pub archive: Option<Archive>,
    /// What the agent changes while it runs.
    pub shared: Arc<LiveOptions>,
}

/// A method of `pg_basebackup --compress`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// The slowest one, which each build of PostgreSQL has.
    Gzip,
    /// The fastest one.
    Lz4,
    /// The best one for a slow line.
    Zstd,
}

/// What all copies of an instance's options see of each other.
#[derive(Debug, Default)]
pub struct LiveOptions {
    /// The access rules that let a superuser in, although the instance is closed.
    pub(super) admitted:
        parking_lot::Mutex<BTreeMap<crate::postgres::options::SuperuserAccessPurpose, String>>,
    /// A standby without an upstream keeps its declared delay.
    pub(super) keeps_delay: AtomicBool,
    /// The outside primary that the instance follows.
    pub(super) source: parking_lot::Mutex<Option<ExternalPrimarySource>>,
    /// Set while the data lacks Regent's roles.
    pub(super) borrowed: parking_lot::Mutex<Option<BorrowedLogin>>,
}

/// The login of the agent on a copy of an outside primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BorrowedLogin {
    pub superuser: String,
    /// The comments on the schema `regent` by which this copy knows its takeover, the newest last.
    pub tags: Vec<String>,
}

impl PostgresOptions {
    /// The usual ones for a data directory and a port, on loopback only.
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
            shared: Arc::default(),
        }
    }

    pub(super) fn borrowed(&self) -> Option<BorrowedLogin> {
        self.shared.borrowed.lock().clone()
    }

    /// The outside primary, if this is one of its hosts.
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

    fn find(&self, dir: Option<&Path>, version: Option<u32>) -> Result<Programs, DiskError> {
        Programs::find_up_to(
            self.newest_version(),
            dir,
            version,
            (self.run_as.as_deref(), &self.environment),
        )
    }

    /// The programs for a directory without data.
    pub(super) fn any_programs(&self) -> Result<Programs, DiskError> {
        self.find(self.bin_dir.as_deref(), None)
    }

    /// The programs of a major version.
    pub(super) fn programs(&self, version: u32) -> Result<Programs, DiskError> {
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

/// Rules for other instances and for clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HbaRuleSet {
    /// Addresses from which other instances stream and rewind.
    pub peers: Vec<String>,
    /// Lines for clients.
    pub clients: Vec<String>,
}

/// What became of the configured rules.
#[derive(Debug)]
pub(crate) struct ValidatedAccessRules {
    /// In force in their place.
    pub(crate) replacement: Option<HbaRuleSet>,
    /// Clients that the configured rules let in may be kept out.
    pub(crate) may_reject_clients: bool,
}

/// Which rules are in force; shared by all copies of an instance's options.
#[derive(Clone, Debug, Default)]
pub struct EffectiveAccessRules(pub(crate) Arc<RwLock<Option<Arc<ValidatedAccessRules>>>>);

impl EffectiveAccessRules {
    pub(crate) fn validation(&self) -> Option<Arc<ValidatedAccessRules>> {
        self.0.read().clone()
    }

    /// Other rules are configured from now on: they are judged anew.
    pub(crate) fn invalidate(&self) {
        *self.0.write() = None;
    }
}

/// The declared settings in force; shared by all copies of an instance's options.
#[derive(Clone, Debug, Default)]
pub struct SharedDeclaredSettings(pub(crate) Arc<RwLock<DeclaredSettings>>);

impl SharedDeclaredSettings {
    /// The settings as they are now.
    pub(crate) fn current(&self) -> DeclaredSettings {
        self.0.read().clone()
    }
}

/// The backup program, and the archive that it works on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    /// The program's whole path, and its first arguments.
    pub program: Vec<String>,
    /// The service whose archive it is.
    pub service: String,
}

/// Why a superuser is let in on this host, whichever list is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SuperuserAccessPurpose {
    Upgrade,
    Repair,
    /// One login of the agent itself.
    Agent,
    /// The agent's logins to a copy of an outside primary.
    Copy,
}
