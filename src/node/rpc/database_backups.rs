//! Implements `regent.v1.DatabaseBackupService`, which has an agent take or list base backups.
//!
//! The coordinators only check the permission, write the audit record and pass the query on. A
//! backup changes no replicated state, so it never delays or prevents a role change.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::backup::BackupType;
use regent_core::id::{InstanceName, ServiceName};
use regent_core::spec::EngineKind;
use regent_rpc::convert::common::{
    parse_instance_name, parse_service_name, parse_text, require_positive,
};
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::backup_query::Action;
use regent_rpc::pb::v1::database_backup_service_server::DatabaseBackupService;
use tonic::{Request, Response, Status};

use crate::context::NodeContext;

type JobResult = Result<Response<v1::BackupJob>, Status>;

/// The gRPC handler for `DatabaseBackupService`.
pub struct DatabaseBackupHandler(pub Arc<NodeContext>);

fn query(action: Action, job: u64) -> Result<v1::BackupQuery, InvalidField> {
    let job = require_positive("job", job)?;
    Ok(v1::BackupQuery { job, action: action.into(), ..Default::default() })
}

impl DatabaseBackupHandler {
    /// Returns the service's primary, if it has one, and its other instances.
    fn instances(
        &self,
        service: &ServiceName,
    ) -> Result<(Option<InstanceName>, Vec<InstanceName>), Status> {
        let state = self.0.state.read();
        let spec = state.services().get(service).map(|row| &row.spec);
        let spec = spec.ok_or_else(|| status::not_found("service", service.as_str()))?;
        if spec.engine != EngineKind::Postgres {
            let why = format!("{service} is not a PostgreSQL service");
            return Err(status::refused("invalid", why, "use that engine's own backup tools"));
        }
        let primary = state.roles().get(service).and_then(|role| role.holder.clone());
        let names = spec.instances.iter().map(|it| it.name.clone());
        let others = names.filter(|name| Some(name) != primary.as_ref()).collect();
        Ok((primary, others))
    }

    /// Returns the answer of the first of these agents that is reachable.
    async fn ask(
        &self,
        service: &ServiceName,
        instances: &[InstanceName],
        query: &v1::BackupQuery,
    ) -> JobResult {
        for instance in instances {
            let agent = (service.clone(), instance.clone());
            if let Some(job) = self.0.query_backup_job(&agent, query).await {
                return Ok(Response::new(v1::BackupJob { instance: instance.to_string(), ..job }));
            }
        }
        let names: Vec<_> = instances.iter().map(InstanceName::as_str).collect();
        Err(status::refused(
            status::rule::AGENT_UNREACHABLE,
            format!("no agent has answered on {}", names.join(", ")),
            "check with `regent status` that the agent is running and has release 0.4.0 or later, \
             or run `regent agent backup` on its host",
        ))
    }
}

#[regent_boxed::boxed]
impl DatabaseBackupService for DatabaseBackupHandler {
    async fn take_backup(&self, request: Request<v1::TakeBackupRequest>) -> JobResult {
        let verb = Permission::OperationsRun;
        let caller = self.0.admit_request(&request, verb, &request.get_ref().service)?;
        let request = request.into_inner();
        let service = parse_service_name("service", &request.service)?;
        let kind = BackupType::parse(&request.r#type);
        if kind.is_none() && !request.r#type.is_empty() {
            let fix = "use full, differential or incremental";
            return Err(InvalidField::new("type", "it is not a type of backup", fix).into());
        }
        let query = v1::BackupQuery { r#type: request.r#type, ..query(Action::Take, request.job)? };
        let reason = parse_text("reason", &request.reason)?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let (Some(primary), _) = self.instances(&service)? else {
            let why = format!("{service} has no primary of its own to back up");
            return Err(status::refused("invalid", why, "see `regent status`"));
        };
        // The backup program may delete old backups, so the request is recorded before it starts.
        let kind = kind.map_or(String::new(), |it| format!(" ({})", it.as_str()));
        let outcome = format!("asked {primary} for a base backup{kind}");
        self.0.audit_action(&caller.principal, verb, service.as_str(), &reason, outcome).await;
        self.ask(&service, &[primary], &query).await
    }

    async fn list_backups(&self, request: Request<v1::ListBackupsRequest>) -> JobResult {
        let v1::ListBackupsRequest { service, job } = request.get_ref();
        let caller = self.0.admit_request(&request, Permission::OperationsRead, service)?;
        let (service, query) =
            (parse_service_name("service", service)?, query(Action::List, *job)?);
        self.0.reads.wait_linearizable(caller.until).await?;
        let (primary, others) = self.instances(&service)?;
        self.ask(&service, &Vec::from_iter(primary.into_iter().chain(others)), &query).await
    }

    async fn show_backup_job(&self, request: Request<v1::ShowBackupJobRequest>) -> JobResult {
        let v1::ShowBackupJobRequest { service, instance, job, offset } = request.get_ref();
        let _caller = self.0.admit_request(&request, Permission::OperationsRead, service)?;
        let service = parse_service_name("service", service)?;
        let query = v1::BackupQuery { offset: *offset, ..query(Action::Show, *job)? };
        self.ask(&service, &[parse_instance_name("instance", instance)?], &query).await
    }
}
