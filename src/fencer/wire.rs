//! The protocol between the agent and the fencer: one JSON object per line in each direction, over
//! a Unix socket. The agent sends `FencerRequest::Hello` first. Each request gets one
//! `FencerMessage::Reply`, and a connection that subscribed to events also gets
//! `FencerMessage::Event` messages.
//!
//! The fencer treats all input as untrusted. Lines have a maximum length, and an invalid request
//! closes its connection but never stops the fencer.
//!
//! A fencer outlives its agent, so the two may come from adjacent releases, and either may be the
//! older one. Both sides ignore unknown fields. Extend these types only by adding fields with
//! `#[serde(default)]`, where the default describes the behavior of a release without the field.
//! Never add a variant to an enum that appears in `Status`, `Receipt` or `Event`, because an older
//! agent could not parse the message at all.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use regent_core::id::{Epoch, Nonce, RenewalNumber, Revision};
use regent_core::time::ClockReading;
use serde::{Deserialize, Serialize};

use crate::receipt::{ProgramExit, StopRecord};

pub use regent_core::agent::right::FencerDeadline;

/// Maximum length of one protocol line in bytes. It is below the 64 KiB capacity of a pipe, so that
/// the fencer never blocks when it writes a start command to the exec stage.
pub const MAX_LINE_BYTES: usize = 48 * 1024;

/// Identifies one run of the agent process. The fencer obeys the agent with the highest
/// `boot_count`. If two agents have the same count, the one that connected first keeps control, so
/// that an agent whose disk was rolled back cannot take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRunId {
    /// A counter that the agent increments and fsyncs each time it starts. See the start counter
    /// rule (B3).
    pub boot_count: u64,
    /// The random nonce of the agent's session, which distinguishes two agents with the same
    /// `boot_count`.
    pub nonce: Nonce,
}

/// An argument, path or environment string. It is sent as text if it is valid UTF-8, and otherwise
/// as raw bytes so that nothing is lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WireOsString {
    /// A value that is valid UTF-8.
    Text(String),
    /// A value that is not valid UTF-8.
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

/// The lease deadline, if any, under which a program is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InitialLeaseDeadline {
    /// The fencer kills the program when the deadline of this lease expires.
    Until(FencerDeadline),
    /// No deadline. Use this only for a server that cannot accept writes (`standby.signal` exists),
    /// or during a maintenance pause that the Raft log has committed.
    Unbound,
}

/// Describes a program for the fencer to start. The program inherits none of the fencer's
/// environment variables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartCommand {
    /// Absolute path of the executable.
    pub program: WireOsString,
    /// Command-line arguments, not including the program name.
    pub args: Vec<WireOsString>,
    /// The program's complete environment, as pairs of name and value.
    pub env: Vec<(WireOsString, WireOsString)>,
    /// The program's working directory.
    pub dir: WireOsString,
    /// The file to which the program's stdout and stderr are appended. It is created if it does not
    /// exist.
    pub log: WireOsString,
    /// The lease deadline, if any, at which the fencer kills the program.
    pub bound: InitialLeaseDeadline,
    /// Sequence number of the last stop record, or zero if there is none. The fencer refuses any
    /// other value, which ensures that the agent knows how the previous program stopped before it
    /// starts the next one.
    pub acknowledges: u64,
}

/// Selects how the fencer stops the managed program. `Fast` and `Immediate` are PostgreSQL's
/// shutdown modes; other programs simply receive the corresponding signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StopMode {
    /// Sends SIGINT to the postmaster, which terminates all sessions and writes a shutdown
    /// checkpoint.
    Fast,
    /// Sends SIGQUIT to the postmaster, which exits without a checkpoint.
    Immediate,
    /// Kills all managed processes immediately with SIGKILL.
    Kill,
    /// Sends SIGTERM, for programs other than PostgreSQL. A fencer of release 0.2.0 does not
    /// support this mode.
    Terminate,
}

/// The process to which the fencer should send a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalTarget {
    /// The main process of the program that the fencer started.
    Postmaster,
    /// The process with this PID inside the fencer's PID namespace. These are the PIDs that
    /// PostgreSQL itself reports, for example in `pg_stat_activity.pid`.
    Inside(i32),
}

/// The signals that the agent may ask the fencer to send. SIGKILL is not among them: killing goes
/// through `FencerRequest::Stop`, so that a stop record is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerSignal {
    /// SIGHUP: makes the server reload its configuration.
    Reload,
    /// SIGUSR1: makes the postmaster check for the `promote` signal file.
    Promote,
    /// SIGTERM: terminates one backend or WAL receiver. It is refused for the postmaster, which
    /// must be stopped with `FencerRequest::Stop`.
    Terminate,
    /// SIGINT: cancels the query of one backend. It is refused for the postmaster, where it would
    /// start a shutdown.
    Cancel,
}

/// A request from the agent to the fencer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerRequest {
    /// Identifies the agent. This must be the first request on every connection.
    Hello {
        /// The identity of the connecting agent.
        agent: AgentRunId,
        /// True if the fencer should also send events on this connection.
        watch: bool,
        /// The fence budget: the milliseconds after a lease deadline by which all managed processes
        /// must have exited, as the early holder expiry rule (C1) assumes. The fencer derives the
        /// kernel's backup deadline from it. Defaults to 250 if absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        fence_budget_ms: Option<u64>,
    },
    /// Requests the fencer's full status. The fencer's main loop sends the reply, so this request
    /// also serves as a heartbeat.
    Status,
    /// Sets or extends the lease deadline.
    Arm(FencerDeadline),
    /// Removes the deadline until the next `Arm` request. The maintenance pause rule (E5) allows
    /// this only after the Raft log has committed the pause.
    Disarm {
        /// The revision at which the pause was committed. A revision lower than an earlier one is
        /// refused.
        pause: Revision,
    },
    /// Starts a program. The request is refused while another program is running.
    Start(StartCommand),
    /// Stops the running program, and kills any processes that remain after `kill_after_ms`.
    Stop {
        /// The shutdown mode, which determines the signal that the program receives.
        mode: StopMode,
        /// Milliseconds to wait before killing all remaining processes.
        kill_after_ms: u64,
    },
    /// Sends a signal to one managed process.
    Signal {
        /// The process that receives the signal.
        target: SignalTarget,
        /// The signal to send.
        notice: ServerSignal,
    },
    /// Makes the fencer exit. The request is refused while a program is running. A fencer in a
    /// container exits only if the container has also received a stop signal.
    Quit,
}

/// The fencer's reply to a request from the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerReply {
    /// The fencer's status after it carried out the request. This is the successful reply to every
    /// request except `Quit`.
    Status(Box<FencerStatus>),
    /// The successful reply to `FencerRequest::Quit`.
    Quitting,
    /// The fencer refused the request and changed nothing.
    Refused(FencerRefusal),
}

/// A notification that the fencer sends to the connections that subscribed to events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerEvent {
    /// The lease deadline has expired, and the fencer has begun to kill all managed processes.
    Fired {
        /// The epoch of the expired lease.
        epoch: Epoch,
        /// The last renewal number of the expired lease.
        number: RenewalNumber,
        /// The time at which the fencer detected the expiry.
        at: ClockReading,
    },
    /// The program's main process has exited, and the fencer is killing any processes that it left
    /// behind.
    Exited {
        /// PID of the main process inside the fencer's PID namespace.
        pid: i32,
        /// The exit code or fatal signal of the main process.
        exit: ProgramExit,
        /// The time at which the fencer detected the exit.
        at: ClockReading,
    },
    /// All managed processes have exited, and the stop record has been written to disk.
    Stopped {
        /// The stop record that was written.
        receipt: StopRecord,
    },
    /// The fencer's container has received a stop signal. Sending this variant is backward
    /// compatible, because every agent release that can attach to a container also understands it.
    ContainerStops,
}

/// One line sent from the fencer to the agent: either a reply or an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerMessage {
    /// The reply to the oldest unanswered request on this connection.
    Reply(FencerReply),
    /// A notification that is not a reply to any request.
    Event(FencerEvent),
}

/// The reason why the fencer refused a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FencerRefusal {
    /// The first request on the connection was not `FencerRequest::Hello`.
    #[error("say hello first")]
    NoHello,
    /// The line is too long or is not a valid request. The fencer closes the connection.
    #[error("not a request: {0}")]
    Malformed(String),
    /// Another agent controls the fencer: either a newer agent, or one with the same `boot_count`
    /// that connected first.
    #[error("agent start {} is in command", .have.boot_count)]
    Superseded {
        /// The agent that controls the fencer.
        have: AgentRunId,
    },
    /// The lease deadline has already expired. The fencer accepts a deadline again only with a
    /// start request that acknowledges the resulting stop record.
    #[error("the deadline of the lease (epoch {epoch}, renewal {number}) has already passed")]
    Fired {
        /// The epoch of the expired lease.
        epoch: Epoch,
        /// The last renewal number of the expired lease.
        number: RenewalNumber,
    },
    /// The lease in the request is out of date: its epoch and renewal number are lower than those
    /// the fencer has already accepted, or not higher than those of a lease that expired.
    #[error(
        "the lease is out of date: the fencer has already seen epoch {epoch}, renewal \
        {number}"
    )]
    Stale {
        /// The highest epoch that the fencer has accepted.
        epoch: Epoch,
        /// The highest renewal number that the fencer has accepted in that epoch.
        number: RenewalNumber,
    },
    /// The revision of the maintenance pause is lower than that of a pause which the fencer has
    /// already applied.
    #[error("the pause setting is out of date: the fencer has already applied revision {have}")]
    PauseStale {
        /// The revision of the newest pause that the fencer has applied.
        have: Revision,
    },
    /// The deadline in the start request has already passed.
    #[error("the deadline is already reached")]
    DeadlinePast,
    /// A program is still running, or is being stopped or killed.
    #[error("a program runs")]
    Running,
    /// No program is running.
    #[error("no program runs")]
    NotRunning,
    /// The start request does not carry the sequence number of the last stop record.
    #[error("the start request does not acknowledge the last server stop (stop record {last})")]
    Unacknowledged {
        /// The sequence number of the last stop record.
        last: u64,
    },
    /// The program could not be started, for the given reason.
    #[error("cannot start: {0}")]
    CannotStart(String),
    /// The signal could not be sent, or is not allowed for the target process.
    #[error("cannot signal: {0}")]
    CannotSignal(String),
}

/// States whether all managed processes are guaranteed to die with the fencer, as the process
/// containment rule (E1) requires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessContainment {
    /// The fencer is PID 1 of its own PID namespace, so the kernel kills every managed process when
    /// the fencer exits.
    Namespace,
    /// There is no such guarantee: the fencer has no PID namespace of its own, or nothing could
    /// kill its container if the fencer stalled. This is reported as `armed=weak`.
    Weak {
        /// A human-readable explanation of why the guarantee is missing.
        reason: String,
    },
}

/// The PID and start time of the program that the fencer is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningProgram {
    /// PID of the program's main process inside the fencer's PID namespace.
    pub pid: i32,
    /// The time at which the program was started.
    pub since: ClockReading,
}

/// The lifecycle phase of the managed program, as the fencer reports it to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FencerPhase {
    /// No program is running, and the fencer can start one.
    Idle,
    /// A program is running.
    Running,
    /// A stop was requested, and the fencer is waiting for the program to exit.
    Stopping,
    /// The fencer is killing all managed processes.
    Killing,
    /// All managed processes have exited, but the stop record is not on disk yet. The fencer
    /// retries the write until it succeeds.
    Receipt,
}

/// The fencer's lease state, as reported to the agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerLeaseStatus {
    /// The highest lease epoch that the fencer has accepted.
    pub epoch: Epoch,
    /// The highest renewal number that the fencer has accepted in `epoch`.
    pub number: RenewalNumber,
    /// The deadline at which the fencer kills all managed processes, or `None` if no deadline is
    /// set.
    pub until: Option<ClockReading>,
    /// True if the deadline has expired and no program has been started since.
    pub fired: bool,
    /// The revision of the newest maintenance pause that the fencer has applied.
    pub pause: Revision,
}

/// A backup deadline that a kernel timer enforces shortly after the fencer's own deadline. When it
/// expires, all managed processes are killed even if both the agent and the fencer are frozen, so
/// safety does not depend on the fencer liveness assumption (A3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelDeadline {
    /// The last deadline that the supervisor process confirmed, as CLOCK_BOOTTIME in microseconds.
    /// `None` if no deadline is set.
    pub until_us: Option<u64>,
    /// True if the fencer needs a first or an earlier kernel deadline, and the supervisor process
    /// has not confirmed it yet, for example because the supervisor is frozen.
    pub is_late: bool,
}

/// The complete state that the fencer reports to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerStatus {
    /// Random identifier of this fencer process. Under the agent takeover rule (E2), a restarted
    /// agent uses it to verify that the same fencer has been running all along before the agent
    /// inherits the lease.
    pub fencer: Nonce,
    /// The kernel's boot id. The clock readings in this status are meaningful only within that
    /// boot.
    pub boot_id: String,
    /// Whether the managed processes are guaranteed to die with the fencer.
    pub protection: ProcessContainment,
    /// The agent that controls the fencer, or `None` if no agent has connected yet.
    pub agent: Option<AgentRunId>,
    /// The epoch, renewal number and deadline of the lease.
    pub lease: FencerLeaseStatus,
    /// The lifecycle phase of the managed program.
    pub phase: FencerPhase,
    /// The managed program. It is reported from its start until all its processes have exited and
    /// the stop record is on disk, and is `None` otherwise.
    pub running: Option<RunningProgram>,
    /// The last stop record on disk, or `None` if there is none.
    pub receipt: Option<StopRecord>,
    /// The error from the last attempt to write a pending stop record, or `None` if no such write
    /// has failed.
    pub receipt_error: Option<String>,
    /// The backup deadline enforced by the kernel. `None` if no supervisor process maintains one,
    /// for example because the fencer has no PID namespace or comes from a release without this
    /// feature.
    #[serde(default)]
    pub kernel: Option<KernelDeadline>,
    /// Release and commit of the fencer's binary. Fencers older than release 0.3.0 leave it empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The time at which the fencer produced this status.
    pub now: ClockReading,
}

/// Serializes `value` as one line of JSON, including the trailing newline.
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
        let agent = AgentRunId { boot_count: 3, nonce: Nonce(42) };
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
