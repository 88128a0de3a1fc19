//! The events that the shell reports to the [machine](super).

use super::StepId;
use crate::agent::StepResult;
use crate::agent::messages::Instruction;
use crate::agent::outside::SourceProbeRound;
use crate::agent::streams::ReplicationConnection;
use crate::agent::{DataDirContents, HealthProbeResult, LoweredSessionScan, ServerSnapshot};
use crate::cutover::{CutoverPhase, CutoverPhaseStatus};
use crate::id::{InstanceName, Revision, SessionId};
use crate::role::FenceAckKind;
use crate::role::Position;
use crate::role::condition::ConditionKind;
use crate::site::SiteFact;
use crate::time::{ClockReading, Micros};
use crate::verify::VerifyReport;

/// One event.
#[derive(Clone, Debug)]
pub enum AgentEvent {
    /// Time has passed, or the facts have changed.
    Tick,
    /// The answer to [`super::Effect::Store`]. After an error the disk has the old notebook or the new one.
    Stored(Result<(), String>),
    /// The link has a session, and waits for [`super::Effect::Hello`]. The facts are still of the former one.
    SessionOpened(SessionId),
    /// A stream to a node is open.
    Attached,
    /// That stream broke.
    Detached,
    /// The log has this start.
    StartAccepted {
        /// The counter of accepted starts.
        accepted_start_count: u64,
        /// The mark of the session; 0: it holds nothing.
        grant_revision: Revision,
    },
    /// The log has an ask.
    AskCommitted {
        /// For a receipt: its fence and its proof.
        receipt: Option<(Revision, FenceAckKind)>,
    },
    /// A node refused the start in the first message of a stream.
    HelloRefused {
        /// The log has not judged the start.
        is_transient: bool,
        /// The instance is quarantined.
        is_quarantined: bool,
    },
    /// A node refused a later ask.
    AskRefused,
    /// A node sent an instruction.
    Instructed(Box<Instruction>),
    /// The leader asks for a report at once (Q3).
    Called,
    /// The fencer says that no process of the server is left.
    ServerEnded(ServerEnd),
    /// The fencer saw the postmaster crash, and kills the other processes.
    ServerCrashed {
        /// When it saw that.
        at: ClockReading,
    },
    /// The agent was told to stop. It exits when [`super::Machine::may_exit`] allows, and the server keeps
    /// running.
    AgentStops,
    /// The host shuts down.
    HostStops,
    /// A step is over. The error is a sentence for operators.
    StepEnded(StepId, Result<StepResult, String>),
    /// The answer to [`super::Effect::Inspect`].
    Inspected(DataDirContents),
    /// The worker of cutovers has news.
    CutoverWorked {
        /// The logical upgrade whose copy needs the primary no more.
        drained: Revision,
        /// Its newest report.
        report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    },
    /// The loops of a site have facts that the log lacks.
    SiteFound(Vec<(RequestTopic, SiteFact)>),
    /// The worker of verifications has news.
    Verified(Box<VerifyReport>),
    /// A probe has a result.
    Probed(ProbeOutcome),
}

/// How a server ended.
#[derive(Clone, Copy, Debug)]
pub struct ServerEnd {
    /// The kernel says that no process is left.
    pub is_proven: bool,
    /// PostgreSQL ended by itself with exit code 0.
    pub is_clean_exit: bool,
    /// The fencer killed the server at its deadline.
    pub is_killed_at_deadline: bool,
    /// The number of the fencer's receipt.
    pub sequence: u64,
}

/// The result of a probe, or of another task beside the steps.
#[derive(Clone, Debug)]
pub enum ProbeOutcome {
    /// The server answered a query for its state.
    Seen {
        /// When the query began.
        polled_at: ClockReading,
        /// The answer.
        seen: Box<ServerSnapshot>,
        /// The streams that use the name or the slot of an instance, each with that instance (D18).
        foreign: Vec<(ReplicationConnection, InstanceName)>,
    },
    /// A look at a program, or at a server behind a driver, and when it began.
    Glimpsed(ClockReading, Box<super::EnginePollResult>),
    /// The server did not answer that query, for this reason.
    Unseen(String),
    /// The hosts of an outside primary were probed, or this host can have no copy of it.
    Source(Result<SourceProbeRound, String>),
    /// Whether the record before this end of the copy's WAL is a shutdown checkpoint.
    LastRecord(Position, bool),
    /// A login worked.
    LoggedIn {
        /// Its duration.
        took: Micros,
    },
    /// A login failed.
    LoginFailed {
        /// The reason.
        why: String,
        /// The postmaster did some work meanwhile.
        is_postmaster_active: bool,
        /// The duration of the attempt.
        elapsed: Micros,
    },
    /// A commit of the agent's own is over (K1).
    Committed {
        /// When it began.
        sent: ClockReading,
        /// The sync set that was wanted from its start to its end.
        set: Option<Revision>,
        /// It returned in time.
        has_returned: bool,
    },
    /// A commit that waits for no standby has returned. It began then.
    Nudged(ClockReading),
    /// The checkpoint for this switchover is over.
    Checkpointed(Revision),
    /// These sessions lower `synchronous_commit`.
    Sessions(LoweredSessionScan),
    /// A condition holds, with this sentence, or is over.
    Condition(ConditionKind, Option<String>),
    /// A finding from which the agent judges conditions.
    Felt(HealthProbeResult),
    /// Whether a standby replays nothing until it starts with higher settings.
    SettingsTooLow(bool),
    /// Other access rules are declared, so the list in use must be written again.
    AccessChanged,
    /// The settings that wait for a restart.
    RestartPending {
        /// A sentence about them; `None`: there are none.
        detail: Option<String>,
        /// The restart lowers a setting that standbys need at least as high.
        lowers_standby_minimum: bool,
    },
    /// The signal to reload for this work did not reach the server.
    NotReloaded(Revision),
    /// A neighbour began or ceased to answer.
    NeighbourChanged,
}

/// The subject of an ask. The agent has at most one ask of each subject under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestTopic {
    /// The start, said again.
    Start,
    /// The pledge.
    Receipt,
    /// The sync set is covered.
    Covered,
    /// The promotion is verified.
    Promoted,
    /// The result of a cutover's stage.
    Cutover,
    /// The result of a site's task.
    SiteTask,
    /// The end of a site's subscription, or of its refill.
    SiteSubscription,
    /// The state of a site's stream.
    SiteStream,
    /// The problem of a site.
    SiteProblem,
    /// The headway of a verification.
    Verify,
}
