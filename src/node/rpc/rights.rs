//! Which right each method of the wire needs, so that a caller is judged before its request is read.
//!
//! The handler asks for the same right again, with the resource; a test compares both for every method.

use regent_core::authz::Verb;

/// The right that `path` (`/package.Service/Method`) needs. `None`: any peer with a certificate may call
/// it, or there is no such method.
pub fn verb_of(path: &str) -> Option<Verb> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let verb = match service {
        "regent.raft.v1.RaftService" | "regent.raft.v1.PeerService" => Verb::Internal,
        "regent.v1.AgentService" => Verb::InstanceSpeak,
        "regent.v1.AuditService" => Verb::AuditRead,
        "regent.v1.RoutingService" => Verb::ServicesRead,
        "regent.v1.ClusterService" => match method {
            "Status" => Verb::StatusRead,
            "ListMembers" => Verb::MembersRead,
            "Backup" => Verb::Backup,
            _ => Verb::MembersWrite,
        },
        "regent.v1.ElectionService" => match method {
            "OpenSession" | "CloseSession" | "KeepAlive" => Verb::Sessions,
            "Campaign" | "Resign" | "Proclaim" => Verb::ElectionsLead,
            "Leader" | "ListElections" | "Observe" => Verb::ElectionsRead,
            _ => Verb::ElectionsWrite,
        },
        "regent.v1.OperationService" => match method {
            "Switchover"
            | "Failover"
            | "AbortOperation"
            | "Pause"
            | "Resume"
            | "TakeOverSource"
            | "BeginWork"
            | "EndWork"
            | "AcknowledgeFailover" => Verb::OperationsRun,
            "AnswerApproval" | "WithdrawApproval" | "AllowPolicy" => Verb::ApprovalsAnswer,
            _ => Verb::OperationsRead,
        },
        "regent.v1.MoveService" => match method {
            "PlanMove" | "ShowMove" | "ListMoves" => Verb::OperationsRead,
            "ApproveMove" => Verb::ApprovalsAnswer,
            _ => Verb::OperationsRun,
        },
        "regent.v1.WindowService" | "regent.v1.DrillService" => match method {
            "ListWindows" | "Simulate" | "PreviewRoleChange" | "CheckShutdown" | "ShowDrill"
            | "ListDrills" | "ShowRecovery" => Verb::OperationsRead,
            "SetTargets" => Verb::ServicesWrite,
            _ => Verb::OperationsRun,
        },
        "regent.v1.PartitionService" => match method {
            "ListPairs" => Verb::ServicesRead,
            "ApplyPair" | "DeletePair" => Verb::ServicesWrite,
            _ => Verb::OperationsRun,
        },
        "regent.v1.CutoverService" => match method {
            "ShowCutover" => Verb::OperationsRead,
            "ApproveCutover" => Verb::ApprovalsAnswer,
            _ => Verb::OperationsRun,
        },
        "regent.v1.VerifyService" => match method {
            "ShowVerification" => Verb::OperationsRead,
            _ => Verb::OperationsRun,
        },
        "regent.v1.NotifyService" => match method {
            "ListReceivers" => Verb::StatusRead,
            "ListAlerts" => Verb::OperationsRead,
            _ => Verb::OperationsRun,
        },
        "regent.v1.AccessService" => match method {
            "Can" => Verb::StatusRead,
            "ListBindings" => Verb::MembersRead,
            _ => Verb::MembersWrite,
        },
        "regent.v1.TopologyService" => match method {
            "GetService" | "ListServices" | "WatchServices" => Verb::ServicesRead,
            _ => Verb::ServicesWrite,
        },
        service if service.starts_with("envoy.service.") => Verb::ServicesRead,
        // `CallService` judges each call that it carries. Health and reflection are open to all.
        _ => return None,
    };
    Some(verb)
}
