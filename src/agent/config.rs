//! Reads and validates `agent.toml`, which identifies the instance, the coordinators to connect to,
//! and the location of the database.

mod backup;
pub(crate) mod host_rules;
mod http;
pub(crate) mod other;
mod variables;
mod watchdog;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_core::id::{InstanceName, ServiceName};
use regent_core::spec::EngineKind;
use regent_engine::postgres::{BaseBackupCompression, Environment};
use regent_rpc::path::normalize;
use serde::Deserialize;

pub use self::backup::BackupConfig;
pub use self::http::HttpConfig;
use self::other::{DriverConfig, ONE_ENGINE_HINT, ProgramConfig};
use self::variables::deserialize_variables;
use crate::guard::container::FencerMode;

/// The contents of `agent.toml`. `P` is the type of its `postgres` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig<P = PostgresConfig> {
    pub service: ServiceName,
    /// The instance's name. It and the service's name must match the TLS certificate
    /// `agent/<service>/<instance>`.
    pub instance: InstanceName,
    /// `host:port` of the coordinators.
    pub nodes: Vec<String>,
    /// The directory for the durable state of the agent and its fencer. Its disk must honor fsync.
    pub state_dir: PathBuf,
    /// An id of the instance's volumes that a copy of them does not share.
    #[serde(default)]
    pub volume_id: Option<String>,
    /// How often the agent reports when nothing has changed, in milliseconds.
    #[serde(default = "report_interval_ms")]
    pub report_interval_ms: u64,
    /// The time reserved for killing PostgreSQL, in milliseconds. It is part of the lease timing
    /// budget (C6).
    #[serde(default = "fence_budget_ms")]
    pub fence_budget_ms: u64,
    /// How the agent obtains its fencer, the process that kills PostgreSQL when the lease expires.
    #[serde(default)]
    pub fencer: FencerMode,
    /// A watchdog device that resets the machine if the fencer gets no CPU time (fencer liveness
    /// assumption, A3).
    #[serde(default)]
    pub watchdog: Option<WatchdogConfig>,
    /// The agent's TLS identity for connections to the coordinators.
    pub tls: AgentTlsConfig,
    /// The HTTP endpoint for load balancers' health checks.
    pub http: HttpConfig,
    pub postgres: P,
    /// A database behind a driver, instead of PostgreSQL.
    #[serde(default)]
    pub driver: Option<DriverConfig>,
    /// A program without data, instead of a database.
    #[serde(default)]
    pub program: Option<ProgramConfig>,
    /// Programs that the agent runs on role changes.
    #[serde(default)]
    pub hooks: RoleHookConfig,
    /// The backup program. If set, the primary archives its WAL with it.
    #[serde(default)]
    pub backup: Option<BackupConfig>,
}

/// A program that the agent notifies when this instance starts or stops accepting writes.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoleHookConfig {
    /// The program and its arguments. If empty, no hook runs.
    pub role: Vec<String>,
    /// While the instance accepts writes, the program also runs at this interval. 0 disables the
    /// repetition.
    pub repeat_ms: u64,
    /// A call that takes longer than this is killed and counts as failed.
    pub timeout_ms: u64,
}

impl Default for RoleHookConfig {
    fn default() -> Self {
        Self { role: Vec::new(), repeat_ms: 0, timeout_ms: 30_000 }
    }
}

impl RoleHookConfig {
    fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        if self.repeat_ms != 0 && !(100..=600_000).contains(&self.repeat_ms) {
            let problem = format!("{} ms is out of range", self.repeat_ms);
            return value("hooks.repeat_ms", problem, "use 0, or 100 to 600000");
        }
        if !(1..=600_000).contains(&self.timeout_ms) {
            let problem = format!("{} ms is out of range", self.timeout_ms);
            return value("hooks.timeout_ms", problem, "use 1 to 600000");
        }
        Ok(())
    }
}

/// The agent's TLS certificate, private key and trusted CAs.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentTlsConfig {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// The CA certificates with which the coordinators are verified.
    pub ca: PathBuf,
    /// Trust domain of the cluster.
    pub trust_domain: String,
}

/// A watchdog device for the exclusive use of this agent.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchdogConfig {
    pub device: PathBuf,
    /// The device's timeout in milliseconds, which must be a whole number of seconds.
    pub timeout_ms: u64,
}

/// The `postgres` table of `agent.toml`, which describes the local PostgreSQL server.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresConfig {
    pub data_dir: PathBuf,
    /// The address on which PostgreSQL listens for clients and the other instances.
    pub listen_host: String,
    pub port: u16,
    /// Passwords of Regent's own roles.
    pub passfile: PathBuf,
    /// A file with any owner and mode, which the agent copies to `passfile`.
    #[serde(default)]
    pub passfile_source: Option<PathBuf>,
    /// The directory of PostgreSQL's executables. If unset, the agent searches for it.
    #[serde(default)]
    pub bin_dir: Option<PathBuf>,
    /// The newest major version that may run, if it is newer than the tested ones.
    #[serde(default)]
    pub allow_untested_version: Option<u32>,
    /// The addresses from which other instances may stream and rewind, in `pg_hba.conf` syntax:
    /// CIDR ranges, host names, `samehost` or `samenet`.
    #[serde(default = "peers")]
    pub peers: Vec<String>,
    /// TLS certificates for connections between instances. Without them these connections are
    /// unencrypted.
    #[serde(default)]
    pub tls: Option<PostgresTls>,
    /// Lines of `pg_hba.conf` for clients.
    #[serde(default = "client_hba")]
    pub client_hba: Vec<String>,
    /// The declared settings that this host refuses: `access`, `privileged`, or names of parameters.
    #[serde(default)]
    pub forbid_declared: Vec<String>,
    /// The directory of the files that a declaration names by `${secret:NAME}`.
    #[serde(default = "secrets_dir")]
    pub secrets_dir: PathBuf,
    /// The directory of PostgreSQL's Unix socket. If unset, there is no socket.
    #[serde(default)]
    pub socket_dir: Option<PathBuf>,
    /// PostgreSQL's `restore_command`. It is not used while the standby is detached for a role
    /// change.
    #[serde(default)]
    pub restore_command: Option<String>,
    /// WAL kept for standbys without a slot, in MiB.
    #[serde(default = "wal_keep_mib")]
    pub wal_keep_mib: u64,
    /// The maximum WAL that a replication slot retains, in MiB.
    #[serde(default = "slot_keep_mib")]
    pub slot_keep_mib: u64,
    /// `replica`, or `logical` if the application has logical subscribers.
    #[serde(default)]
    pub wal_level: WalLevel,
    /// The maximum number of WAL senders, and of replication slots.
    #[serde(default = "max_senders")]
    pub max_senders: u32,
    /// Where the WAL of a new data directory goes, to have it on a disk of its own.
    #[serde(default)]
    pub wal_dir: Option<PathBuf>,
    /// Maps tablespace directories on the primary's host to different directories on this host.
    #[serde(default)]
    pub tablespaces: BTreeMap<PathBuf, PathBuf>,
    /// The maximum transfer rate of a clone, in MiB/s.
    #[serde(default)]
    pub copy_max_mib_s: Option<u32>,
    /// How the source server compresses a clone.
    #[serde(default)]
    pub copy_compression: Option<BaseBackupCompression>,
    /// A clone that receives no data for this many seconds is aborted.
    #[serde(default = "copy_stall_s")]
    pub copy_stall_s: u64,
    /// The user that PostgreSQL runs as when the agent is root.
    #[serde(default)]
    pub run_as: Option<String>,
    /// Environment variables for PostgreSQL and the backup program, in addition to the agent's own.
    #[serde(default, deserialize_with = "deserialize_variables")]
    pub environment: Environment,
    /// The executable directories of other major versions, for an upgrade and its rollback.
    #[serde(default)]
    pub other_bin_dirs: Vec<PathBuf>,
    /// The port at which other instances copy the staged copy of a restore or an upgrade.
    #[serde(default)]
    pub staging_port: Option<u16>,
}

/// PostgreSQL's own TLS certificate and the CAs that it trusts.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresTls {
    /// The certificate chain, which must be valid for the host in the instance's declared address.
    pub cert: PathBuf,
    /// The private key, which only PostgreSQL's user may read.
    pub key: PathBuf,
    /// The CA certificates with which the other instances are verified.
    pub ca: PathBuf,
}

/// PostgreSQL's `wal_level`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WalLevel {
    /// Enough for standbys.
    #[default]
    Replica,
    /// Enough for logical decoding.
    Logical,
}

/// PostgreSQL's own bound for `max_wal_senders`.
const MAX_SENDERS: u32 = 262_143;
/// PostgreSQL's upper limit for `wal_keep_size` and `max_slot_wal_keep_size`, in MiB.
const MAX_KEEP_MIB: u64 = 2_147_483_647;

fn wal_keep_mib() -> u64 {
    256
}

fn slot_keep_mib() -> u64 {
    16 * 1024
}

fn copy_stall_s() -> u64 {
    45
}

fn max_senders() -> u32 {
    20
}

fn peers() -> Vec<String> {
    vec!["samehost".to_owned(), "samenet".to_owned()]
}

fn secrets_dir() -> PathBuf {
    "secrets".into()
}

fn client_hba() -> Vec<String> {
    vec!["host all all all scram-sha-256".to_owned()]
}

fn report_interval_ms() -> u64 {
    200
}

fn fence_budget_ms() -> u64 {
    250
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AgentConfigError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file is not valid TOML or does not have the expected structure.
    #[error("{} is not a valid agent configuration", path.display())]
    Form {
        path: PathBuf,
        /// The line and what is wrong with it.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// A field has an invalid value.
    #[error("{field}: {problem}; {fix}")]
    Value {
        /// Path of the field.
        field: &'static str,
        /// What is wrong.
        problem: String,
        /// How to correct the value.
        fix: &'static str,
    },
}

impl<P: serde::de::DeserializeOwned> AgentConfig<P> {
    /// Reads the file, and resolves the paths that all engines have.
    pub(crate) fn read_common(path: &Path) -> Result<Self, AgentConfigError> {
        let text = regent_rpc::text::read(path)
            .map_err(|source| AgentConfigError::Read { path: path.to_owned(), source })?;
        let mut config: Self = toml::from_str(&text).map_err(|source| AgentConfigError::Form {
            path: path.to_owned(),
            source: Box::new(source),
        })?;
        let base = path.parent().unwrap_or(Path::new("."));
        let own =
            [&mut config.state_dir, &mut config.tls.cert, &mut config.tls.key, &mut config.tls.ca];
        let of_http = config.http.tls.iter_mut().flat_map(|it| [&mut it.cert, &mut it.key]);
        own.into_iter().chain(of_http).for_each(|entry| *entry = normalize(base, entry));
        if let Some(watchdog) = &mut config.watchdog {
            watchdog.device = base.join(&watchdog.device);
        }
        Ok(config)
    }

    pub(crate) fn check_common(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        if self.nodes.is_empty() {
            return value("nodes", "it is empty".into(), "list the coordinators as host:port");
        }
        if !(20..=60_000).contains(&self.report_interval_ms) {
            let problem = format!("{} ms is out of range", self.report_interval_ms);
            return value("report_interval_ms", problem, "use 20 to 60000 (200 is typical)");
        }
        if self.fence_budget_ms < 250 {
            let problem =
                format!("{} ms is too short to stop the server reliably", self.fence_budget_ms);
            return value("fence_budget_ms", problem, "use at least 250");
        }
        if let Err(invalid) = regent_rpc::convert::observe::parse_health_check_address(
            self.http.advertised_address_for_port(1),
        ) {
            let field =
                if self.http.advertise.is_some() { "http.advertise" } else { "http.address" };
            return value(field, invalid.problem, "use a host:port that routers can reach");
        }
        self.hooks.check()?;
        if self.volume_id.as_ref().is_some_and(|id| id.is_empty() || id.trim() != id) {
            let problem = "the value is empty, or has leading or trailing spaces".to_owned();
            return value("volume_id", problem, "use the volume's id");
        }
        if self.fencer == FencerMode::Container && self.watchdog.is_some() {
            let problem = "a watchdog device cannot be used with a fencer in a \
                container"
                .to_owned();
            return Err(AgentConfigError::Value {
                field: "watchdog",
                problem,
                fix: "remove the table",
            });
        }
        self.watchdog.as_ref().map_or(Ok(()), WatchdogConfig::check)
    }
}

/// The engine-independent part of the agent's configuration.
#[derive(Clone, Debug)]
pub(crate) struct HostConfig {
    pub engine: EngineKind,
    pub config: AgentConfig<()>,
    pub data_dir: PathBuf,
    /// The OS user that runs the server, if the agent runs as root.
    pub user: Option<String>,
}

impl<P: Clone> AgentConfig<P> {
    pub(crate) fn to_host_config(
        &self,
        engine: EngineKind,
        data_dir: &Path,
        run_as: Option<&String>,
    ) -> HostConfig {
        let it = self.clone();
        let config = AgentConfig {
            service: it.service,
            instance: it.instance,
            nodes: it.nodes,
            state_dir: it.state_dir,
            volume_id: it.volume_id,
            report_interval_ms: it.report_interval_ms,
            fence_budget_ms: it.fence_budget_ms,
            fencer: it.fencer,
            watchdog: it.watchdog,
            tls: it.tls,
            http: it.http,
            hooks: it.hooks,
            postgres: (),
            driver: None,
            program: None,
            backup: None,
        };
        let user = run_as.filter(|_| rustix::process::getuid().is_root()).cloned();
        HostConfig { engine, config, data_dir: data_dir.to_owned(), user }
    }
}

impl AgentConfig {
    pub(crate) fn host(&self) -> HostConfig {
        self.to_host_config(
            EngineKind::Postgres,
            &self.postgres.data_dir,
            self.postgres.run_as.as_ref(),
        )
    }

    /// Reads and validates the file. Relative paths in it are resolved against the file's
    /// directory.
    ///
    /// # Errors
    /// [`AgentConfigError`] gives the field and the fix.
    pub fn read(path: &Path) -> Result<Self, AgentConfigError> {
        let mut config = Self::read_common(path)?;
        let base = path.parent().unwrap_or(Path::new("."));
        for entry in [
            &mut config.postgres.data_dir,
            &mut config.postgres.passfile,
            &mut config.postgres.secrets_dir,
        ]
        .into_iter()
        .chain(&mut config.postgres.socket_dir)
        .chain(&mut config.postgres.passfile_source)
        .chain(&mut config.postgres.wal_dir)
        .chain(&mut config.postgres.bin_dir)
        .chain(&mut config.postgres.other_bin_dirs)
        .chain(
            config.postgres.tls.iter_mut().flat_map(|it| [&mut it.cert, &mut it.key, &mut it.ca]),
        ) {
            *entry = normalize(base, entry);
        }
        // Leave relative tablespace paths unchanged, so that validation rejects them.
        let whole = |it: PathBuf| if it.is_absolute() { normalize(base, &it) } else { it };
        let spaces = std::mem::take(&mut config.postgres.tablespaces).into_iter();
        config.postgres.tablespaces =
            spaces.map(|(there, here)| (whole(there), whole(here))).collect();
        config.check()?;
        Ok(config)
    }

    fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        self.check_common()?;
        if self.driver.is_some() || self.program.is_some() {
            return value("postgres", "two engines are configured".into(), ONE_ENGINE_HINT);
        }
        if self.postgres.max_senders < 10 {
            let problem = format!("{} is too few", self.postgres.max_senders);
            return value("postgres.max_senders", problem, "use at least 10 (20 is typical)");
        }
        if self.postgres.slot_keep_mib < 64 {
            let problem =
                format!("{} MiB is too little for a standby", self.postgres.slot_keep_mib);
            return value("postgres.slot_keep_mib", problem, "use at least 64 (16384 is typical)");
        }
        self.postgres.check()?;
        self.backup.as_ref().map_or(Ok(()), BackupConfig::check)?;
        if self.state_dir.starts_with(&self.postgres.data_dir) {
            let problem = "the directory is inside postgres.data_dir".to_owned();
            return value("state_dir", problem, "move it outside, or pg_rewind will remove it");
        }
        Ok(())
    }
}

impl PostgresConfig {
    /// Rejects values with which PostgreSQL would fail to start, as far as the values alone show
    /// that.
    fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        if let Some(entry) = self
            .forbid_declared
            .iter()
            .find(|it| !crate::config::host_rules::is_valid_forbid_entry(it))
        {
            let fix = "write \"access\", \"privileged\", or a parameter's name, which may end in *";
            return value("postgres.forbid_declared", format!("{entry:?} is not valid"), fix);
        }
        if self.client_hba.iter().any(|rule| regent_core::spec::has_secret_reference(rule)) {
            let problem =
                "references to secret files work only in the service's declaration".to_owned();
            return value("postgres.client_hba", problem, "write the secret itself here");
        }
        if self.port == 0 {
            return value("postgres.port", "0 is not a valid port".into(), "5432 is typical");
        }
        if self.staging_port.is_some_and(|port| port == 0 || port == self.port) {
            return value(
                "postgres.staging_port",
                "it is 0 or equals postgres.port".into(),
                "try 5532",
            );
        }
        if self.max_senders > MAX_SENDERS {
            let problem = format!("{} is too many", self.max_senders);
            return value("postgres.max_senders", problem, "20 is typical");
        }
        for (field, mib) in [
            ("postgres.wal_keep_mib", self.wal_keep_mib),
            ("postgres.slot_keep_mib", self.slot_keep_mib),
        ] {
            if mib > MAX_KEEP_MIB {
                return value(field, format!("{mib} MiB is too much"), "use less than 2^31");
            }
        }
        let copy = |field, problem: &str, fix| {
            Err(AgentConfigError::Value { field, problem: problem.into(), fix })
        };
        if self.copy_max_mib_s == Some(0) {
            return copy(
                "postgres.copy_max_mib_s",
                "a limit of 0 would transfer nothing",
                "leave it out for no limit",
            );
        }
        if self.copy_stall_s < 10 {
            return copy(
                "postgres.copy_stall_s",
                "the timeout is so short that a clone could be aborted during a checkpoint",
                "use at least 10",
            );
        }
        let paths = self.tablespaces.iter().flat_map(|(there, here)| [there, here]);
        if paths.into_iter().any(|path| !path.is_absolute()) {
            let problem = "a path is not absolute";
            return copy("postgres.tablespaces", problem, "use absolute paths on both sides of =");
        }
        let command = self.restore_command.as_deref().unwrap_or_default();
        if command.contains(['\n', '\r', '\0']) {
            let problem = "the command contains a line break".to_owned();
            return value("postgres.restore_command", problem, "put the lines into a script");
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
