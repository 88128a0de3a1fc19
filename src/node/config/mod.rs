//! The TOML configuration file of `regent server`, which is validated completely before anything
//! starts.
//!
//! All problems are reported together, each with its field and a fix. An unknown key is an error,
//! because a misspelt limit would otherwise silently keep its default.

mod areas;
mod check;
mod dns;
mod keys;
mod notify;

pub use areas::{Hooks, VoterSurvivalGoal};
pub use dns::DnsConfig;
pub use notify::{NotificationReceiver, NotifyConfig, ReceiverKind};

use std::path::{Path, PathBuf};

use regent_core::id::{Locality, NodeId};
use regent_core::spec::SpecError;
use regent_core::timing::RaftTimingProfile;
use serde::{Deserialize, Serialize};

/// Folder of the Raft log and snapshots inside the data directory.
pub const RAFT_DIR: &str = "raft";
/// Directory of the local audit record store, inside the data directory.
pub const AUDIT_STORE_DIR: &str = "history";

/// Configuration of one coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// This coordinator's id, from `initial_members` or as assigned by `regent members add`.
    pub node_id: NodeId,
    /// Name of the cluster. Coordinators of another cluster are refused.
    pub cluster: String,
    /// Directory for the Raft log, snapshots and audit records.
    pub data_dir: PathBuf,
    /// An id of the volume of `data_dir` that a copy of the volume does not share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_id: Option<String>,
    pub listen: ListenConfig,
    /// Addresses that others connect to, if they differ from `listen`. Like `locality` and `label`,
    /// they are meant for a coordinator that joins or is restored, and must match its membership
    /// entry (see [`crate::cluster::announced`]).
    #[serde(default)]
    pub advertise: AdvertiseConfig,
    /// Region, zone and host of this coordinator.
    #[serde(default)]
    pub locality: LocalityConfig,
    /// Free-text label shown to operators.
    #[serde(default)]
    pub label: String,
    pub tls: TlsConfig,
    /// Raft timing profile.
    #[serde(default)]
    pub profile: TimingProfile,
    /// Timing values for the profile `custom`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timing: Option<CustomTimingConfig>,
    /// True if this coordinator was added to a running cluster, and waits for that cluster to
    /// contact it.
    #[serde(default)]
    pub join: bool,
    /// The coordinators that bootstrap the cluster. The list must be the same on each of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub initial_members: Vec<InitialMember>,
    /// The kind of outage that a majority of the voters must survive. Every membership change is
    /// checked against it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coordinators_survive: Option<VoterSurvivalGoal>,
    /// Preferred regions for the Raft leader, most preferred first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leader_regions: Vec<String>,
    /// External programs that the coordinator runs for approval requests and fencing.
    #[serde(default, skip_serializing_if = "Hooks::is_default")]
    pub hooks: Hooks,
    /// The receivers of notifications.
    #[serde(default, skip_serializing_if = "NotifyConfig::is_default")]
    pub notify: NotifyConfig,
    /// Retention of the audit log.
    #[serde(default, skip_serializing_if = "AuditConfig::keeps_all")]
    pub audit: AuditConfig,
    #[serde(default)]
    pub limits: LimitsConfig,
    #[serde(default)]
    pub log: LogConfig,
    /// Trace export, which is disabled by default.
    #[serde(default)]
    pub otlp: OtlpExportConfig,
    /// The built-in DNS server, which is disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsConfig>,
    /// The port for Redis Sentinel clients, which is disabled by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<SentinelConfig>,
}

/// The port for clients of Redis Sentinel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SentinelConfig {
    /// Listen address, as `ip:port`.
    pub listen: std::net::SocketAddr,
}

/// Listen addresses of a coordinator, as `host:port`. Port 0 lets the system choose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenConfig {
    /// Address of the gRPC port, which clients and other coordinators share.
    pub grpc: String,
    /// Address of the HTTP port for metrics and health checks.
    pub http: String,
    /// If true, the HTTP port uses no TLS. This is allowed only on a loopback address.
    #[serde(default)]
    pub http_plaintext: bool,
    /// Address of an extra port that serves metrics and health checks to anyone over plain HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monitor: Option<String>,
}

/// Addresses that others connect to. An empty value means the same address as in `listen`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdvertiseConfig {
    /// `host:port` of the gRPC port.
    pub grpc: String,
    /// `host:port` of the HTTP port.
    pub http: String,
}

/// Location of a coordinator. An empty field means that it is not specified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LocalityConfig {
    /// Region: the area that one disaster can take down.
    pub region: String,
    /// Zone: the hosts that share a power feed or a network switch.
    pub zone: String,
    /// Name of the machine.
    pub host: String,
}

impl From<LocalityConfig> for Locality {
    fn from(place: LocalityConfig) -> Self {
        Self { region: place.region, zone: place.zone, host: place.host }
    }
}

/// Certificates; all files are read again when they change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// This coordinator's certificate chain (PEM), with the URI SAN
    /// `spiffe://<trust_domain>/node/<node_id>`.
    pub cert: PathBuf,
    /// Private key of the certificate (PEM).
    pub key: PathBuf,
    /// One or more trusted CA certificates (PEM).
    pub ca: PathBuf,
    /// The trust domain of every certificate of this cluster.
    pub trust_domain: String,
    /// Optional revocation list, with one serial number (hex), `serial:<hex>`, `sha256:<hex>` or
    /// `spiffe://...` per line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
}

/// Raft timing profile, chosen by the distance between the coordinators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TimingProfile {
    /// For coordinators in different zones of one region.
    #[default]
    Lan,
    /// For coordinators in one building.
    Fast,
    /// For coordinators in different regions.
    Wan,
    /// Uses the values of the `[timing]` table.
    Custom,
}

/// Timing values for the profile `custom`, in milliseconds. Missing values default to those of
/// `lan`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CustomTimingConfig {
    /// Interval between the Raft leader's heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest random election timeout.
    pub election_min_ms: u64,
    /// Longest random election timeout.
    pub election_max_ms: u64,
    /// Interval at which batches of lease renewals are committed.
    pub commit_tick_ms: u64,
    /// Time for one round trip and disk flush on a majority of the coordinators.
    pub round_ms: u64,
    /// Time to connect to another coordinator, including the TLS handshake.
    pub dial_ms: u64,
}

impl Default for CustomTimingConfig {
    fn default() -> Self {
        let lan = RaftTimingProfile::LAN;
        Self {
            heartbeat_ms: lan.heartbeat_ms,
            election_min_ms: lan.election_min_ms,
            election_max_ms: lan.election_max_ms,
            commit_tick_ms: lan.commit_tick_ms,
            round_ms: lan.round_ms,
            dial_ms: lan.dial_ms,
        }
    }
}

impl From<CustomTimingConfig> for RaftTimingProfile {
    fn from(table: CustomTimingConfig) -> Self {
        Self {
            heartbeat_ms: table.heartbeat_ms,
            election_min_ms: table.election_min_ms,
            election_max_ms: table.election_max_ms,
            commit_tick_ms: table.commit_tick_ms,
            round_ms: table.round_ms,
            dial_ms: table.dial_ms,
        }
    }
}

/// One of the coordinators that bootstrap the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitialMember {
    pub id: NodeId,
    /// `host:port` of the member's gRPC port.
    pub address: String,
    /// `host:port` of the member's HTTP port.
    #[serde(default)]
    pub http_address: String,
    /// Region, zone and host of the member.
    #[serde(default)]
    pub locality: LocalityConfig,
    /// Free-text label shown to operators.
    #[serde(default)]
    pub label: String,
}

/// Retention of the audit log on one coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// Number of newest records to keep; older ones are deleted. `None` keeps all records.
    pub keep_records: Option<u64>,
}

impl AuditConfig {
    fn keeps_all(&self) -> bool {
        self.keep_records.is_none()
    }
}

/// Resource limits of one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    /// Maximum number of open connections. The last ones are reserved for agents, operators and
    /// coordinators. A connection costs about 60 KiB and a file descriptor.
    pub max_connections: u32,
    /// Maximum number of connections per certificate and per address, for clients, routers and
    /// observers. 0 means half of the total.
    pub max_connections_per_client: u32,
    /// Maximum number of concurrent calls and streams on one connection (HTTP/2 SETTINGS).
    pub max_streams_per_connection: u32,
    /// Maximum size of a request. One Raft log entry is at most 1 MiB.
    pub max_request_bytes: u32,
    /// Maximum number of concurrent requests on this coordinator. Further requests get
    /// RESOURCE_EXHAUSTED.
    pub max_inflight: u32,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            max_connections: 4096,
            max_connections_per_client: 0,
            max_streams_per_connection: 1024,
            max_request_bytes: 2 * 1024 * 1024,
            max_inflight: 8192,
        }
    }
}

/// The `[log]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    pub format: LogFormat,
    /// The least important level that is written.
    pub level: LogLevel,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: LogLevel::Info }
    }
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Which log lines are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Problems that need an operator immediately.
    Error,
    /// Problems that an operator should examine by the next day.
    Warn,
    /// Normal events of interest to an operator.
    #[default]
    Info,
    /// Every request.
    Debug,
    /// Everything.
    Trace,
}

/// Export of traces over the OpenTelemetry protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OtlpExportConfig {
    /// `http://host:port` of an OTLP/gRPC collector. If empty, no traces are exported.
    pub endpoint: String,
}

/// Why a configuration is not usable.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}", path = .path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file is not valid TOML, or a value has the wrong type.
    #[error("{0}")]
    Syntax(String),
    /// Validation failed. Contains every problem that was found.
    #[error("{}", format_problems(.0))]
    Problems(Vec<SpecError>),
}

fn format_problems(problems: &[SpecError]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

impl NodeConfig {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// [`ConfigError`], with every problem found.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = regent_rpc::text::read(path)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::parse(&text)
    }

    /// Parses and validates a configuration.
    ///
    /// # Errors
    /// [`ConfigError`], with every problem found.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let table: toml::Table =
            toml::from_str(text).map_err(|e| ConfigError::Syntax(e.to_string()))?;
        let unknown = keys::find_unknown_keys(&table);
        if !unknown.is_empty() {
            return Err(ConfigError::Problems(unknown));
        }
        // Deserialize from the text instead of the table, so that an error shows the line.
        let config: Self = toml::from_str(text).map_err(|e| ConfigError::Syntax(e.to_string()))?;
        config.check()?;
        Ok(config)
    }

    /// Serializes this configuration as TOML.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("plain tables and values are always TOML")
    }

    /// The timing of the chosen profile.
    pub fn timing(&self) -> RaftTimingProfile {
        match self.profile {
            TimingProfile::Lan => RaftTimingProfile::LAN,
            TimingProfile::Fast => RaftTimingProfile::FAST,
            TimingProfile::Wan => RaftTimingProfile::WAN,
            TimingProfile::Custom => self.timing.unwrap_or_default().into(),
        }
    }

    /// Returns the directory of the Raft log.
    pub fn raft_dir(&self) -> PathBuf {
        self.data_dir.join(RAFT_DIR)
    }

    /// Returns the directory of the local audit record store.
    pub fn audit_store_dir(&self) -> PathBuf {
        self.data_dir.join(AUDIT_STORE_DIR)
    }
}
