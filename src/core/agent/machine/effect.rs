//! The effects that the agent's [state machine](super) returns. The machine performs no I/O, so it
//! describes each action as an effect, which the real agent or the simulator then carries out.

use super::ServerExitKind;
use crate::agent::idle_polling::PollingMode;
use crate::agent::messages::AgentLogRequest;
use crate::agent::right::FencerDeadline;
use crate::agent::streams::ReplicationStreamNames;
use crate::agent::{AgentState, AgentStep, RequiredClientLockout};
use crate::drill::DrillFault;
use crate::id::{Epoch, Revision};
use crate::lease::holder::RenewalRate;
use crate::role::condition::ConditionKind;
use crate::role::observe::InstanceStatusReport;
use crate::role::{AgentStartReport, Directive, DirectiveNumber, PrimaryRenewalReport};
use crate::time::{ClockReading, Micros};

/// An action that the agent's state machine asks the I/O layer to carry out.
#[derive(Clone, Debug)]
pub enum AgentEffect {
    /// Write and fsync the agent state file, then answer with [`super::AgentEvent::Stored`]. This is
    /// always the last effect of a call.
    Store(Box<AgentState>),
    /// Read the clock, session and fencer state again, and answer with [`super::AgentEvent::Tick`]. This
    /// is always the last effect of a call.
    Turn,
    /// Deliver a `Tick` event after this long, unless another event arrives first.
    Sleep(Micros),
    /// Shut the server down cleanly, and exit the agent.
    Exit,
    /// Write a line to the agent's log.
    Log(AgentNotice),

    /// Use the newly opened session from now on, and send this description of the agent's start to
    /// the coordinators for validation.
    Hello(Box<AgentStartReport>),
    /// Send a request to the coordinators, with the given request number.
    Ask(u64, AgentLogRequest),
    /// Send a status report to the coordinators. The I/O layer adds the results of its probes of
    /// other instances.
    Observe {
        /// The status report to send.
        observation: Box<InstanceStatusReport>,
        /// If true, a lease renewal that is almost due is sent in the same packet.
        with_renewal: bool,
    },
    /// Attach this report to all future lease renewals. See the logged lease expiry rule (C4).
    Carry(Option<Box<PrimaryRenewalReport>>),
    /// Include this grant revision in all future lease renewals, which confirms the grant. See the
    /// grant confirmation rule (C8).
    Granted(Revision),
    /// Change the schedule on which the lease is renewed.
    SetRenewalSchedule(RenewalRate),
    /// For a failover drill, close the connection to the coordinators and do not reconnect for this
    /// long.
    CutLink(Micros),

    /// Give the fencer a new deadline at which to kill the server. `Arm` and `Disarm` effects must
    /// reach the fencer in the order in which they were emitted.
    Arm(FencerDeadline),
    /// Remove the fencer's deadline. `Some` identifies the maintenance pause (E5) that allows this.
    /// With `None`, either clients are locked out under the failsafe client lockout rule (K3), or
    /// an earlier deadline follows to end a shutdown grace period (E6).
    Disarm(Option<Revision>),

    /// Run a step, and answer with [`super::AgentEvent::StepEnded`].
    Begin(Box<StepJob>),
    /// Abort the running step.
    Abort,
    /// Inspect the data directory once no step is writing to it, and answer with
    /// [`super::AgentEvent::Inspected`].
    Inspect,
    /// Make the server reload its configuration, for the operator request with this revision.
    Reload(Revision),
    /// Terminate the walsender with this process ID.
    EndStream(i32),
    /// For a failover drill, kill the postmaster.
    KillPostmaster,

    /// A new instruction from the coordinators is in effect. Pass its addresses and settings on to
    /// the background tasks.
    Reconfigure,
    /// Query the database server's state now.
    PollServer,
    /// Probe the other instances now.
    ProbePeers,
    /// Make periodic test commits under the set of synchronous standbys with this revision, or stop
    /// if `None`. Each acknowledged commit serves as a quorum confirmation (K1).
    Certify(Option<Revision>),
    /// Start or stop making periodic commits that wait for no standby. They give the standbys new
    /// WAL to flush, as the witness confirmation rule (K7) and the recovery point deadline rule
    /// (H7) need.
    Nudge(bool),
    /// Run a checkpoint to prepare for the switchover with this revision, or cancel it if `None`.
    Checkpoint(Option<Revision>),
    /// Change how often the agent polls its server.
    SetPollMode {
        /// The new polling mode.
        poll_mode: PollingMode,
        /// True if test commits may be infrequent, because the agent is idle and its lease renewals
        /// are on time. See the late renewal fallback rule (Q5).
        allows_rare_commits: bool,
    },
}

/// Identifies one execution of a step within an agent process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepId(pub u64);

/// A step for the I/O layer to run, together with its inputs.
#[derive(Clone, Debug)]
pub struct StepJob {
    /// The ID to pass back in the `StepEnded` event.
    pub id: StepId,
    pub step: AgentStep,
    /// The deadline that the fencer must have before the step runs. It is set only for steps that
    /// start or promote a primary.
    pub fencer_deadline: Option<FencerDeadline>,
    /// The agent's state that the step needs, captured when the step began.
    pub input: StepInput,
}

/// The parts of the agent's state that steps depend on, captured when a step begins.
#[derive(Clone, Debug, Default)]
pub struct StepInput {
    /// The highest epoch that this instance's WAL could contain.
    pub max_wal_epoch: Epoch,
    /// The roles and databases to refuse, and the sessions to terminate, because they lower
    /// `synchronous_commit`.
    pub sync_commit_enforcement: RequiredClientLockout,
    /// The `application_name` that each instance uses for replication.
    pub stream_names: ReplicationStreamNames,
    /// Number of consecutive steps that have failed.
    pub failure_count: u32,
    /// Number of consecutive times that any instance was chosen as primary without its promotion
    /// being recorded.
    pub failed_grant_count: u32,
    /// True if the server last exited unexpectedly.
    pub has_died: bool,
    /// True if a standby may restart only when it can log in to its upstream. It needs that session
    /// either to take the lock that makes standbys restart one at a time, or for the divergence
    /// check before the next start.
    pub needs_upstream: bool,
    /// True if the server has repeatedly exited during startup, before it answered any query.
    pub are_starts_failing: bool,
    /// When this server finished its checkpoint for a switchover, or `None` if it has not.
    pub checkpointed_at: Option<ClockReading>,
}

/// A decision or finding that the agent writes to its log for operators.
#[derive(Clone, Debug)]
pub enum AgentNotice {
    /// The coordinators have assigned a new desired role to this instance.
    Directed(Directive),
    /// A desired role was refused because a newer one is already in effect. See the stale command
    /// rule (S4).
    StaleDirective {
        /// The number of the directive that is in effect.
        have: DirectiveNumber,
        /// The number of the refused directive.
        got: DirectiveNumber,
    },
    /// A command for a restore or an upgrade was refused because a newer one is already in effect.
    /// See the halt precedence rule (R2).
    StaleCutoverOrder,
    /// The agent state file could not be written.
    NotStored {
        /// The error from the write.
        error: String,
        /// The consequence of the failed write, in words for operators.
        consequence: &'static str,
    },
    /// The agent is killing this primary as its new desired role requires, although it could not
    /// write that role to its state file.
    KillingPrimaryUnrecorded,
    /// New quorum confirmations no longer let this primary accept writes, for the given reason. See
    /// the failsafe latch rule (K2).
    Latched(&'static str),
    /// The fencer is dropping its deadline for the given maintenance pause (E5).
    Paused(Revision),
    /// The agent is stopping, and has extended the fencer's deadline by the shutdown grace period
    /// (E6).
    Grace,
    /// This agent process is continuing with the terms that the previous process stored. See the
    /// failsafe state persistence rule (K10).
    ContinuesFromRecord,
    /// A failover drill is injecting this fault.
    Drilled(DrillFault),
    /// A step is about to begin. Test builds can inject a fault at this point.
    StepChosen(AgentStep),
    /// The promise to stay stopped or detached is on disk, and is about to be sent to the
    /// coordinators. Test builds can inject a fault at this point.
    PromiseStored(AgentStep),
    /// A step has succeeded.
    StepDone(AgentStep),
    /// A step has failed.
    StepFailed {
        /// The step that failed.
        step: AgentStep,
        /// The reason for the failure.
        error: String,
        /// True if the previous failure had the same error message.
        is_repeated: bool,
    },
    /// A running step was aborted.
    StepAborted(AgentStep),
    /// All processes of the database server have exited.
    ServerEnded(ServerExitKind),
    /// A health condition began, with the given message, or ended if the message is `None`.
    Condition(ConditionKind, Option<String>),
    /// `synchronous_standby_names` was changed to this value outside Regent.
    NamesChanged(String),
    /// A configuration file of the server has lowered `synchronous_commit`.
    CommitsLowered,
    /// The primary will soon have to leave failsafe mode and stop, because the listed witness
    /// standbys are lagging.
    WitnessesLate(String),
    /// The agent cannot reliably detect sessions that lower `synchronous_commit`, for the given
    /// reason.
    SessionsUnseen(String),
    /// The checkpoint for the switchover with this revision has finished.
    Checkpointed(Revision),
}
