//! Maps each gRPC method to the permission that it requires, so that a caller can be authorized
//! before its request is read.
//!
//! The handler checks the same permission again, this time for the specific resource. A test
//! compares the two for every method.

use regent_core::authz::Permission;

/// Returns the permission that `path` (`/package.Service/Method`) requires. Returns `None` if any
/// peer with a TLS certificate may call the method, or if the service is unknown.
pub fn required_permission(path: &str) -> Option<Permission> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let verb = match service {
        "regent.raft.v1.RaftService" | "regent.raft.v1.PeerService" => Permission::Internal,
        "regent.v1.AgentService" => Permission::InstanceSpeak,
        "regent.v1.AuditService" => Permission::AuditRead,
        "regent.v1.RoutingService" => Permission::ServicesRead,
        "regent.v1.ClusterService" => match method {
            "Status" => Permission::StatusRead,
            "ListMembers" => Permission::MembersRead,
            "Backup" => Permission::Backup,
            _ => Permission::MembersWrite,
        },
        "regent.v1.ElectionService" => match method {
            "OpenSession" | "CloseSession" | "KeepAlive" => Permission::Sessions,
            "Campaign" | "Resign" | "Proclaim" => Permission::ElectionsLead,
            "Leader" | "ListElections" | "Observe" => Permission::ElectionsRead,
            _ => Permission::ElectionsWrite,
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
            | "AcknowledgeFailover" => Permission::OperationsRun,
            "AnswerApproval" | "WithdrawApproval" | "AllowPolicy" => Permission::ApprovalsAnswer,
            _ => Permission::OperationsRead,
        },
        "regent.v1.MoveService" => match method {
            "PlanMove" | "ShowMove" | "ListMoves" => Permission::OperationsRead,
            "ApproveMove" => Permission::ApprovalsAnswer,
            _ => Permission::OperationsRun,
        },
        "regent.v1.WindowService" | "regent.v1.DrillService" => match method {
            "ListWindows" | "Simulate" | "PreviewRoleChange" | "CheckShutdown" | "ShowDrill"
            | "ListDrills" | "ShowRecovery" => Permission::OperationsRead,
            "SetTargets" => Permission::ServicesWrite,
            _ => Permission::OperationsRun,
        },
        "regent.v1.PartitionService" => match method {
            "ListPairs" => Permission::ServicesRead,
            "ApplyPair" | "DeletePair" => Permission::ServicesWrite,
            _ => Permission::OperationsRun,
        },
        "regent.v1.CutoverService" => match method {
            "ShowCutover" => Permission::OperationsRead,
            "ApproveCutover" => Permission::ApprovalsAnswer,
            _ => Permission::OperationsRun,
        },
        "regent.v1.DatabaseBackupService" => match method {
            "ListBackups" | "ShowBackupJob" => Permission::OperationsRead,
            _ => Permission::OperationsRun,
        },
        "regent.v1.VerifyService" => match method {
            "ShowVerification" => Permission::OperationsRead,
            _ => Permission::OperationsRun,
        },
        "regent.v1.NotifyService" => match method {
            "ListReceivers" => Permission::StatusRead,
            "ListAlerts" => Permission::OperationsRead,
            _ => Permission::OperationsRun,
        },
        "regent.v1.AccessService" => match method {
            "Can" => Permission::StatusRead,
            "ListBindings" => Permission::MembersRead,
            _ => Permission::MembersWrite,
        },
        "regent.v1.TopologyService" => match method {
            "GetService" | "ListServices" | "WatchServices" => Permission::ServicesRead,
            _ => Permission::ServicesWrite,
        },
        service if service.starts_with("envoy.service.") => Permission::ServicesRead,
        // `CallService` authorizes each call that it carries. Health checks and reflection are open
        // to all.
        _ => return None,
    };
    Some(verb)
}
