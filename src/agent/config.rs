//! `agent.toml`: which instance this is, which nodes the agent asks, and where its database lies.

pub(crate) mod other;
mod variables;
mod watchdog;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use regent_core::id::{InstanceName, ServiceName};
use regent_core::spec::EngineKind;
use regent_engine::postgres::{Compression, Environment};
use regent_rpc::path::normalize;
use serde::Deserialize;

use self::other::{DriverConfig, ONE_ENGINE_HINT, ProgramConfig};
use self::variables::deserialize_variables;
use crate::pod_fencer::FencerMode;

/// The whole file. `P` is its table `postgres`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig<P = PostgresConfig> {
    /// The service.
    pub service: ServiceName,
    /// The instance of it; both as in the certificate `agent/<service>/<instance>`.
    pub instance: InstanceName,
    /// `host:port` of the coordinators.
    pub nodes: Vec<String>,
    /// What the agent and its fencer must remember; on a disk that keeps what it is told.
    pub state_dir: PathBuf,
    /// An id of the instance's volumes that a copy of them does not share.
    #[serde(default)]
    pub volume_id: Option<String>,
    /// How often it reports without news, in milliseconds.
    #[serde(default = "report_interval_ms")]
    pub report_interval_ms: u64,
    /// How long ending PostgreSQL takes at most, in milliseconds (C6).
    #[serde(default = "fence_budget_ms")]
    pub fence_budget_ms: u64,
    /// How it gets its fencer.
    #[serde(default)]
    pub fencer: FencerMode,
    /// What resets the machine when the fencer gets no time any more (A3).
    #[serde(default)]
    pub watchdog: Option<WatchdogConfig>,
    /// The identity that the agent shows to the nodes.
    pub tls: AgentTlsConfig,
    /// Where load balancers ask.
    pub http: HttpConfig,
    /// Its database.
    pub postgres: P,
    /// A database behind a driver, instead of PostgreSQL.
    #[serde(default)]
    pub driver: Option<DriverConfig>,
    /// A program without data, instead of a database.
    #[serde(default)]
    pub program: Option<ProgramConfig>,
    /// The site's programs.
    #[serde(default)]
    pub hooks: RoleHookConfig,
    /// The site's backup program; with it the primary archives its WAL.
    #[serde(default)]
    pub backup: Option<BackupConfig>,
}

/// The program that keeps base backups and WAL (docs/backups.md).
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// The program's whole path, and its first arguments.
    pub program: Vec<String>,
    /// The primary's agent takes a backup when the newest one is older than this.
    #[serde(default)]
    pub every_ms: Option<u64>,
}

/// The program that hears whether this instance takes writes.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RoleHookConfig {
    /// The program and its arguments; empty: none.
    pub role: Vec<String>,
    /// While the instance takes writes, the program runs at this interval too; 0: never.
    pub repeat_ms: u64,
    /// After this time a call is ended, and has failed.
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

/// Certificate, key and authorities.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentTlsConfig {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// Authorities of the nodes.
    pub ca: PathBuf,
    /// Trust domain of the cluster.
    pub trust_domain: String,
}

/// A watchdog device that is this agent's alone.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchdogConfig {
    /// Its file.
    pub device: PathBuf,
    /// The timeout that the device has, in milliseconds: whole seconds.
    pub timeout_ms: u64,
}

/// The port for health checks.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpConfig {
    /// `host:port`.
    pub address: String,
    /// `host:port` as routers reach it, if that is not `address`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// Tags of this instance, by which the health paths can filter.
    #[serde(default)]
    pub tags: std::collections::BTreeMap<String, String>,
    /// `/metrics` has the metrics `patroni_*` too.
    #[serde(default)]
    pub patroni_metrics: bool,
    /// The port also speaks TLS.
    #[serde(default)]
    pub tls: Option<HttpTls>,
}

/// The certificate of the port for health checks.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpTls {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
}

impl HttpConfig {
    /// What routers are told: without a host where it listens on every address of the host.
    pub fn advertised_address(&self) -> String {
        let advertised = self.advertise.as_ref().unwrap_or(&self.address);
        match advertised.parse::<std::net::SocketAddr>() {
            Ok(address) if address.ip().is_unspecified() => format!(":{}", address.port()),
            _ => advertised.clone(),
        }
    }

    /// The same for a listener that got the port `bound`: port 0 in `address` leaves the choice to the
    /// kernel.
    pub fn advertised_address_for_port(&self, bound: u16) -> String {
        match self.address.strip_suffix(":0").filter(|_| self.advertise.is_none()) {
            Some(host) => {
                Self { address: format!("{host}:{bound}"), ..Self::default() }.advertised_address()
            }
            None => self.advertised_address(),
        }
    }
}

/// A PostgreSQL data directory.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresConfig {
    /// Where it lies.
    pub data_dir: PathBuf,
    /// Address it listens on for clients and the other instances.
    pub listen_host: String,
    /// Its port.
    pub port: u16,
    /// Passwords of Regent's own roles.
    pub passfile: PathBuf,
    /// A file with any owner and mode, of which `passfile` is the agent's copy.
    #[serde(default)]
    pub passfile_source: Option<PathBuf>,
    /// Where PostgreSQL's programs are; searched for when not said.
    #[serde(default)]
    pub bin_dir: Option<PathBuf>,
    /// The newest major version that may run, if it is newer than the tested ones.
    #[serde(default)]
    pub allow_untested_version: Option<u32>,
    /// From where other instances stream and rewind, as in `pg_hba.conf`: addresses with a mask,
    /// names, `samehost`, `samenet`.
    #[serde(default = "peers")]
    pub peers: Vec<String>,
    /// Certificates for sessions between instances; without them these are in plain text.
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
    /// Where its Unix socket is made; without it there is none.
    #[serde(default)]
    pub socket_dir: Option<PathBuf>,
    /// Restores WAL from an archive, as PostgreSQL's `restore_command`; not while detached.
    #[serde(default)]
    pub restore_command: Option<String>,
    /// WAL kept for standbys without a slot, in MiB.
    #[serde(default = "wal_keep_mib")]
    pub wal_keep_mib: u64,
    /// Most WAL that a slot keeps, in MiB.
    #[serde(default = "slot_keep_mib")]
    pub slot_keep_mib: u64,
    /// `replica`, or `logical` for subscribers of the application's.
    #[serde(default)]
    pub wal_level: WalLevel,
    /// Most processes that send WAL, and most slots.
    #[serde(default = "max_senders")]
    pub max_senders: u32,
    /// Where the WAL of a new data directory goes, to have it on a disk of its own.
    #[serde(default)]
    pub wal_dir: Option<PathBuf>,
    /// Directories of tablespaces that are elsewhere on this host than on the primary's.
    #[serde(default)]
    pub tablespaces: BTreeMap<PathBuf, PathBuf>,
    /// Most MiB a second that a copy of another instance transfers.
    #[serde(default)]
    pub copy_max_mib_s: Option<u32>,
    /// How the source compresses such a copy.
    #[serde(default)]
    pub copy_compression: Option<Compression>,
    /// A copy that gets no byte for this long is given up, in seconds.
    #[serde(default = "copy_stall_s")]
    pub copy_stall_s: u64,
    /// The user that PostgreSQL runs as when the agent is root.
    #[serde(default)]
    pub run_as: Option<String>,
    /// Variables for PostgreSQL and the backup program, beside those of the agent itself.
    #[serde(default, deserialize_with = "deserialize_variables")]
    pub environment: Environment,
    /// Where the programs of other major versions are, for an upgrade and the way back.
    #[serde(default)]
    pub other_bin_dirs: Vec<PathBuf>,
    /// The port at which other instances copy the staged copy of a restore or an upgrade.
    #[serde(default)]
    pub staging_port: Option<u16>,
}

/// PostgreSQL's own certificate, and whose it believes.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresTls {
    /// Certificate chain; it names the host of the instance's declared address.
    pub cert: PathBuf,
    /// Private key, for PostgreSQL's user alone.
    pub key: PathBuf,
    /// Authorities of the other instances.
    pub ca: PathBuf,
}

/// What the WAL has to say.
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
/// And for what is kept, in MiB.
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
        /// Which.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// It is not what an agent's configuration looks like.
    #[error("{} is not a valid agent configuration", path.display())]
    Form {
        /// Which.
        path: PathBuf,
        /// The line and what is wrong with it.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// A value cannot be.
    #[error("{field}: {problem}; {fix}")]
    Value {
        /// Path of the field.
        field: &'static str,
        /// What is wrong.
        problem: String,
        /// What would be right.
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

/// The configuration without the table of its engine.
#[derive(Clone, Debug)]
pub(crate) struct HostConfig {
    pub engine: EngineKind,
    pub config: AgentConfig<()>,
    pub data_dir: PathBuf,
    /// The user of the server, if the agent is root.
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

    /// Reads and checks the file. Relative paths are relative to it.
    ///
    /// # Errors
    /// [`ConfigError`] names the field and the fix.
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
        // The check refuses relative paths of tablespaces.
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
        if let Some(BackupConfig { program, .. }) = &self.backup
            && (!program.first().is_some_and(|path| path.starts_with('/'))
                || program.iter().any(|word| word.contains(char::is_control)))
        {
            let problem =
                "the program's path is not absolute, or an argument has a line break".to_owned();
            return value("backup.program", problem, "see docs/backups.md");
        }
        if let Some(ms @ ..60_000) = self.backup.as_ref().and_then(|it| it.every_ms) {
            return value("backup.every_ms", format!("{ms} ms is too short"), "use at least 60000");
        }
        if self.state_dir.starts_with(&self.postgres.data_dir) {
            let problem = "the directory is inside postgres.data_dir".to_owned();
            return value("state_dir", problem, "move it outside, or pg_rewind will remove it");
        }
        Ok(())
    }
}

impl PostgresConfig {
    /// What PostgreSQL would refuse at its next start, as far as the value alone tells it.
    fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        if let Some(entry) =
            self.forbid_declared.iter().find(|it| !crate::host_rules::is_valid_forbid_entry(it))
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
