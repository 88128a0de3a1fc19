//! The events that drive the agent's [state machine](super). The real agent or the simulator
//! delivers them: messages from the coordinators, notifications from the fencer, and the results of
//! steps and probes.

use super::StepId;
use crate::agent::StepResult;
use crate::agent::messages::Instruction;
use crate::agent::outside::ExternalProbeRound;
use crate::agent::streams::ReplicationConnection;
use crate::agent::{DataDirContents, HealthProbeResult, ServerSnapshot, SyncCommitBypassScan};
use crate::cutover::{CutoverPhase, CutoverPhaseStatus};
use crate::id::{InstanceName, Revision, SessionId};
use crate::role::FenceAckKind;
use crate::role::Position;
use crate::role::condition::ConditionKind;
use crate::site::SiteReportItem;
use crate::time::{ClockReading, Micros};
use crate::verify::VerifyReport;

/// An input to the agent's state machine.
#[derive(Clone, Debug)]
pub enum AgentEvent {
    /// Time has passed, or the state of the session or the fencer has changed.
    Tick,
    /// The result of [`super::AgentEffect::Store`]. After an error, the agent state file may
    /// contain either the old or the new state.
    Stored(Result<(), String>),
    /// A session with the coordinators is open, and the connection is waiting for
    /// [`super::AgentEffect::Hello`]. The facts passed with this event still describe the previous
    /// session.
    SessionOpened(SessionId),
    /// A connection to a coordinator has been established.
    Attached,
    /// The connection to the coordinator has been lost.
    Detached,
    /// The coordinators have validated this start of the agent and recorded it in the Raft log.
    StartAccepted {
        /// Number of starts of this instance's agent that the coordinators have accepted.
        accepted_start_count: u64,
        /// The Raft log revision at which the session was granted the primary's lease, or 0 if it
        /// holds no lease.
        grant_revision: Revision,
    },
    /// A request from this agent has been committed to the Raft log.
    AskCommitted {
        /// If the request was a fence acknowledgement, the revision of its fence and the kind of
        /// proof that it gave.
        receipt: Option<(Revision, FenceAckKind)>,
    },
    /// A coordinator refused the description of this agent's start, which is the first message on a
    /// connection.
    HelloRefused {
        /// True if the refusal is temporary, because the start was not checked against the Raft
        /// log.
        is_transient: bool,
        /// True if the instance is quarantined, which means that the coordinators no longer trust
        /// its disk.
        is_quarantined: bool,
    },
    /// A coordinator refused a request that the agent sent after the connection's first message.
    AskRefused,
    /// A coordinator sent an instruction, with the instance's desired role and the service's
    /// configuration.
    Instructed(Box<Instruction>),
    /// The Raft leader requests a status report immediately. See the idle agent wake-up rule (Q3).
    Called,
    /// The fencer reports that all processes of the database server have exited.
    ServerEnded(ServerExitKind),
    /// The fencer saw the postmaster crash, and is killing the remaining processes.
    ServerCrashed {
        /// When the fencer noticed the crash.
        at: ClockReading,
    },
    /// The agent was told to stop. It exits once [`super::AgentMachine::may_exit`] returns true, and
    /// leaves the database server running.
    AgentStops,
    /// The host is shutting down.
    HostStops,
    /// A step has finished. If it failed, the error is a message for operators.
    StepEnded(StepId, Result<StepResult, String>),
    /// The contents of the data directory, in answer to [`super::AgentEffect::Inspect`].
    Inspected(DataDirContents),
    /// The background worker for restores and upgrades has made progress.
    CutoverWorked {
        /// ID of the logical upgrade whose staged copy has caught up, and no longer needs the
        /// primary to run.
        drained: Revision,
        /// The worker's newest result: the ID of the restore or upgrade, its phase, and the outcome
        /// of that phase.
        report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    },
    /// The background tasks of an active-active site have results that are not yet in the Raft log.
    SiteFound(Vec<(AgentRequestKind, SiteReportItem)>),
    /// The background worker for data verification has progress or a result to report.
    Verified(Box<VerifyReport>),
    /// A probe or another background task has produced a result.
    Probed(ProbeOutcome),
}

/// How the database server's processes ended, as the fencer reports it.
#[derive(Clone, Copy, Debug)]
pub struct ServerExitKind {
    /// True if the kernel confirmed that no process is left.
    pub is_proven: bool,
    /// True if PostgreSQL exited by itself with exit code 0.
    pub is_clean_exit: bool,
    /// True if the fencer killed the server because its deadline passed.
    pub is_killed_at_deadline: bool,
    /// Sequence number of the record in which the fencer stored this exit.
    pub sequence: u64,
}

/// The result of a probe, or of another background task that runs alongside the agent's steps.
#[derive(Clone, Debug)]
pub enum ProbeOutcome {
    /// The database server answered a query for its replication state.
    Seen {
        /// When the query was started.
        polled_at: ClockReading,
        /// The state that the server reported.
        seen: Box<ServerSnapshot>,
        /// The foreign replication connections, each with the instance whose name or slot it uses.
        /// See the replication stream identity rule (D18).
        foreign: Vec<(ReplicationConnection, InstanceName)>,
    },
    /// A singleton program or a driver-managed database was polled. Contains the start time of the
    /// poll and its result.
    Glimpsed(ClockReading, Box<super::EnginePollResult>),
    /// The database server did not answer the query for its state, for the given reason.
    Unseen(String),
    /// The hosts of an external primary were probed. An error explains why this host cannot be a
    /// standby of that primary at all.
    Source(Result<ExternalProbeRound, String>),
    /// Reports, for a standby of an external primary, whether the last WAL record before the given
    /// end position is a shutdown checkpoint.
    LastRecord(Position, bool),
    /// A test login to the database server succeeded.
    LoggedIn {
        /// How long the login took.
        took: Micros,
    },
    /// A test login to the database server failed.
    LoginFailed {
        /// The reason why the login failed.
        why: String,
        /// True if the postmaster did some work during the attempt, which shows that it is not
        /// hung.
        is_postmaster_active: bool,
        /// How long the failed attempt took.
        elapsed: Micros,
    },
    /// A test commit by the agent has finished or timed out. If it succeeded, it can serve as a
    /// quorum confirmation (K1).
    Committed {
        /// When the agent began to send the commit.
        sent: ClockReading,
        /// Revision of the set of synchronous standbys that was required during the whole commit,
        /// or `None` if there was no single such set.
        set: Option<Revision>,
        /// True if the commit was acknowledged in time.
        has_returned: bool,
    },
    /// A test commit that waits for no standby has succeeded. Contains the time at which the commit
    /// began.
    Nudged(ClockReading),
    /// The checkpoint for the switchover with this revision has finished.
    Checkpointed(Revision),
    /// Lists the client sessions that have lowered `synchronous_commit`.
    Sessions(SyncCommitBypassScan),
    /// A health condition applies, with the given message, or has ended if the message is `None`.
    Condition(ConditionKind, Option<String>),
    /// The result of a test login, commit or disk write, from which the agent derives health
    /// conditions.
    Felt(HealthProbeResult),
    /// Reports whether the standby has paused replay until it is restarted with higher settings.
    SettingsTooLow(bool),
    /// The declared client access rules have changed, so the server's access rules must be written
    /// again.
    AccessChanged,
    /// Reports which changed settings take effect only after a restart.
    RestartPending {
        /// A message that describes the settings, or `None` if no restart is pending.
        detail: Option<String>,
        /// True if the restart lowers a setting that must be at least as high on the standbys as on
        /// the primary, such as `max_connections`.
        lowers_standby_minimum: bool,
    },
    /// The signal to reload the configuration did not reach the server. Contains the revision of
    /// the operator's request.
    NotReloaded(Revision),
    /// Another instance has become reachable or unreachable.
    NeighbourChanged,
}

/// The kind of a request from the agent to the coordinators. The agent tracks at most one
/// outstanding request of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentRequestKind {
    /// A repeat of the message that describes this start of the agent and its data.
    Start,
    /// A fence acknowledgement: the instance's durable statement that it has stopped, or has
    /// detached from the old primary.
    Receipt,
    /// A report that the new set of synchronous standbys has all earlier commits.
    Covered,
    /// A report that this instance's promotion is complete and verified.
    Promoted,
    /// The result of one phase of a restore or an upgrade.
    Cutover,
    /// The result of a task that the coordinators gave to a site (one half of an active-active
    /// pair).
    SiteTask,
    /// A report that a site has ended its subscription to the other site, or has finished reloading
    /// that site's data.
    SiteSubscription,
    /// The state of the logical replication between the two sites of an active-active pair.
    SiteStream,
    /// A problem that one site of an active-active pair has found.
    SiteProblem,
    /// The progress or result of a data verification.
    Verify,
}
