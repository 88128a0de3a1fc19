//! Commands that decide which instance of a service is primary: agent starts, the steps of
//! failovers and switchovers, and approvals. `state::role` validates and applies them.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ExpiredSession;
use crate::id::{Epoch, InstanceName, Revision};
use crate::reason::Reason;
use crate::role::lineage::ReplicationHistoryHash;
use crate::role::logical_slots::SlotCheck;
use crate::role::outside::ExternalTakeoverCommand;
use crate::role::{
    AgentStartReport, DataLoss, FenceKind, Lsn, Position, PrimaryStopInstant, Receipt,
    RoleChangePhase,
};
use crate::state::role::approval_request::{ApprovalProposal, OverridableRule, VoteChoice};
use crate::state::version::{
    DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL, ENGINES_LEVEL, MAINTENANCE_LEVEL,
    PREPARED_SWITCHOVER_LEVEL, PRIMARY_ROLES_LEVEL, REGIONS_LEVEL, RELAYS_LEVEL,
    RENEWAL_REPORTS_LEVEL, ROUTER_DRAIN_LEVEL, SERVICE_EXTRAS_LEVEL, STRICT_EVIDENCE_LEVEL,
};

/// A command that changes the role state of one service (sections B, D, G and H of protocol.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RoleCommand {
    /// Validates a start of an instance's agent, or opens a new session for an agent that is
    /// already running. Agents of older releases send no feature `level`.
    #[n(0)]
    AcceptStart {
        #[n(0)]
        instance: InstanceName,
        #[n(1)]
        start: Box<AgentStartReport>,
        #[n(2)]
        level: Option<u32>,
    },
    /// Chooses the first primary of a service, once all instances have reported.
    #[n(1)]
    GrantFirst {
        #[n(0)]
        candidate: InstanceName,
    },
    /// Announces a switchover. The primary keeps serving while it prepares, and is fenced only
    /// afterwards.
    #[n(2)]
    PlanSwitchover {
        #[n(0)]
        to: Option<InstanceName>,
        #[n(1)]
        seen: Epoch,
        #[n(2)]
        reason: Reason,
    },
    /// Announces a failover that may need approval. The old primary is fenced only once the
    /// required proofs are obtainable or the failover is approved.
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
    /// Announces a role change to a region. `kind` contains the best instance in that region.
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
    /// The Raft leader requests approval for a failover that a freeze window blocks.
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
    /// Removes the primary from the routes before an announced switchover fences it (route
    /// freshness rule, S8).
    #[n(6)]
    CloseRoutes {
        #[n(0)]
        operation: Revision,
    },
    /// Begins a role change by starting to fence the current primary.
    #[n(7)]
    OpenFence {
        #[n(0)]
        kind: FenceKind,
        #[n(1)]
        seen: Epoch,
        #[n(2)]
        reason: Reason,
    },
    /// Detaches the standbys in a switchover, once the old primary has stepped down.
    #[n(8)]
    CutStandbys {
        #[n(0)]
        fence: Revision,
    },
    /// Turns the running switchover into a failover.
    #[n(9)]
    TakeOverFence {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        verdict: String,
        #[n(2)]
        reason: Reason,
    },
    /// Records an instance's fence acknowledgement. For a primary, `stopped` is the time at which
    /// its last process ended, if known.
    #[n(10)]
    RecordReceipt {
        #[n(0)]
        receipt: Box<Receipt>,
        #[n(1)]
        stopped: Option<PrimaryStopInstant>,
    },
    /// Instructs a detached standby to fetch missing WAL from another standby that detached for the
    /// same fence.
    #[n(11)]
    OrderFetch {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        to: InstanceName,
        #[n(2)]
        from: InstanceName,
    },
    /// Records that the primary's failsafe mode must have ended. The Raft leader has waited for the
    /// failsafe time limit after the renewal `last` (failsafe expiry rule, K6), or for a TTL after
    /// a witness's last flush (witness fencing rule, K8).
    #[n(12)]
    LapseHold {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        last: ExpiredSession,
        #[n(2)]
        limit_ms: u64,
    },
    /// The Raft leader is about to run the hook that powers off the old primary's host (verified
    /// fence hook rule, D14).
    #[n(13)]
    BeginHook {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        timeout_ms: u64,
    },
    /// The hook that powers off the old primary's host has finished or timed out.
    #[n(14)]
    EndHook {
        #[n(0)]
        call: Revision,
        #[n(1)]
        is_off: bool,
        #[n(2)]
        detail: String,
    },
    /// Makes the candidate primary under a new epoch. Refused unless the Raft log proves that the
    /// old primary is fenced (fencing proof, D2), that the candidate has the required commits
    /// (candidate completeness, D3) and that it is eligible (candidate eligibility, D4).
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
        /// The readiness of the old primary's logical slots on the candidate. It is only recorded,
        /// and never a reason to refuse the grant.
        #[n(4)]
        #[serde(skip)]
        slots: Option<SlotCheck>,
    },
    /// Aborts a role change before a new primary is granted.
    #[n(16)]
    CloseFence {
        #[n(0)]
        fence: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// Changes the set of synchronous standbys under the current primary. `seen` is the revision of
    /// the previous set.
    #[n(17)]
    ChangeSet {
        #[n(0)]
        seen: Revision,
        #[n(1)]
        members: BTreeSet<InstanceName>,
        #[n(2)]
        k: u32,
    },
    /// The primary confirms that a transaction that began under this set of synchronous standbys
    /// has committed, so all earlier commits are replicated to that set (sync set coverage rule,
    /// D6).
    #[n(18)]
    ConfirmCovered {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        set: Revision,
    },
    /// Records that the candidate has been promoted, as verified by a test commit.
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
    /// Opens an approval request for promoting `candidate`.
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
    /// Approves or denies an approval request.
    #[n(22)]
    AnswerApproval {
        #[n(0)]
        approval: Revision,
        #[n(1)]
        granted: bool,
        #[n(2)]
        reason: Reason,
    },
    /// Opens an approval request for an operation, either before or while the old primary is
    /// fenced.
    #[n(23)]
    #[serde(rename = "AskPeople")]
    RequestApproval {
        #[n(0)]
        operation: Revision,
        #[n(1)]
        question: Box<ApprovalProposal>,
    },
    /// Records one approver's vote on an approval request.
    #[n(24)]
    CastVote {
        #[n(0)]
        approval: Revision,
        #[n(1)]
        say: VoteChoice,
        #[n(2)]
        reason: Reason,
    },
    /// An operator pauses or resumes Regent's automatic management of a service (maintenance pause
    /// rule, E5).
    #[n(25)]
    SetPause {
        #[n(0)]
        paused: bool,
        #[n(1)]
        reason: Reason,
    },
    /// An operator declares that an instance's host is permanently lost and that a new host
    /// replaces it (host replacement rule, B3a).
    #[n(26)]
    ReplaceInstance {
        #[n(0)]
        instance: InstanceName,
        #[n(1)]
        reason: Reason,
    },
    /// The Raft leader requests approval for an automatic failover, because the policy requires it
    /// (automatic failover approval rule, H9). `holds` is the end of the candidate's WAL, and
    /// `proofs` describes the proofs on which the failover will rely.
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
        /// Why the data loss needs approval while the primary is still running (stalled primary
        /// rule, H11). `None` if only the policy requires the approval.
        #[n(6)]
        excess: Option<Reason>,
    },
    /// A step of the takeover from an external primary.
    #[n(28)]
    #[serde(skip)]
    TakeOver {
        #[n(0)]
        step: Box<ExternalTakeoverCommand>,
    },
    /// The new primary records the replication history that its promotion began, before it admits
    /// clients (new replication history rule, N6).
    #[n(29)]
    #[serde(skip)]
    RecordHistory {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        history: ReplicationHistoryHash,
    },
    /// The Raft leader chooses, for one epoch, the standby from which the other standbys in each
    /// region stream (cascading replication rule, D20).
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
    /// The Raft leader opens a fence although the Raft log records no primary, because the
    /// service's former primary does not report (missing former primary rule, G1).
    #[n(31)]
    #[serde(skip)]
    FenceFormer {
        #[n(0)]
        reason: Reason,
    },
    /// While fencing a missing former primary, the Raft leader records that it has waited
    /// `waited_ms` since these standbys detached (post-restore fencing wait, G2).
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
    /// Records that the WAL archive contains this timeline, so no later promotion may use its
    /// number or a lower one (unique timeline rule, D9).
    #[n(34)]
    #[serde(skip)]
    SkipTimeline {
        #[n(0)]
        timeline: u32,
    },
    /// Records whether all commits of this epoch's primary wait for its synchronous standbys, as
    /// its agent reports.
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
            Self::AcceptStart { level: None, .. } => PRIMARY_ROLES_LEVEL,
            Self::AcceptStart { level: Some(_), .. } => SERVICE_EXTRAS_LEVEL,
            Self::RecordReceipt { stopped: None, .. } => PRIMARY_ROLES_LEVEL,
            Self::RecordReceipt { stopped: Some(_), .. } => RENEWAL_REPORTS_LEVEL,
            Self::GrantRole { slots: Some(_), .. } => STRICT_EVIDENCE_LEVEL,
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
            | Self::SetPause { .. } => PRIMARY_ROLES_LEVEL,
            Self::PlanSwitchover { .. } => PREPARED_SWITCHOVER_LEVEL,
            Self::RequestApproval { question, .. }
                if question.overrides.contains(&OverridableRule::Policy) =>
            {
                DISASTER_RECOVERY_LEVEL
            }
            Self::AskFirst { excess: Some(_), .. } => STRICT_EVIDENCE_LEVEL,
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
            | Self::RecordProtection { .. } => STRICT_EVIDENCE_LEVEL,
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
