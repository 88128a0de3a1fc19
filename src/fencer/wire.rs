//! The words between agent and fencer: one JSON object a line, each way, over a Unix socket. An
//! agent says [`Request::Hello`] first; each request gets one [`Message::Reply`]; a connection that
//! watches also gets [`Message::Event`]s.
//!
//! Everything read here may be hostile: lines are bounded, and a line that is not a request ends
//! its connection, never the fencer.
//!
//! A fencer outlives its agent, so the two may be of neighbouring releases, and either one may be
//! the older. Both sides pass over fields that they do not know. So these types grow by fields with
//! `#[serde(default)]`, and the default says what a release without the field does. They never grow
//! by a new value of an enum in a [`Status`], a [`Receipt`] or an [`Event`]: an older agent could
//! not read the message at all.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use regent_core::id::{Epoch, Nonce, RenewalNumber, Revision};
use regent_core::time::ClockReading;
use serde::{Deserialize, Serialize};

use crate::receipt::{ProgramExit, StopRecord};

pub use regent_core::agent::right::FencerDeadline;

/// Most bytes of one line. Below the 64 KiB of a pipe, so that handing a start command to the exec
/// stage can never block the init.
pub const MAX_LINE_BYTES: usize = 48 * 1024;

/// Names one start of the agent. The start with the higher `boot_count` is in command. Of two equal
/// ones it is the first that spoke: an agent whose disk went back in time must not take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentId {
    /// The agent's fsynced boot counter (protocol.md B), one higher at each of its starts.
    pub boot_count: u64,
    /// Its session nonce.
    pub nonce: Nonce,
}

/// Bytes of an argument or path: mostly text, kept whole when they are not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WireOsString {
    /// Valid UTF-8.
    Text(String),
    /// Anything else.
    Raw(Vec<u8>),
}

impl From<OsString> for WireOsString {
    fn from(word: OsString) -> Self {
        word.into_string().map_or_else(|word| Self::Raw(word.into_vec()), Self::Text)
    }
}
impl From<&str> for WireOsString {
    fn from(word: &str) -> Self {
        Self::Text(word.to_owned())
    }
}
impl From<PathBuf> for WireOsString {
    fn from(path: PathBuf) -> Self {
        path.into_os_string().into()
    }
}
impl From<&WireOsString> for OsString {
    fn from(bytes: &WireOsString) -> Self {
        match bytes {
            WireOsString::Text(text) => text.into(),
            WireOsString::Raw(raw) => std::ffi::OsStr::from_bytes(raw).to_owned(),
        }
    }
}

/// What bounds the life of a program that is about to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartDeadline {
    /// A lease: killed at its deadline.
    Until(FencerDeadline),
    /// None: only for what cannot serve writes (standby.signal on disk) or under a committed pause.
    Unbound,
}

/// A program to start. It gets nothing of the fencer's own environment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartCommand {
    /// Absolute path of the program.
    pub program: WireOsString,
    /// Its arguments, without its own name.
    pub args: Vec<WireOsString>,
    /// Its whole environment.
    pub env: Vec<(WireOsString, WireOsString)>,
    /// Its working directory.
    pub dir: WireOsString,
    /// File its stdout and stderr are appended to; made if missing.
    pub log: WireOsString,
    /// What bounds its life.
    pub bound: StartDeadline,
    /// Sequence number of the last receipt, zero if there is none. An agent that starts the next
    /// program must have read how the one before ended.
    pub acknowledges: u64,
}

/// How to stop. The values are PostgreSQL's; other programs see the signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopMode {
    /// SIGINT to the postmaster: sessions are ended, a shutdown checkpoint is written.
    Fast,
    /// SIGQUIT to the postmaster: ends without a checkpoint.
    Immediate,
    /// Everything is killed at once.
    Kill,
    /// SIGTERM, for other programs than PostgreSQL. A fencer of release 0.2.0 does not know it.
    Terminate,
}

/// The process that a signal is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalTarget {
    /// The program that was started.
    Postmaster,
    /// A process by its pid *as seen inside*, which is what PostgreSQL itself reports (for example
    /// `pg_stat_activity.pid`).
    Inside(i32),
}

/// Signals the agent may send. Killing has its own request, so that a receipt is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerSignal {
    /// SIGHUP: read the configuration again.
    Reload,
    /// SIGUSR1: the postmaster looks for `promote`.
    Promote,
    /// SIGTERM: end one backend or walreceiver. Refused for the postmaster, which must be stopped.
    Terminate,
    /// SIGINT: cancel one backend's query. Refused for the postmaster, likewise.
    Cancel,
}

/// What an agent asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerRequest {
    /// Names the agent; must be first. With `watch`, events are sent on this connection too.
    Hello {
        /// The agent.
        agent: AgentId,
        /// Whether it wants events here.
        watch: bool,
        /// How long after a deadline everything must have ended (protocol.md C1); by it the kernel's
        /// deadline is set. Absent: 250.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence_budget_ms: Option<u64>,
    },
    /// Everything there is to know; answered from the main loop, so it is also the heartbeat.
    Status,
    /// A later deadline.
    Arm(FencerDeadline),
    /// No deadline until the next arm: a committed pause (protocol.md E5).
    Disarm {
        /// Revision of the pause; never falls.
        pause: Revision,
    },
    /// Starts a program; refused while one runs.
    Start(StartCommand),
    /// Stops it; everything left is killed `kill_after_ms` later.
    Stop {
        /// How.
        mode: StopMode,
        /// Milliseconds until all is killed.
        kill_after_ms: u64,
    },
    /// A signal to one process.
    Signal {
        /// The process that gets it.
        target: SignalTarget,
        /// Which signal.
        notice: ServerSignal,
    },
    /// End the fencer; refused while anything runs. A container stays until it is told to stop.
    Quit,
}

/// What the fencer answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerReply {
    /// To hello, status, arm, disarm, start, stop and signal: the state after it.
    Status(Box<FencerStatus>),
    /// To quit.
    Quitting,
    /// Not done, nothing has changed.
    Refused(FencerRefusal),
}

/// What is pushed to connections that watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerEvent {
    /// The deadline was reached; killing has begun.
    Fired {
        /// Epoch that fired.
        epoch: Epoch,
        /// Its last number.
        number: RenewalNumber,
        /// When.
        at: ClockReading,
    },
    /// The program itself ended; what it left is being killed.
    Exited {
        /// Its pid inside.
        pid: i32,
        /// How it ended.
        exit: ProgramExit,
        /// When.
        at: ClockReading,
    },
    /// Nothing runs any more, and the receipt for it is on disk.
    Stopped {
        /// That receipt.
        receipt: StopRecord,
    },
    /// The fencer's container was told to stop. Each agent that can attach to a container knows this value.
    ContainerStops,
}

/// One line from the fencer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerMessage {
    /// To the oldest unanswered request of this connection.
    Reply(FencerReply),
    /// Unasked.
    Event(FencerEvent),
}

/// Why a request was not done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FencerRefusal {
    /// Another request came before hello.
    #[error("say hello first")]
    NoHello,
    /// Not a request, or too long a line; the connection ends.
    #[error("not a request: {0}")]
    Malformed(String),
    /// A newer agent, or another one with the same boot counter, is in command.
    #[error("agent start {} is in command", .have.boot_count)]
    Superseded {
        /// The agent in command.
        have: AgentId,
    },
    /// The deadline fired; only a start that names the receipt goes on.
    #[error("the deadline of the lease (epoch {epoch}, renewal {number}) has already passed")]
    Fired {
        /// Epoch that fired.
        epoch: Epoch,
        /// Its number.
        number: RenewalNumber,
    },
    /// Epoch and number are lower than ones already seen; after a firing, not higher.
    #[error(
        "the lease is out of date: the fencer has already seen epoch {epoch}, renewal \
        {number}"
    )]
    Stale {
        /// Highest epoch seen.
        epoch: Epoch,
        /// Highest number seen in it.
        number: RenewalNumber,
    },
    /// The pause is older than one already obeyed.
    #[error("the pause setting is out of date: the fencer has already applied revision {have}")]
    PauseStale {
        /// Newest pause.
        have: Revision,
    },
    /// A start whose deadline is already reached.
    #[error("the deadline is already reached")]
    DeadlinePast,
    /// A program runs, or is being stopped or killed.
    #[error("a program runs")]
    Running,
    /// Nothing runs.
    #[error("no program runs")]
    NotRunning,
    /// A start that does not name the last receipt.
    #[error("the start request does not acknowledge the last server stop (stop record {last})")]
    Unacknowledged {
        /// Its sequence number.
        last: u64,
    },
    /// The program could not be started.
    #[error("cannot start: {0}")]
    CannotStart(String),
    /// The signal could not be sent, or is not for this target.
    #[error("cannot signal: {0}")]
    CannotSignal(String),
}

/// Whether the end of the fencer is the end of all it started (protocol.md E1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Containment {
    /// It is pid 1 of a PID namespace of its own.
    Namespace,
    /// It is not, or nothing could end its container if it stood still: `armed=weak`.
    Weak {
        /// Why not, for people.
        reason: String,
    },
}

/// The program that runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningProgram {
    /// Its pid as seen inside.
    pub pid: i32,
    /// When it was started.
    pub since: ClockReading,
}

/// What the fencer is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerPhase {
    /// Nothing runs.
    Idle,
    /// A program runs.
    Running,
    /// It was asked to stop.
    Stopping,
    /// Everything is being killed.
    Killing,
    /// Nothing runs, but the receipt could not be written yet; tried again all the time.
    Receipt,
}

/// The lease as the fencer knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerLeaseStatus {
    /// Highest epoch it was ever armed with.
    pub epoch: Epoch,
    /// Highest number in that epoch.
    pub number: RenewalNumber,
    /// Present deadline; `None` when disarmed.
    pub until: Option<ClockReading>,
    /// Whether it fired and no start came since.
    pub fired: bool,
    /// Newest pause obeyed.
    pub pause: Revision,
}

/// A deadline that the kernel holds behind the fencer's own (protocol.md A3). At it everything
/// ends, even if agent and fencer are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelDeadline {
    /// The last one that was confirmed, on CLOCK_BOOTTIME in microseconds; `None`: none is set.
    pub until_us: Option<u64>,
    /// A first or an earlier deadline is wanted and not confirmed: the keeper is frozen.
    pub is_late: bool,
}

/// Everything the fencer tells about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerStatus {
    /// Names this run of the fencer; a new agent adopts only what it names (protocol.md E2).
    pub fencer: Nonce,
    /// Boot of the machine its readings belong to.
    pub boot_id: String,
    /// What its end is worth.
    pub protection: Containment,
    /// The agent in command.
    pub agent: Option<AgentId>,
    /// Epoch, number, deadline.
    pub lease: FencerLeaseStatus,
    /// What it is doing.
    pub phase: FencerPhase,
    /// The program, from its start until it and all it left are gone.
    pub running: Option<RunningProgram>,
    /// Last receipt on disk.
    pub receipt: Option<StopRecord>,
    /// Why the next receipt could not be written yet.
    pub receipt_error: Option<String>,
    /// `None`: no keeper holds a deadline. The fencer is weak, or of a release without it.
    #[serde(default)]
    pub kernel: Option<KernelDeadline>,
    /// Release and commit of its program. Empty before release 0.3.0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// When this was answered.
    pub now: ClockReading,
}

/// One line, with its end.
pub(crate) fn encode_line<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(value).expect("these types are all representable in JSON");
    bytes.push(b'\n');
    bytes
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The bytes of a fencer that was launched before `kernel` was added, under which a primary runs.
    const BEFORE_KERNEL: &str = r#"{"Reply":{"Status":{"fencer":17005983204172541201,
        "boot_id":"0f4c9a2e-1b7d-4c2a-9d0e-3f1f2a3b4c5d","protection":"Namespace",
        "agent":{"boot_count":3,"nonce":42},
        "lease":{"epoch":{"incarnation":1,"revision":5},"number":7,
        "until":{"boottime_us":9000000,"raw_us":8000000},"fired":false,"pause":0},
        "phase":"Running","running":{"pid":2,"since":{"boottime_us":5000000,"raw_us":4000000}},
        "receipt":{"sequence":1,"boot_id":"0f4c9a2e-1b7d-4c2a-9d0e-3f1f2a3b4c5d","fencer":9,
        "epoch":{"incarnation":1,"revision":4},"number":6,"reason":{"Stop":"Fast"},
        "exit":{"Code":0},"protection":"Namespace","proof":"Namespace","started_at":null,
        "killed_at":{"boottime_us":1,"raw_us":1},"ended_at":{"boottime_us":2,"raw_us":2}},
        "receipt_error":null,"now":{"boottime_us":8999999,"raw_us":7999999}}}}"#;

    #[test]
    fn a_fencer_of_the_release_before_is_understood_and_so_can_be_adopted() {
        let FencerMessage::Reply(FencerReply::Status(status)) =
            serde_json::from_str(BEFORE_KERNEL).unwrap()
        else {
            panic!("it is a status")
        };
        assert_eq!((status.phase, status.lease.number.0), (FencerPhase::Running, 7));
        assert_eq!(
            status.receipt.as_ref().unwrap().reason,
            crate::receipt::TerminationReason::Stop(StopMode::Fast)
        );
        assert_eq!(status.kernel, None);
        // What that release knows of a status is written as it was.
        let mut again =
            serde_json::to_value(FencerMessage::Reply(FencerReply::Status(status))).unwrap();
        again["Reply"]["Status"].as_object_mut().unwrap().remove("kernel").unwrap();
        assert_eq!(again, serde_json::from_str::<serde_json::Value>(BEFORE_KERNEL).unwrap());
    }

    #[test]
    fn an_agent_of_the_release_before_is_greeted() {
        let old = r#"{"Hello":{"agent":{"boot_count":3,"nonce":42},"watch":true}}"#;
        let agent = AgentId { boot_count: 3, nonce: Nonce(42) };
        let hello = FencerRequest::Hello { agent, watch: true, fence_budget_ms: None };
        assert_eq!(serde_json::from_str::<FencerRequest>(old).unwrap(), hello);
        assert_eq!(encode_line(&hello), [old.as_bytes(), b"\n"].concat());
    }

    #[test]
    fn fuzzed_messages_that_are_accepted_stay_one_line_with_the_same_meaning() {
        fn again<T: Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(
            bytes: &[u8],
        ) {
            let Ok(value) = serde_json::from_slice::<T>(bytes) else { return };
            let written = encode_line(&value);
            assert_eq!(written.iter().filter(|byte| **byte == b'\n').count(), 1);
            assert_eq!(serde_json::from_slice::<T>(&written).unwrap(), value);
        }
        let mut samples =
            regent_formats::samples::<FencerRequest>().iter().map(encode_line).collect::<Vec<_>>();
        samples.extend(regent_formats::samples::<FencerMessage>().iter().map(encode_line));
        regent_formats::fuzz::bytes(
            &samples.iter().map(Vec::as_slice).collect::<Vec<_>>(),
            |bytes| {
                again::<FencerRequest>(bytes);
                again::<FencerMessage>(bytes);
            },
        );
    }

    /// The other way round: a word that is not known yet is passed over.
    #[test]
    fn fields_of_the_release_after_are_passed_over() {
        let newer = BEFORE_KERNEL.replacen(r#""phase""#, r#""new":{"a":[1]},"phase""#, 1);
        assert!(serde_json::from_str::<FencerMessage>(&newer).is_ok());
        let newer = r#"{"Hello":{"agent":{"boot_count":3,"nonce":42},"watch":true,"new":1}}"#;
        assert!(serde_json::from_str::<FencerRequest>(newer).is_ok());
    }
}
