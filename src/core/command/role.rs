//! Commands about the role of one service. `state::role` judges them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Lapsed;
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::{AgentStart, FenceKind, Loss, Lsn, Phase, Receipt, StopInstant};
use crate::state::role::question::{Question, Say};
use crate::state::version::{
    ANNEX_LEVEL, DRAIN_LEVEL, DRILLS_LEVEL, PREPARE_LEVEL, REGIONS_LEVEL, REPORTS_LEVEL,
    ROLES_LEVEL, UPKEEP_LEVEL,
};

/// The role of one service (protocol.md B, D, G, H).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoleCommand {
    /// A start of an instance's agent, or a new session of the same start (B, E2). An agent of an older
    /// release states no feature `level`.
    AcceptStart { instance: InstanceName, start: Box<AgentStart>, level: Option<u32> },
    /// The first grant of a service (G): to an instance that reported, when all have.
    GrantFirst { candidate: InstanceName },
    /// Announces a switchover: the primary goes on and prepares for it. Its fence comes when it has.
    PlanSwitchover { to: Option<InstanceName>, seen: Epoch, reason: String },
    /// Announces a failover that may need people. Its fence comes with the proofs in reach, or with an
    /// approval.
    PlanFailover { to: InstanceName, verdict: String, seen: Epoch, reason: String },
    /// Announces a role change for a region. `kind` names the best instance there.
    PlanToRegion { kind: FenceKind, region: String, seen: Epoch, reason: String },
    /// The leader would fail over, and asks people because of a freeze.
    HoldBack { freeze: Revision, to: InstanceName, verdict: String, seen: Epoch, reason: String },
    /// Takes the primary out of the routes before the fence of an announced switchover (S8).
    CloseRoutes { operation: Revision },
    /// Opens a role change (D): from here on the holder is fenced.
    OpenFence { kind: FenceKind, seen: Epoch, reason: String },
    /// A switchover's standbys are detached, once the holder has resigned.
    CutStandbys { fence: Revision },
    /// A failover takes over the switchover that is open.
    TakeOverFence { fence: Revision, verdict: String, reason: String },
    /// What an instance has proved, from its agent. A primary may know when its last process had `stopped`.
    RecordReceipt { receipt: Box<Receipt>, stopped: Option<StopInstant> },
    /// A recruit fetches from another one of the same fence.
    OrderFetch { fence: Revision, to: InstanceName, from: InstanceName },
    /// The leader waited for the hold limit after this renewal (K6).
    LapseHold { fence: Revision, last: Lapsed, limit_ms: u64 },
    /// The leader is about to run the hook that switches the old primary's host off (D14).
    BeginHook { fence: Revision, timeout_ms: u64 },
    /// That hook has ended, or its time is over.
    EndHook { call: Revision, is_off: bool, detail: String },
    /// The next epoch (D): refused unless OUT, COMPLETE and FREE are in the log.
    GrantRole { fence: Revision, candidate: InstanceName, loss: Loss, approval: Option<Revision> },
    /// Gives a role change up before its grant.
    CloseFence { fence: Revision, reason: String },
    /// The sync set changes under one holder; `seen` is the revision of the set before.
    ChangeSet { seen: Revision, members: BTreeSet<InstanceName>, k: u32 },
    /// The holder saw a transaction, begun after the names of this set were in force, return under
    /// it: what went before is covered (D).
    ConfirmCovered { epoch: Epoch, set: Revision },
    /// The candidate is primary: verified by a canary.
    RecordPromotion { epoch: Epoch, timeline: u32, switch: Lsn },
    /// An operation enters a phase that no other command begins.
    AdvanceOperation { operation: Revision, phase: Phase },
    /// Asks people.
    OpenApproval {
        fence: Revision,
        candidate: InstanceName,
        loss: Loss,
        without_out: bool,
        question: String,
    },
    /// People answer.
    AnswerApproval { approval: Revision, granted: bool, reason: String },
    /// Asks people about an operation, before its fence or under it.
    AskPeople { operation: Revision, question: Box<Question> },
    /// One person's answer to a question.
    CastVote { approval: Revision, say: Say, reason: String },
    /// People keep Regent's hands off a service, or no longer (E5).
    SetPause { paused: bool, reason: String },
    /// Operators say that the host of an instance is lost for good, and that another one takes its
    /// place (B3).
    ReplaceInstance { instance: InstanceName, reason: String },
}

impl RoleCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::AcceptStart { level: None, .. } => ROLES_LEVEL,
            Self::AcceptStart { level: Some(_), .. } => ANNEX_LEVEL,
            Self::RecordReceipt { stopped: None, .. } => ROLES_LEVEL,
            Self::RecordReceipt { stopped: Some(_), .. } => REPORTS_LEVEL,
            Self::GrantFirst { .. }
            | Self::OpenFence { .. }
            | Self::CutStandbys { .. }
            | Self::TakeOverFence { .. }
            | Self::OrderFetch { .. }
            | Self::GrantRole { .. }
            | Self::CloseFence { .. }
            | Self::ChangeSet { .. }
            | Self::ConfirmCovered { .. }
            | Self::RecordPromotion { .. }
            | Self::AdvanceOperation { .. }
            | Self::OpenApproval { .. }
            | Self::AnswerApproval { .. }
            | Self::SetPause { .. } => ROLES_LEVEL,
            Self::PlanSwitchover { .. } => PREPARE_LEVEL,
            Self::PlanFailover { .. }
            | Self::LapseHold { .. }
            | Self::BeginHook { .. }
            | Self::EndHook { .. }
            | Self::AskPeople { .. }
            | Self::CastVote { .. } => REGIONS_LEVEL,
            Self::PlanToRegion { .. } => ANNEX_LEVEL,
            Self::HoldBack { .. } => DRILLS_LEVEL,
            Self::CloseRoutes { .. } => DRAIN_LEVEL,
            Self::ReplaceInstance { .. } => UPKEEP_LEVEL,
        }
    }

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::AcceptStart { .. } => "agent.start",
            Self::GrantFirst { .. } => "role.first",
            Self::PlanSwitchover { .. } | Self::PlanFailover { .. } | Self::PlanToRegion { .. } => {
                "role.plan"
            }
            Self::HoldBack { .. } => "failover.hold_back",
            Self::CloseRoutes { .. } => "role.drain",
            Self::OpenFence { .. } => "role.fence",
            Self::CutStandbys { .. } => "role.cut",
            Self::TakeOverFence { .. } => "role.take_over",
            Self::RecordReceipt { .. } => "role.receipt",
            Self::OrderFetch { .. } => "role.fetch",
            Self::LapseHold { .. } => "role.hold",
            Self::BeginHook { .. } => "hook.begin",
            Self::EndHook { .. } => "hook.end",
            Self::GrantRole { .. } => "role.grant",
            Self::CloseFence { .. } => "role.close",
            Self::ChangeSet { .. } => "role.set",
            Self::ConfirmCovered { .. } => "role.covered",
            Self::RecordPromotion { .. } => "role.promoted",
            Self::AdvanceOperation { .. } => "operation.advance",
            Self::OpenApproval { .. } | Self::AskPeople { .. } => "approval.open",
            Self::AnswerApproval { .. } | Self::CastVote { .. } => "approval.answer",
            Self::SetPause { .. } => "service.pause",
            Self::ReplaceInstance { .. } => "instance.replace",
        }
    }
}
