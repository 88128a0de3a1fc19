//! Commands about the role of one service. `state::role` judges them.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ExpiredSession;
use crate::id::{Epoch, InstanceName, Revision};
use crate::reason::Reason;
use crate::role::lineage::HistoryName;
use crate::role::outside::TakeoverStep;
use crate::role::{
    AgentStart, DataLoss, FenceKind, Lsn, Position, Receipt, RoleChangePhase, StopInstant,
};
use crate::state::role::approval_request::{ApprovalProposal, OverridableRule, VoteChoice};
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL, ENGINES_LEVEL, EVIDENCE_LEVEL, MAINTENANCE_LEVEL,
    PREPARED_SWITCHOVER_LEVEL, REGIONS_LEVEL, RELAYS_LEVEL, RENEWAL_REPORTS_LEVEL, ROLES_LEVEL,
    ROUTER_DRAIN_LEVEL, SERVICE_EXTRAS_LEVEL,
};

/// The role of one service (protocol.md B, D, G, H).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RoleCommand {
    /// A start of an instance's agent, or a new session of the same start (B, E2). An agent of an older
    /// release states no feature `level`.
    #[n(0)]
    AcceptStart {
        #[n(0)]
        instance: InstanceName,
        #[n(1)]
        start: Box<AgentStart>,
        #[n(2)]
        level: Option<u32>,
    },
    /// The first grant of a service (G): to an instance that reported, when all have.
    #[n(1)]
    GrantFirst {
        #[n(0)]
        candidate: InstanceName,
    },
    /// Announces a switchover: the primary goes on and prepares for it. Its fence comes when it has.
    #[n(2)]
    PlanSwitchover {
        #[n(0)]
        to: Option<InstanceName>,
        #[n(1)]
        seen: Epoch,
        #[n(2)]
        reason: Reason,
    },
    /// Announces a failover that may need people. Its fence comes with the proofs in reach, or with an
    /// approval.
    #[n(3)]
    PlanFailover {
        #[n(0)]
        to: InstanceName,
        #[n(1)]
        verdict: String,
        #[n(2)]
        seen: Epoch,
        #[n(3)]
        reason: Reason,
    },
    /// Announces a role change for a region. `kind` names the best instance there.
    #[n(4)]
    PlanToRegion {
        #[n(0)]
        kind: FenceKind,
        #[n(1)]
        region: String,
        #[n(2)]
        seen: Epoch,
        #[n(3)]
        reason: Reason,
    },
    /// The leader would fail over, and asks people because of a freeze.
    #[n(5)]
    HoldBack {
        #[n(0)]
        freeze: Revision,
        #[n(1)]
        to: InstanceName,
        #[n(2)]
        verdict: String,
        #[n(3)]
        seen: Epoch,
        #[n(4)]
        reason: Reason,
    },
    /// Takes the primary out of the routes before the fence of an announced switchover (S8).
    #[n(6)]
    CloseRoutes {
        #[n(0)]
        operation: Revision,
    },
    /// Opens a role change (D): from here on the holder is fenced.
    #[n(7)]
    OpenFence {
        #[n(0)]
        kind: FenceKind,
        #[n(1)]
        seen: Epoch,
        #[n(2)]
        reason: Reason,
    },
    /// A switchover's standbys are detached, once the holder has resigned.
    #[n(8)]
    CutStandbys {
        #[n(0)]
        fence: Revision,
    },
    /// A failover takes over the switchover that is open.
    #[n(9)]
    TakeOverFence {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        verdict: String,
        #[n(2)]
        reason: Reason,
    },
    /// What an instance has proved, from its agent. A primary may know when its last process had `stopped`.
    #[n(10)]
    RecordReceipt {
        #[n(0)]
        receipt: Box<Receipt>,
        #[n(1)]
        stopped: Option<StopInstant>,
    },
    /// A recruit fetches from another one of the same fence.
    #[n(11)]
    OrderFetch {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        to: InstanceName,
        #[n(2)]
        from: InstanceName,
    },
    /// The leader waited for the hold limit after this renewal (K6), or for a ttl after the last flush of a
    /// witness (K8).
    #[n(12)]
    LapseHold {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        last: ExpiredSession,
        #[n(2)]
        limit_ms: u64,
    },
    /// The leader is about to run the hook that switches the old primary's host off (D14).
    #[n(13)]
    BeginHook {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        timeout_ms: u64,
    },
    /// That hook has ended, or its time is over.
    #[n(14)]
    EndHook {
        #[n(0)]
        call: Revision,
        #[n(1)]
        is_off: bool,
        #[n(2)]
        detail: String,
    },
    /// The next epoch (D): refused unless OUT, COMPLETE and FREE are in the log.
    #[n(15)]
    GrantRole {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        candidate: InstanceName,
        #[n(2)]
        loss: DataLoss,
        #[n(3)]
        approval: Option<Revision>,
    },
    /// Gives a role change up before its grant.
    #[n(16)]
    CloseFence {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// The sync set changes under one holder; `seen` is the revision of the set before.
    #[n(17)]
    ChangeSet {
        #[n(0)]
        seen: Revision,
        #[n(1)]
        members: BTreeSet<InstanceName>,
        #[n(2)]
        k: u32,
    },
    /// The holder saw a transaction, begun after the names of this set were in force, return under
    /// it: what went before is covered (D).
    #[n(18)]
    ConfirmCovered {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        set: Revision,
    },
    /// The candidate is primary: verified by a canary.
    #[n(19)]
    RecordPromotion {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        timeline: u32,
        #[n(2)]
        switch: Lsn,
    },
    /// An operation enters a phase that no other command begins.
    #[n(20)]
    AdvanceOperation {
        #[n(0)]
        operation: Revision,
        #[n(1)]
        phase: RoleChangePhase,
    },
    /// Asks people.
    #[n(21)]
    OpenApproval {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        candidate: InstanceName,
        #[n(2)]
        loss: DataLoss,
        #[n(3)]
        without_out: bool,
        #[n(4)]
        question: Reason,
    },
    /// People answer.
    #[n(22)]
    AnswerApproval {
        #[n(0)]
        approval: Revision,
        #[n(1)]
        granted: bool,
        #[n(2)]
        reason: Reason,
    },
    /// Asks people about an operation, before its fence or under it.
    #[n(23)]
    #[serde(rename = "AskPeople")]
    RequestApproval {
        #[n(0)]
        operation: Revision,
        #[n(1)]
        question: Box<ApprovalProposal>,
    },
    /// One person's answer to a question.
    #[n(24)]
    CastVote {
        #[n(0)]
        approval: Revision,
        #[n(1)]
        say: VoteChoice,
        #[n(2)]
        reason: Reason,
    },
    /// People keep Regent's hands off a service, or no longer (E5).
    #[n(25)]
    SetPause {
        #[n(0)]
        paused: bool,
        #[n(1)]
        reason: Reason,
    },
    /// Operators say that the host of an instance is lost for good, and that another one takes its
    /// place (B3).
    #[n(26)]
    ReplaceInstance {
        #[n(0)]
        instance: InstanceName,
        #[n(1)]
        reason: Reason,
    },
    /// The leader would fail over, and requests approval because the policy says so (H9). The WAL of the
    /// candidate reaches to `holds`, and the failover will rest on `proofs`.
    #[n(27)]
    #[serde(skip)]
    AskFirst {
        #[n(0)]
        to: InstanceName,
        #[n(1)]
        holds: Option<Position>,
        #[n(2)]
        proofs: Reason,
        #[n(3)]
        verdict: String,
        #[n(4)]
        seen: Epoch,
        #[n(5)]
        reason: Reason,
        /// Why the loss needs approval although the primary still runs (H11). `None`: only the policy asks.
        #[n(6)]
        excess: Option<Reason>,
    },
    /// A step of the takeover from an outside primary (O).
    #[n(28)]
    #[serde(skip)]
    TakeOver {
        #[n(0)]
        step: Box<TakeoverStep>,
    },
    /// The holder names the history that its promotion has begun, before it lets clients in (N6).
    #[n(29)]
    #[serde(skip)]
    RecordHistory {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        history: HistoryName,
    },
    /// The leader names the relay of each region, for one epoch (D20).
    #[n(30)]
    #[serde(skip)]
    ChooseRelays {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        relays: BTreeSet<InstanceName>,
        #[n(2)]
        reason: Reason,
    },
    /// The leader opens a fence although the service has no holder, because its former primary does not
    /// report (G1).
    #[n(31)]
    #[serde(skip)]
    FenceFormer {
        #[n(0)]
        reason: Reason,
    },
    /// Under such a fence, the leader has waited for `waited_ms` since these standbys detached (G2).
    #[n(32)]
    #[serde(skip)]
    OutwaitFormer {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        standbys: BTreeSet<InstanceName>,
        #[n(2)]
        waited_ms: u64,
    },
    /// The archive has this timeline, so no later grant may use its number or a lower one (D9).
    #[n(34)]
    #[serde(skip)]
    SkipTimeline {
        #[n(0)]
        timeline: u32,
    },
    /// Whether all commits of the primary of this epoch wait for its sync set, as its agent reports.
    #[n(35)]
    #[serde(skip)]
    RecordProtection {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        are_protected: bool,
    },
}

impl RoleCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::AcceptStart { level: None, .. } => ROLES_LEVEL,
            Self::AcceptStart { level: Some(_), .. } => SERVICE_EXTRAS_LEVEL,
            Self::RecordReceipt { stopped: None, .. } => ROLES_LEVEL,
            Self::RecordReceipt { stopped: Some(_), .. } => RENEWAL_REPORTS_LEVEL,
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
            Self::PlanSwitchover { .. } => PREPARED_SWITCHOVER_LEVEL,
            Self::RequestApproval { question, .. }
                if question.overrides.contains(&OverridableRule::Policy) =>
            {
                DISASTER_RECOVERY_LEVEL
            }
            Self::AskFirst { excess: Some(_), .. } => EVIDENCE_LEVEL,
            Self::AskFirst { .. } | Self::TakeOver { .. } => DISASTER_RECOVERY_LEVEL,
            Self::PlanFailover { .. }
            | Self::LapseHold { .. }
            | Self::BeginHook { .. }
            | Self::EndHook { .. }
            | Self::RequestApproval { .. }
            | Self::CastVote { .. } => REGIONS_LEVEL,
            Self::RecordHistory { .. } => ENGINES_LEVEL,
            Self::ChooseRelays { .. } => RELAYS_LEVEL,
            Self::FenceFormer { .. }
            | Self::OutwaitFormer { .. }
            | Self::SkipTimeline { .. }
            | Self::RecordProtection { .. } => EVIDENCE_LEVEL,
            Self::PlanToRegion { .. } => SERVICE_EXTRAS_LEVEL,
            Self::HoldBack { .. } => DRILLS_LEVEL,
            Self::CloseRoutes { .. } => ROUTER_DRAIN_LEVEL,
            Self::ReplaceInstance { .. } => MAINTENANCE_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::AcceptStart { .. } => "agent.start",
            Self::GrantFirst { .. } => "role.first",
            Self::PlanSwitchover { .. } | Self::PlanFailover { .. } | Self::PlanToRegion { .. } => {
                "role.plan"
            }
            Self::HoldBack { .. } | Self::AskFirst { .. } => "failover.hold_back",
            Self::CloseRoutes { .. } => "role.drain",
            Self::OpenFence { .. } | Self::FenceFormer { .. } => "role.fence",
            Self::CutStandbys { .. } => "role.cut",
            Self::TakeOverFence { .. } => "role.take_over",
            Self::RecordReceipt { .. } => "role.receipt",
            Self::OrderFetch { .. } => "role.fetch",
            Self::LapseHold { .. } | Self::OutwaitFormer { .. } => "role.hold",
            Self::BeginHook { .. } => "hook.begin",
            Self::EndHook { .. } => "hook.end",
            Self::GrantRole { .. } => "role.grant",
            Self::CloseFence { .. } => "role.close",
            Self::ChangeSet { .. } => "role.set",
            Self::ConfirmCovered { .. } => "role.covered",
            Self::RecordHistory { .. } => "role.history",
            Self::ChooseRelays { .. } => "role.relays",
            Self::SkipTimeline { .. } => "role.timeline",
            Self::RecordProtection { .. } => "role.commits",
            Self::RecordPromotion { .. } => "role.promoted",
            Self::AdvanceOperation { .. } => "operation.advance",
            Self::OpenApproval { .. } | Self::RequestApproval { .. } => "approval.open",
            Self::AnswerApproval { .. } | Self::CastVote { .. } => "approval.answer",
            Self::TakeOver { .. } => "service.takeover",
            Self::SetPause { .. } => "service.pause",
            Self::ReplaceInstance { .. } => "instance.replace",
        }
    }
}
