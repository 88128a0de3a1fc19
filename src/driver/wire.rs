//! The messages between an agent and its driver: one JSON object on each line.
//!
//! Drivers are other people's programs, so a field must never change its meaning within a version.
//! Both sides ignore unknown fields.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The newest major version of the protocol.
pub const VERSION: u32 = 1;

/// The arguments of the first call to each driver process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The versions that the agent speaks.
    pub versions: Vec<u32>,
    pub service: String,
    pub instance: String,
    pub data_dir: PathBuf,
    /// A private directory for sockets. It must keep its path and content while the server runs.
    pub run_dir: PathBuf,
    pub listen_host: String,
    pub port: u16,
    /// The table `[driver.settings]`.
    #[serde(default)]
    pub settings: Value,
}

/// The answer to `hello`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// One of [`Hello::versions`].
    pub version: u32,
    /// Equal on all instances of a service.
    pub engine: String,
}

/// The command that starts the server closed, read-only and without an upstream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStartCommand {
    /// The first word may be a name on `PATH`.
    pub command: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
}

/// A position in a stream of writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationPosition {
    /// An opaque name that each promotion renews.
    pub history: String,
    /// Rises with each write, and continues across a promotion.
    pub end: u64,
}

/// The state of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServerState {
    Down,
    /// The server reads its files, or a full copy from its upstream.
    Loading,
    /// The server is alive, but does not tell its state. Only the warnings beside it are valid.
    Busy,
    Standby,
    Primary,
}

/// The answer to `observe` and `detach`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverObservation {
    pub state: ServerState,
    /// The server has no data at all, and no position.
    #[serde(default)]
    pub is_empty: bool,
    /// `None` on a server with data means that its history is unknown.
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
    /// A server of which only the state is known.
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
    /// As given to `follow`.
    pub address: String,
    pub streams: bool,
    /// The time since the standby last heard its upstream.
    pub silent_ms: u64,
}

/// A standby, as its primary sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStream {
    /// The standby's [`Hello::instance`].
    pub instance: String,
    /// The end that the standby has acknowledged; 0 if the primary does not know it.
    #[serde(default)]
    pub end: u64,
}

/// The result of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PingResult {
    /// An error reply counts as an answer.
    Answers,
    /// The peer's host refuses the connection.
    Refused,
    Silent,
}

/// A call with its arguments. Empty braces make `args` an object in each request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "call", content = "args", rename_all = "snake_case")]
pub(crate) enum DriverCall {
    Hello(Hello),
    Prepare {},
    Observe {},
    Ping {
        address: String,
    },
    Detach {},
    Follow {
        upstream: String,
        discard: bool,
        /// With `discard`: the upstream or an earlier copy has all of this data.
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
    /// Whether the call must wait for the changing call before it.
    pub(crate) fn is_mutating(&self) -> bool {
        !matches!(self, Self::Observe {} | Self::Ping { .. })
    }
}

/// The answer to `ping`.
#[derive(Serialize, Deserialize)]
pub(crate) struct PingResponse {
    pub pong: PingResult,
}

/// The answer to `sync`.
#[derive(Serialize, Deserialize)]
pub(crate) struct SyncResponse {
    pub standbys: u32,
}

/// A call's result, or the driver's sentence about its failure.
pub(crate) type CallResult = Result<Value, String>;

/// Reads the id and the answer of a line; `None`: the line is no answer.
pub(crate) fn parse_answer(line: &[u8]) -> Option<(u64, CallResult)> {
    let Value::Object(mut fields) = serde_json::from_slice(line).ok()? else { return None };
    let id = fields.get("id")?.as_u64()?;
    match (fields.remove("ok"), fields.remove("error")) {
        (Some(value), None | Some(Value::Null)) => Some((id, Ok(value))),
        (None | Some(Value::Null), Some(Value::String(why))) => Some((id, Err(why))),
        _ => None,
    }
}

/// The answer to `check_read`.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckReadResponse {
    pub value: Option<String>,
}
