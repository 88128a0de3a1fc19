//! The legacy positional encoding of commands, as one flat enum. A variant's position is its tag in
//! the Raft log, so variants must not be reordered.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::authz::Permission;
use crate::command::{
    ClusterCommand, DrillCommand, ElectionCommand, Expect, ExpiredSession, IndexedRenewalReports,
    MaintenanceCommand, PrimaryMoveCommand, RefusedAttempt, Renewal, RoleCommand, ServiceCommand,
    ServiceSpecCommand, SessionCommand, StateCommand as Family, UnconfirmedLeaseGrant,
    WindowCommand,
};
use crate::drill::{DrillMeasurements, DrillPlan};
use crate::id::{
    ElectionName, Epoch, Incarnation, InstanceName, Locality, NodeId, Nonce, PartitionName,
    Revision, ServiceName, SessionId,
};
use crate::reason::Reason;
use crate::role::{
    AgentStartReport, DataLoss, FenceKind, Lsn, MaintenanceKind, PrimaryStopInstant, Receipt,
    RoleChangePhase, RollingRestartTurn,
};
use crate::spec::{ServiceSettings, ServiceSpec};
use crate::state::cutover::CutoverTransition;
use crate::state::drills;
use crate::state::moves::{PrimaryMoveControl, PrimaryMoveRequest};
use crate::state::pair::PairChange;
use crate::state::recovery::{Outage, TierRecoveryTargets};
use crate::state::role::approval_request::{ApprovalProposal, VoteChoice};
use crate::state::windows::WindowSpec;
use crate::timing::RaftTimingProfile;

/// A command in the legacy positional format. [`crate::command::StateCommand`] documents the
/// meaning of each command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LegacyCommand {
    Bootstrap {
        incarnation: Incarnation,
        cluster: String,
        timing: RaftTimingProfile,
    },
    BeginIncarnation {
        incarnation: Incarnation,
        reason: Reason,
        hold_ms: Option<u64>,
    },
    SetTiming {
        timing: RaftTimingProfile,
    },
    RaiseFeatureLevel {
        to: u32,
    },
    RecordBoot {
        node: NodeId,
        disk: u64,
        boot: u64,
        nonce: Nonce,
    },
    AllocateNode {
        label: String,
    },
    RecordAct {
        verb: Permission,
        resource: String,
        outcome: String,
        reason: Reason,
    },
    RecordRefusals {
        refusals: Vec<RefusedAttempt>,
    },
    PutService {
        spec: Box<ServiceSpec>,
        expect: Expect,
    },
    DeleteService {
        service: ServiceName,
        expect: Expect,
    },
    ReleaseQuarantine {
        service: ServiceName,
        reason: Reason,
    },
    AssignPartition {
        service: ServiceName,
        partition: PartitionName,
        to: Option<InstanceName>,
        seen: Epoch,
    },
    OpenSession {
        ttl_ms: u64,
        renew_interval_ms: u64,
        fence_budget_ms: u64,
        nonce: Nonce,
        label: String,
    },
    RenewSessions {
        renewals: Vec<Renewal>,
    },
    CloseSession {
        session: SessionId,
        nonce: Nonce,
    },
    ExpireSessions {
        lapsed: Vec<ExpiredSession>,
    },
    ExpireGrants {
        unused: Vec<UnconfirmedLeaseGrant>,
    },
    Campaign {
        election: ElectionName,
        session: SessionId,
        nonce: Nonce,
        priority: i32,
        locality: Locality,
        value: Vec<u8>,
    },
    Resign {
        election: ElectionName,
        session: SessionId,
        nonce: Nonce,
    },
    Proclaim {
        election: ElectionName,
        session: SessionId,
        epoch: Epoch,
        value: Vec<u8>,
    },
    PutElection {
        election: ElectionName,
        preferred: Locality,
        expect: Expect,
    },
    DeleteElection {
        election: ElectionName,
        expect: Expect,
    },
    ResignEpoch {
        election: ElectionName,
        session: SessionId,
        nonce: Nonce,
        epoch: Epoch,
    },
    OpenGrants {
        incarnation: Incarnation,
    },
    AcceptStart {
        service: ServiceName,
        instance: InstanceName,
        start: Box<AgentStartReport>,
    },
    GrantFirst {
        service: ServiceName,
        candidate: InstanceName,
    },
    OpenFence {
        service: ServiceName,
        kind: FenceKind,
        seen: Epoch,
        reason: Reason,
    },
    CutStandbys {
        service: ServiceName,
        fence: Revision,
    },
    TakeOverFence {
        service: ServiceName,
        fence: Revision,
        verdict: String,
        reason: Reason,
    },
    RecordReceipt {
        service: ServiceName,
        receipt: Box<Receipt>,
    },
    OrderFetch {
        service: ServiceName,
        fence: Revision,
        to: InstanceName,
        from: InstanceName,
    },
    GrantRole {
        service: ServiceName,
        fence: Revision,
        candidate: InstanceName,
        loss: DataLoss,
        approval: Option<Revision>,
    },
    CloseFence {
        service: ServiceName,
        fence: Revision,
        reason: Reason,
    },
    ChangeSet {
        service: ServiceName,
        seen: Revision,
        members: BTreeSet<InstanceName>,
        k: u32,
    },
    ConfirmCovered {
        service: ServiceName,
        epoch: Epoch,
        set: Revision,
    },
    RecordPromotion {
        service: ServiceName,
        epoch: Epoch,
        timeline: u32,
        switch: Lsn,
    },
    AdvanceOperation {
        service: ServiceName,
        operation: Revision,
        phase: RoleChangePhase,
    },
    OpenApproval {
        service: ServiceName,
        fence: Revision,
        candidate: InstanceName,
        loss: DataLoss,
        without_out: bool,
        question: Reason,
    },
    AnswerApproval {
        service: ServiceName,
        approval: Revision,
        granted: bool,
        reason: Reason,
    },
    SetPause {
        service: ServiceName,
        paused: bool,
        reason: Reason,
    },
    RenewHolders {
        renewals: Vec<Renewal>,
        reports: IndexedRenewalReports,
    },
    RecordStop {
        service: ServiceName,
        receipt: Box<Receipt>,
        stopped: PrimaryStopInstant,
    },
    PlanSwitchover {
        service: ServiceName,
        to: Option<InstanceName>,
        seen: Epoch,
        reason: Reason,
    },
    CloseRoutes {
        service: ServiceName,
        operation: Revision,
    },
    DeclareService {
        spec: Box<ServiceSpec>,
        settings: Box<ServiceSettings>,
        expect: Expect,
    },
    BeginWork {
        service: ServiceName,
        kind: MaintenanceKind,
        instances: BTreeSet<InstanceName>,
        reason: Reason,
    },
    AdvanceWork {
        service: ServiceName,
        work: Revision,
        done: BTreeSet<InstanceName>,
        turn: RollingRestartTurn,
    },
    EndWork {
        service: ServiceName,
        work: Revision,
        reason: Reason,
    },
    ReplaceInstance {
        service: ServiceName,
        instance: InstanceName,
        reason: Reason,
    },
    PlanFailover {
        service: ServiceName,
        to: InstanceName,
        verdict: String,
        seen: Epoch,
        reason: Reason,
    },
    #[serde(rename = "AskPeople")]
    RequestApproval {
        service: ServiceName,
        operation: Revision,
        question: Box<ApprovalProposal>,
    },
    CastVote {
        service: ServiceName,
        approval: Revision,
        say: VoteChoice,
        reason: Reason,
    },
    AllowPolicy {
        spec: Box<ServiceSpec>,
        reason: Reason,
    },
    LapseHold {
        service: ServiceName,
        fence: Revision,
        last: ExpiredSession,
        limit_ms: u64,
    },
    BeginHook {
        service: ServiceName,
        fence: Revision,
        timeout_ms: u64,
    },
    EndHook {
        service: ServiceName,
        call: Revision,
        is_off: bool,
        detail: String,
    },
    BeginMove {
        wish: Box<PrimaryMoveRequest>,
    },
    StepMove {
        service: ServiceName,
        round: Revision,
        to: InstanceName,
        seen: Epoch,
        forced: bool,
    },
    SteerMove {
        id: Revision,
        steer: PrimaryMoveControl,
        reason: Reason,
    },
    AddWindow {
        spec: Box<WindowSpec>,
    },
    EndWindow {
        id: Revision,
        reason: Reason,
    },
    RunWindow {
        id: Revision,
        to: InstanceName,
        seen: Epoch,
    },
    HoldBack {
        service: ServiceName,
        freeze: Revision,
        to: InstanceName,
        verdict: String,
        seen: Epoch,
        reason: Reason,
    },
    BeginDrill {
        plan: Box<DrillPlan>,
        probe: Nonce,
        waits: bool,
    },
    AdvanceDrill {
        id: Revision,
        seen: Revision,
        turn: drills::DrillTransition,
    },
    MeasureDrill {
        id: Revision,
        probe: Nonce,
        measured: Box<DrillMeasurements>,
    },
    AbortDrill {
        id: Revision,
        stays: bool,
        reason: Reason,
    },
    SetTargets {
        tier: u32,
        targets: TierRecoveryTargets,
    },
    RecordOutage {
        service: ServiceName,
        outage: Box<Outage>,
    },
    ChangePair {
        pair: ServiceName,
        change: Box<PairChange>,
    },
    ChangeCutover {
        service: ServiceName,
        change: Box<CutoverTransition>,
    },
    AcceptAgent {
        service: ServiceName,
        instance: InstanceName,
        start: Box<AgentStartReport>,
        level: u32,
    },
    PlanToRegion {
        service: ServiceName,
        kind: FenceKind,
        region: String,
        seen: Epoch,
        reason: Reason,
    },
}

/// Generates the conversions between flat and nested commands. Each side of a line serves as a
/// pattern in one direction and as an expression in the other.
macro_rules! forms {
    ($($flat:ident { $($field:ident),* } <=> [$($family:tt)*];)*) => {
        impl From<LegacyCommand> for Family {
            fn from(command: LegacyCommand) -> Self {
                match command {
                    LegacyCommand::RenewSessions { renewals } => {
                        Self::Session(SessionCommand::Renew { renewals, reports: Vec::new() })
                    }
                    $(LegacyCommand::$flat { $($field),* } => $($family)*,)*
                }
            }
        }

        fn flat(command: Family) -> LegacyCommand {
            match command {
                Family::Session(SessionCommand::Renew { renewals, reports }) if reports.is_empty() => {
                    LegacyCommand::RenewSessions { renewals }
                }
                $($($family)* => LegacyCommand::$flat { $($field),* },)*
                #[allow(unreachable_patterns, reason = "for commands that are newer than this module")]
                newer => unreachable!("{} has no positional form", newer.audit_action()),
            }
        }
    };
}

forms! {
    Bootstrap { incarnation, cluster, timing }
        <=> [Family::Cluster(ClusterCommand::Bootstrap { incarnation, cluster, timing })];
    BeginIncarnation { incarnation, reason, hold_ms }
        <=> [Family::Cluster(ClusterCommand::BeginIncarnation { incarnation, reason, hold_ms })];
    SetTiming { timing } <=> [Family::Cluster(ClusterCommand::SetTiming { timing })];
    RaiseFeatureLevel { to } <=> [Family::Cluster(ClusterCommand::RaiseFeatureLevel { to })];
    RecordBoot { node, disk, boot, nonce }
        <=> [Family::Cluster(ClusterCommand::RecordBoot { node, disk, boot, nonce })];
    AllocateNode { label } <=> [Family::Cluster(ClusterCommand::AllocateNode { label })];
    RecordAct { verb, resource, outcome, reason }
        <=> [Family::Cluster(ClusterCommand::RecordAct { verb, resource, outcome, reason })];
    RecordRefusals { refusals } <=> [Family::Cluster(ClusterCommand::RecordRefusals { refusals })];
    PutService { spec, expect }
        <=> [Family::Spec(ServiceSpecCommand::Put { spec, expect, settings: None })];
    DeleteService { service, expect }
        <=> [Family::Service(service, ServiceCommand::Delete { expect })];
    ReleaseQuarantine { service, reason }
        <=> [Family::Service(service, ServiceCommand::ReleaseQuarantine { reason })];
    AssignPartition { service, partition, to, seen }
        <=> [Family::Service(service, ServiceCommand::AssignPartition { partition, to, seen })];
    OpenSession { ttl_ms, renew_interval_ms, fence_budget_ms, nonce, label }
        <=> [Family::Session(SessionCommand::Open {
            ttl_ms, renew_interval_ms, fence_budget_ms, nonce, label
        })];
    CloseSession { session, nonce } <=> [Family::Session(SessionCommand::Close { session, nonce })];
    ExpireSessions { lapsed } <=> [Family::Session(SessionCommand::Expire { lapsed })];
    ExpireGrants { unused } <=> [Family::Session(SessionCommand::ExpireGrants { unused })];
    Campaign { election, session, nonce, priority, locality, value }
        <=> [Family::Election(election, ElectionCommand::Campaign {
            session, nonce, priority, locality, value
        })];
    Resign { election, session, nonce }
        <=> [Family::Election(election, ElectionCommand::Resign { session, nonce })];
    Proclaim { election, session, epoch, value }
        <=> [Family::Election(election, ElectionCommand::Proclaim { session, epoch, value })];
    PutElection { election, preferred, expect }
        <=> [Family::Election(election, ElectionCommand::Put { preferred, expect })];
    DeleteElection { election, expect }
        <=> [Family::Election(election, ElectionCommand::Delete { expect })];
    ResignEpoch { election, session, nonce, epoch }
        <=> [Family::Election(election, ElectionCommand::ResignEpoch { session, nonce, epoch })];
    OpenGrants { incarnation } <=> [Family::Cluster(ClusterCommand::OpenGrants { incarnation })];
    AcceptStart { service, instance, start }
        <=> [Family::Role(service, RoleCommand::AcceptStart { instance, start, level: None })];
    GrantFirst { service, candidate }
        <=> [Family::Role(service, RoleCommand::GrantFirst { candidate })];
    OpenFence { service, kind, seen, reason }
        <=> [Family::Role(service, RoleCommand::OpenFence { kind, seen, reason })];
    CutStandbys { service, fence } <=> [Family::Role(service, RoleCommand::CutStandbys { fence })];
    TakeOverFence { service, fence, verdict, reason }
        <=> [Family::Role(service, RoleCommand::TakeOverFence { fence, verdict, reason })];
    RecordReceipt { service, receipt }
        <=> [Family::Role(service, RoleCommand::RecordReceipt { receipt, stopped: None })];
    OrderFetch { service, fence, to, from }
        <=> [Family::Role(service, RoleCommand::OrderFetch { fence, to, from })];
    GrantRole { service, fence, candidate, loss, approval }
        <=> [Family::Role(service, RoleCommand::GrantRole { fence, candidate, loss, approval, slots: None })];
    CloseFence { service, fence, reason }
        <=> [Family::Role(service, RoleCommand::CloseFence { fence, reason })];
    ChangeSet { service, seen, members, k }
        <=> [Family::Role(service, RoleCommand::ChangeSet { seen, members, k })];
    ConfirmCovered { service, epoch, set }
        <=> [Family::Role(service, RoleCommand::ConfirmCovered { epoch, set })];
    RecordPromotion { service, epoch, timeline, switch }
        <=> [Family::Role(service, RoleCommand::RecordPromotion { epoch, timeline, switch })];
    AdvanceOperation { service, operation, phase }
        <=> [Family::Role(service, RoleCommand::AdvanceOperation { operation, phase })];
    OpenApproval { service, fence, candidate, loss, without_out, question }
        <=> [Family::Role(service, RoleCommand::OpenApproval {
            fence, candidate, loss, without_out, question
        })];
    AnswerApproval { service, approval, granted, reason }
        <=> [Family::Role(service, RoleCommand::AnswerApproval { approval, granted, reason })];
    SetPause { service, paused, reason }
        <=> [Family::Role(service, RoleCommand::SetPause { paused, reason })];
    RenewHolders { renewals, reports }
        <=> [Family::Session(SessionCommand::Renew { renewals, reports })];
    RecordStop { service, receipt, stopped }
        <=> [Family::Role(service, RoleCommand::RecordReceipt { receipt, stopped: Some(stopped) })];
    PlanSwitchover { service, to, seen, reason }
        <=> [Family::Role(service, RoleCommand::PlanSwitchover { to, seen, reason })];
    CloseRoutes { service, operation }
        <=> [Family::Role(service, RoleCommand::CloseRoutes { operation })];
    DeclareService { spec, settings, expect }
        <=> [Family::Spec(ServiceSpecCommand::Put { spec, expect, settings: Some(settings) })];
    BeginWork { service, kind, instances, reason }
        <=> [Family::Work(service, MaintenanceCommand::Begin { kind, instances, reason })];
    AdvanceWork { service, work, done, turn }
        <=> [Family::Work(service, MaintenanceCommand::Advance { work, done, turn })];
    EndWork { service, work, reason }
        <=> [Family::Work(service, MaintenanceCommand::End { work, reason })];
    ReplaceInstance { service, instance, reason }
        <=> [Family::Role(service, RoleCommand::ReplaceInstance { instance, reason })];
    PlanFailover { service, to, verdict, seen, reason }
        <=> [Family::Role(service, RoleCommand::PlanFailover { to, verdict, seen, reason })];
    RequestApproval { service, operation, question }
        <=> [Family::Role(service, RoleCommand::RequestApproval { operation, question })];
    CastVote { service, approval, say, reason }
        <=> [Family::Role(service, RoleCommand::CastVote { approval, say, reason })];
    AllowPolicy { spec, reason } <=> [Family::Spec(ServiceSpecCommand::AllowPolicy { spec, reason })];
    LapseHold { service, fence, last, limit_ms }
        <=> [Family::Role(service, RoleCommand::LapseHold { fence, last, limit_ms })];
    BeginHook { service, fence, timeout_ms }
        <=> [Family::Role(service, RoleCommand::BeginHook { fence, timeout_ms })];
    EndHook { service, call, is_off, detail }
        <=> [Family::Role(service, RoleCommand::EndHook { call, is_off, detail })];
    BeginMove { wish } <=> [Family::Move(PrimaryMoveCommand::Begin { wish })];
    StepMove { service, round, to, seen, forced }
        <=> [Family::Move(PrimaryMoveCommand::Step { service, round, to, seen, forced })];
    SteerMove { id, steer, reason } <=> [Family::Move(PrimaryMoveCommand::Steer { id, steer, reason })];
    AddWindow { spec } <=> [Family::Window(WindowCommand::Add { spec })];
    EndWindow { id, reason } <=> [Family::Window(WindowCommand::End { id, reason })];
    RunWindow { id, to, seen } <=> [Family::Window(WindowCommand::Run { id, to, seen })];
    HoldBack { service, freeze, to, verdict, seen, reason }
        <=> [Family::Role(service, RoleCommand::HoldBack { freeze, to, verdict, seen, reason })];
    BeginDrill { plan, probe, waits }
        <=> [Family::Drill(DrillCommand::Begin { plan, probe, waits })];
    AdvanceDrill { id, seen, turn } <=> [Family::Drill(DrillCommand::Advance { id, seen, turn })];
    MeasureDrill { id, probe, measured }
        <=> [Family::Drill(DrillCommand::Measure { id, probe, measured })];
    AbortDrill { id, stays, reason } <=> [Family::Drill(DrillCommand::Abort { id, stays, reason })];
    SetTargets { tier, targets }
        <=> [Family::Cluster(ClusterCommand::SetTargets { tier, targets })];
    RecordOutage { service, outage }
        <=> [Family::Service(service, ServiceCommand::RecordOutage { outage })];
    ChangePair { pair, change } <=> [Family::Pair(pair, change)];
    ChangeCutover { service, change } <=> [Family::Cutover(service, change)];
    AcceptAgent { service, instance, start, level }
        <=> [Family::Role(service, RoleCommand::AcceptStart { instance, start, level: Some(level) })];
    PlanToRegion { service, kind, region, seen, reason }
        <=> [Family::Role(service, RoleCommand::PlanToRegion { kind, region, seen, reason })];
}

pub(crate) fn encode(command: &Family) -> Vec<u8> {
    postcard::to_vec(&flat(command.clone())).expect("a command has no type postcard refuses")
}

/// Decodes a command in the positional format. Trailing bytes are an error.
pub(crate) fn decode(body: &[u8]) -> Result<Family, crate::PostcardError> {
    Ok(postcard::from_bytes_exact::<LegacyCommand>(body)?.into())
}
