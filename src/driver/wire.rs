//! Defines the messages between an agent and its driver, sent as one JSON object per line.
//!
//! Third parties write drivers, so a field must never change its meaning within a protocol version.
//! Both sides ignore unknown fields.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The newest major version of the protocol.
pub const PROTOCOL_VERSION: u32 = 1;

/// The arguments of the first call to each driver process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverHelloRequest {
    /// The protocol versions that the agent supports.
    pub versions: Vec<u32>,
    pub service: String,
    pub instance: String,
    pub data_dir: PathBuf,
    /// A private directory for sockets. It must keep its path and content while the server runs.
    pub run_dir: PathBuf,
    pub listen_host: String,
    pub port: u16,
    /// Contents of the `[driver.settings]` table in the agent's configuration.
    #[serde(default)]
    pub settings: Value,
}

/// The driver's response to the `hello` call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverHelloResponse {
    /// The protocol version that the driver chose from [`DriverHelloRequest::versions`].
    pub version: u32,
    /// Name of the database engine. It must be the same on all instances of a service.
    pub engine: String,
}

/// The command that starts the server read-only, without an upstream, and rejecting client
/// connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStartCommand {
    /// The program and its arguments. The program may be a name to look up in `PATH`.
    pub command: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
}

/// A server's position in the replication stream, comparable to a PostgreSQL timeline and LSN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationPosition {
    /// Opaque id of the replication history. Each promotion creates a new one.
    pub history: String,
    /// Replication offset. It increases with each write, and is not reset by a promotion.
    pub end: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServerState {
    Down,
    /// The server is loading its data files, or a full copy from its upstream.
    Loading,
    /// The server is running but does not report its state. Only the `warnings` field of the
    /// observation is valid.
    Busy,
    Standby,
    Primary,
}

/// A server's state, as the driver reports it in response to `observe` and `detach`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverObservation {
    pub state: ServerState,
    /// The server has no data at all, and no position.
    #[serde(default)]
    pub is_empty: bool,
    /// The server's replication position. `None` on a server that has data means that its history
    /// is unknown.
    pub position: Option<ReplicationPosition>,
    pub upstream: Option<Upstream>,
    /// The standbys that are in sync.
    #[serde(default)]
    pub streams: Vec<StandbyStream>,
    /// Whether the server admits clients.
    #[serde(default)]
    pub is_open: bool,
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The paths of the copies of discarded data that may hold lost writes, the newest first.
    #[serde(default)]
    pub discarded: Vec<String>,
}

impl DriverObservation {
    /// Creates an observation in which only the state is known.
    pub fn from_state(state: ServerState) -> Self {
        Self {
            state,
            is_empty: false,
            position: None,
            upstream: None,
            streams: Vec::new(),
            is_open: false,
            warnings: Vec::new(),
            discarded: Vec::new(),
        }
    }
}

/// The server that a standby follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The upstream's address, as it was passed to `follow`.
    pub address: String,
    pub streams: bool,
    /// Milliseconds since the standby last received anything from its upstream.
    pub silent_ms: u64,
}

/// A standby, as its primary sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStream {
    /// The standby's [`DriverHelloRequest::instance`].
    pub instance: String,
    /// The replication offset that the standby has acknowledged, or 0 if the primary does not know
    /// it.
    #[serde(default)]
    pub end: u64,
}

/// The result of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PingResult {
    /// The peer replied. An error reply counts too.
    Answers,
    /// The peer's host refuses the connection.
    Refused,
    Silent,
}

/// A request to the driver, with its arguments. Variants without arguments use empty braces so that
/// `args` is always a JSON object.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "call", content = "args", rename_all = "snake_case")]
pub(crate) enum DriverCall {
    Hello(DriverHelloRequest),
    Prepare {},
    Observe {},
    Ping {
        address: String,
    },
    Detach {},
    Follow {
        upstream: String,
        discard: bool,
        /// Used with `discard`: true if the upstream or an earlier saved copy contains all the data
        /// being discarded.
        #[serde(default)]
        redundant: bool,
    },
    Promote {
        at_least: Option<ReplicationPosition>,
    },
    Admit {
        open: bool,
    },
    Sync {
        standbys: u32,
    },
    CheckWrite {
        key: String,
        value: Option<String>,
    },
    CheckRead {
        key: String,
    },
}

impl DriverCall {
    /// Returns true if the call may modify the server, and so must wait for the previous modifying
    /// call.
    pub(crate) fn is_mutating(&self) -> bool {
        !matches!(self, Self::Observe {} | Self::Ping { .. })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PingResponse {
    pub pong: PingResult,
}

/// Response to `sync`: the number of standbys that received the marker in time.
#[derive(Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    pub standbys: u32,
}

/// The result of a driver call, or the driver's error message.
pub(crate) type CallResult = Result<Value, String>;

/// Parses a line of driver output into the call id and its result. Returns `None` if the line is
/// not a valid response.
pub(crate) fn parse_answer(line: &[u8]) -> Option<(u64, CallResult)> {
    let Value::Object(mut fields) = serde_json::from_slice(line).ok()? else { return None };
    let id = fields.get("id")?.as_u64()?;
    match (fields.remove("ok"), fields.remove("error")) {
        (Some(value), None | Some(Value::Null)) => Some((id, Ok(value))),
        (None | Some(Value::Null), Some(Value::String(why))) => Some((id, Err(why))),
        _ => None,
    }
}

/// Response to `check_read`. `value` is `None` if the key does not exist.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckReadResponse {
    pub value: Option<String>,
}
