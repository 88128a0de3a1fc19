//! The effects that the [machine](super) asks of its shell.

use super::ServerEnd;
use crate::agent::idle_polling::PollingMode;
use crate::agent::messages::AgentLogRequest;
use crate::agent::right::FencerDeadline;
use crate::agent::streams::StreamNames;
use crate::agent::{AgentState, AgentStep, RequiredLockout};
use crate::drill::DrillFault;
use crate::id::{Epoch, Revision};
use crate::lease::holder::RenewalRate;
use crate::role::condition::ConditionKind;
use crate::role::observe::Observation;
use crate::role::{AgentStart, Directive, DirectiveNumber, HolderReport};
use crate::time::{ClockReading, Micros};

/// One effect.
#[derive(Clone, Debug)]
pub enum AgentEffect {
    /// Write and sync the notebook, then answer with [`super::Event::Stored`]. No effect follows this one.
    Store(Box<AgentState>),
    /// Read the facts again, and answer with [`super::Event::Tick`]. No effect follows this one.
    Turn,
    /// Send a tick after this long, unless another event comes first.
    Sleep(Micros),
    /// Stop the server in order, and end the agent.
    Exit,
    /// Write a line to the log.
    Log(AgentNotice),

    /// Use the new session from now on, and present this start with it.
    Hello(Box<AgentStart>),
    /// Send an ask, under this number.
    Ask(u64, AgentLogRequest),
    /// Send an observation. The shell adds the results of its probes of neighbours.
    Observe {
        /// The observation.
        observation: Box<Observation>,
        /// Send a renewal that is nearly due in the same packet.
        with_renewal: bool,
    },
    /// Renewals carry this report from now on (C4).
    Carry(Option<Box<HolderReport>>),
    /// Renewals name this mark from now on (C8).
    Granted(Revision),
    /// Renew at this pace.
    SetRenewalSchedule(RenewalRate),
    /// For a drill: close the stream, and open none for this long.
    CutLink(Micros),

    /// Give the fencer a later deadline. Deadlines and disarmings must arrive in their order.
    Arm(FencerDeadline),
    /// Take the fencer's deadline away: for this pause (E5), or else because clients are shut out (K3) or an
    /// earlier deadline follows (E6).
    Disarm(Option<Revision>),

    /// Carry a step out, and answer with [`super::Event::StepEnded`].
    Begin(Box<StepJob>),
    /// Abort the step that runs.
    Abort,
    /// Read the data directory when no step writes to it, and answer with [`super::Event::Inspected`].
    Inspect,
    /// Tell the server to read its configuration, for this work.
    Reload(Revision),
    /// Terminate the walsender with this pid.
    EndStream(i32),
    /// For a drill: kill the postmaster.
    KillPostmaster,

    /// Another instruction is in force. Pass its addresses and settings on to the tasks.
    Reconfigure,
    /// Query the server's state now.
    PollServer,
    /// Probe the neighbours now.
    ProbePeers,
    /// Make own commits under this sync set, or stop making them (K1).
    Certify(Option<Revision>),
    /// Make own commits that wait for no standby, or stop making them (K7, H7).
    Nudge(bool),
    /// Make a checkpoint for this switchover, or stop making one.
    Checkpoint(Option<Revision>),
    /// Probe at another tempo.
    SetPollMode {
        /// The tempo.
        poll_mode: PollingMode,
        /// Test commits may be seldom (Q5).
        allows_rare_commits: bool,
    },
}

/// Tells apart the steps of one start of the agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepId(pub u64);

/// A step to carry out.
#[derive(Clone, Debug)]
pub struct StepJob {
    /// The answer repeats it.
    pub id: StepId,
    /// The step.
    pub step: AgentStep,
    /// For a start as a primary and for a promotion: the deadline that the fencer must have first.
    pub fencer_deadline: Option<FencerDeadline>,
    /// The rest of its input.
    pub input: StepInput,
}

/// The agent's knowledge that steps depend on, as of the beginning of the step.
#[derive(Clone, Debug, Default)]
pub struct StepInput {
    /// The highest epoch that the WAL may carry.
    pub max_wal_epoch: Epoch,
    /// The roles and databases that the policy refuses, and the sessions that it terminates.
    pub sync_commit_enforcement: RequiredLockout,
    /// The names under which the instances stream.
    pub stream_names: StreamNames,
    /// So many steps in a row have failed.
    pub failure_count: u32,
    /// So many grants in a row, to any instance, have ended without a recorded promotion.
    pub failed_grant_count: u32,
    /// The last server ended by itself.
    pub has_died: bool,
    /// A restart needs a session at the upstream: for its turn, or for the start that follows.
    pub needs_upstream: bool,
    /// The last servers ended before they answered.
    pub are_starts_failing: bool,
    /// When this server finished its checkpoint for a switchover.
    pub checkpointed_at: Option<ClockReading>,
}

/// A decision or a finding that operators read in the agent's log.
#[derive(Clone, Debug)]
pub enum AgentNotice {
    /// A new directive is in force.
    Directed(Directive),
    /// A directive was refused, because a higher one is in force (S4).
    StaleDirective {
        /// The one in force.
        have: DirectiveNumber,
        /// The refused one.
        got: DirectiveNumber,
    },
    /// The order of a cutover was refused, because a later one is in force (R2).
    StaleCutoverOrder,
    /// The notebook cannot be written.
    NotStored {
        /// The cause.
        error: String,
        /// The consequence.
        consequence: &'static str,
    },
    /// A directive that the notebook cannot take ends this primary all the same.
    KillingPrimaryUnrecorded,
    /// No new certificate counts, for this reason (K2).
    Latched(&'static str),
    /// The fencer loses its deadline for this pause (E5).
    Paused(Revision),
    /// The agent stops, and the fencer has a grace period (E6).
    Grace,
    /// This start continues with the terms that the previous one has stored (K10).
    ContinuesFromRecord,
    /// A drill orders this fault.
    Drilled(DrillFault),
    /// A step is about to begin. Test builds can stop here.
    StepChosen(AgentStep),
    /// A pledge is on disk, and is about to be sent. Test builds can stop here.
    PromiseStored(AgentStep),
    /// A step has succeeded.
    StepDone(AgentStep),
    /// A step has failed.
    StepFailed {
        /// The step.
        step: AgentStep,
        /// The cause.
        error: String,
        /// The last failure had the same cause.
        is_repeated: bool,
    },
    /// A step was aborted.
    StepAborted(AgentStep),
    /// No process of the server is left.
    ServerEnded(ServerEnd),
    /// A condition began, with this sentence, or is over.
    Condition(ConditionKind, Option<String>),
    /// `synchronous_standby_names` was changed to this value outside Regent.
    NamesChanged(String),
    /// A file of the server has lowered `synchronous_commit`.
    CommitsLowered,
    /// The hold ends soon, because these witnesses lag.
    WitnessesLate(String),
    /// The agent can hardly see which sessions lower `synchronous_commit`, for this reason.
    SessionsUnseen(String),
    /// The checkpoint for this switchover is over.
    Checkpointed(Revision),
}
