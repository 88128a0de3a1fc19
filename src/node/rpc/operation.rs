//! `regent.v1.OperationService`: starts, lists and explains switchovers, failovers and maintenance,
//! and reports the roles and health of services.

use std::ops::Bound;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::agent::release::no_grant_after;
use regent_core::authz::Permission;
use regent_core::command::{MaintenanceCommand, RoleCommand, ServiceCommand, StateCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reply::Reply;
use regent_core::role::outside::ExternalTakeoverCommand;
use regent_core::state::ReplicatedState;
use regent_core::state::approvals::ApprovalRequest;
use regent_core::state::bindings::AccessScope;
use regent_core::state::role::aftermath::ResolvedFailoverProblems;
use regent_core::state::role::row::ServiceRole;
use regent_rpc::convert::common::{freshness_from_proto, parse_instance_name, parse_service_name};
use regent_rpc::convert::maintenance::work_kind_from_proto;
use regent_rpc::convert::operation::{
    instance_view_to_proto, last_renewal_to_proto, operation_to_proto, role_to_proto,
};
use regent_rpc::convert::records::approval_request_to_proto;
use regent_rpc::convert::status;
use regent_rpc::convert::summary::summary_to_proto;
use regent_rpc::convert::topology::lifecycle_name;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::operation_service_server::OperationService;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::arguments::{parse_reason, parse_service_filter};
use super::page::first_page;
use super::records;
use crate::agents::service_rows::InstructionSourceRows;
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

pub struct OperationHandler(pub Arc<NodeContext>);

impl OperationHandler {
    /// Returns the role state of a service, after a linearizable read.
    pub(super) async fn read_role(
        &self,
        service: &ServiceName,
        until: Instant,
    ) -> Result<Arc<ServiceRole>, Status> {
        self.0.reads.wait_linearizable(until).await?;
        let state = self.0.state.read();
        if let Some(role) = state.roles().get(service) {
            return Ok(role.clone());
        }
        if state.services().contains_key(service) {
            let why = format!("no agent of service {:?} has ever started", service.as_str());
            return Err(status::refused("not_adopted", why, "start its agents"));
        }
        Err(status::not_found("service", service.as_str()))
    }

    /// Confirms with a linearizable read that this coordinator leads, and returns the Raft term.
    /// Handlers that need the agents' reports call this, because only the leader has them.
    pub(super) async fn leading_term(&self, until: Instant) -> Result<u64, Status> {
        if self.0.leadership.is_leader() {
            self.0.reads.wait_linearizable(until).await?;
        }
        match self.0.leadership.is_leader() {
            true => Ok(self.0.leadership.status().term),
            false => Err(status::not_leader(self.0.leadership.current_leader(), RETRY_AFTER)),
        }
    }

    fn role_view(
        &self,
        state: &ReplicatedState,
        service: &ServiceName,
        role: &ServiceRole,
    ) -> v1::Role {
        let newest = role.operation.and_then(|id| state.operations().get(&(service.clone(), id)));
        let live = |session| self.0.clocks.is_agent_present(role, session);
        role_to_proto(service, role, newest.map(AsRef::as_ref), live)
    }

    /// Returns one page of the operations after `after` that the caller may see, optionally for one
    /// service, and whether more follow.
    fn operations_page(
        state: &ReplicatedState,
        reach: AccessScope<'_>,
        service: Option<&ServiceName>,
        after: Option<(ServiceName, Revision)>,
    ) -> (Vec<v1::Operation>, bool) {
        let from = match (after, service) {
            (Some(after), _) => Bound::Excluded(after),
            (None, Some(one)) => Bound::Included((one.clone(), Revision(0))),
            (None, None) => Bound::Unbounded,
        };
        let rows = state.operations().range((from, Bound::Unbounded));
        let rows = rows.take_while(|((of, _), _)| service.is_none_or(|one| one == of));
        let rows = rows.filter(|((of, _), _)| reach.covers_service(of));
        first_page(rows.map(|((of, id), row)| operation_to_proto(of, *id, row)))
    }

    async fn set_pause<T>(
        &self,
        request: &Request<T>,
        (id, service, why): (Option<v1::RequestId>, &str, &str),
        paused: bool,
    ) -> Result<v1::Stamp, Status> {
        let caller = self.0.admit_request(request, Permission::OperationsRun, service)?;
        let (service, reason) = (parse_service_name("service", service)?, parse_reason(why)?);
        let command = StateCommand::Role(service, RoleCommand::SetPause { paused, reason });
        let reply = self.0.propose_for_caller(caller, id, &command).await?;
        Ok(self.0.stamp_at_revision(reply.revision()))
    }

    /// Builds one message of a `WatchOperations` stream.
    fn watch_response(
        context: &NodeContext,
        service: &ServiceName,
        rows: &InstructionSourceRows,
    ) -> v1::WatchOperationsResponse {
        use regent_rpc::convert::common::response_stamp_to_proto;
        let newest = rows.operation.as_ref();
        let role = rows.role.as_ref().map(|role| {
            let live = |session| context.clocks.is_agent_present(role, session);
            role_to_proto(service, role, newest.map(|(_, row)| row.as_ref()), live)
        });
        v1::WatchOperationsResponse {
            stamp: Some(response_stamp_to_proto(rows.read_at.0, rows.read_at.1, context.node, 0)),
            role,
            operation: newest.map(|(id, row)| operation_to_proto(service, *id, row)),
        }
    }
}

#[regent_boxed::boxed]
impl OperationService for OperationHandler {
    type WatchOperationsStream = BoxStream<'static, Result<v1::WatchOperationsResponse, Status>>;

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let command = self.switchover_command(&request, caller.until).await?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(v1::SwitchoverResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
            operation: reply.revision().map_or(0, |revision| revision.0),
        }))
    }

    async fn failover(
        &self,
        request: Request<v1::FailoverRequest>,
    ) -> Result<Response<v1::FailoverResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let (command, operation) = self.failover_command(&request, caller.until).await?;
        if let Some(why) = self.failover_refusal(&command).await {
            let hint = "bring a standby back first. To restart the primary without a standby, run \
                `regent restart SERVICE INSTANCE --in-place --force`; with synchronous \
                replication (quorum mode), it then refuses all clients until a synchronous \
                standby is back";
            return Err(status::refused("not_free", why, hint));
        }
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let operation = operation.or(reply.revision());
        Ok(Response::new(v1::FailoverResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
            operation: operation.map_or(0, |revision| revision.0),
        }))
    }

    async fn begin_work(
        &self,
        request: Request<v1::BeginWorkRequest>,
    ) -> Result<Response<v1::BeginWorkResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let (service, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let instances = request.instances.iter();
        let instances = instances
            .map(|name| parse_instance_name("instances", name))
            .collect::<Result<_, _>>()?;
        let kind = work_kind_from_proto(request.kind, request.in_place, request.discard)?;
        let begin = match request.force {
            true => MaintenanceCommand::Force { kind, instances, reason },
            false => MaintenanceCommand::Begin { kind, instances, reason },
        };
        let command = StateCommand::Work(service, begin);
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let work = reply.revision().map_or(0, |revision| revision.0);
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        Ok(Response::new(v1::BeginWorkResponse { stamp, work }))
    }

    async fn end_work(
        &self,
        request: Request<v1::EndWorkRequest>,
    ) -> Result<Response<v1::EndWorkResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let (service, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let command = StateCommand::Work(
            service,
            MaintenanceCommand::End { work: Revision(request.work), reason },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(v1::EndWorkResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn abort_operation(
        &self,
        request: Request<v1::AbortOperationRequest>,
    ) -> Result<Response<v1::AbortOperationResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let command = self.abort_command(&request, caller.until).await?;
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        records::check_abort_reply(&command, &reply, request.operation)?;
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        Ok(Response::new(v1::AbortOperationResponse { stamp }))
    }

    async fn list_operations(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        let caller = self.0.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = parse_service_filter(&request.service)?;
        let after = match parse_service_filter(&request.after_service)? {
            None => None,
            Some(at) => Some((at, Revision(request.after))),
        };
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let reach = state.access_scope(&caller.principal);
        let (operations, more) = if request.all_kinds {
            let after =
                after.map_or((None, Revision(request.after)), |(name, id)| (Some(name), id));
            records::list(&state, reach, service.as_ref(), after, request.open_since.map(Revision))
        } else {
            Self::operations_page(&state, reach, service.as_ref(), after)
        };
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(v1::ListOperationsResponse { stamp, operations, more }))
    }

    async fn show_operation(
        &self,
        request: Request<v1::ShowOperationRequest>,
    ) -> Result<Response<v1::ShowOperationResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = records::parse_optional_service(&request.service, request.operation)?;
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let operation = records::show(&state, service, request.operation, request.all_kinds)?;
        let (stamp, operation) = (Some(self.0.response_stamp(&state, age_ms)), Some(operation));
        Ok(Response::new(v1::ShowOperationResponse { stamp, operation }))
    }

    async fn watch_operations(
        &self,
        request: Request<v1::WatchOperationsRequest>,
    ) -> Result<Response<Self::WatchOperationsStream>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let service = parse_service_name("service", &request.get_ref().service)?;
        // A new watch must include every write acknowledged before it began, under the linearizable
        // read rule (S11).
        self.0.reads.wait_linearizable(caller.until).await?;
        let mut rows = {
            let state = self.0.state.read();
            if !state.services().contains_key(&service) {
                return Err(status::not_found("service", service.as_str()));
            }
            self.0.service_rows.subscribe(&state, &service)?
        };
        rows.mark_changed();
        let begun = (self.0.clone(), service, rows);
        let changes = futures::stream::unfold(begun, |(context, service, mut rows)| async move {
            if rows.changed().await.is_err() {
                return None;
            }
            let message = Self::watch_response(&context, &service, &rows.borrow_and_update());
            Some((Ok(message), (context, service, rows)))
        });
        Ok(Response::new(changes.boxed()))
    }

    async fn list_roles(
        &self,
        request: Request<v1::ListRolesRequest>,
    ) -> Result<Response<v1::ListRolesResponse>, Status> {
        let caller = self.0.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = parse_service_filter(&request.service)?;
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let above = (Bound::Excluded(request.after.as_str()), Bound::Unbounded);
        let rows = state.roles().range::<str, _>(above);
        let reach = state.access_scope(&caller.principal);
        let rows = rows.filter(|(name, _)| {
            service.as_ref().is_none_or(|one| one == *name) && reach.covers_service(name)
        });
        let (roles, more) = first_page(rows.map(|(name, role)| self.role_view(&state, name, role)));
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        let no_grant_after = service
            .filter(|name| !state.services().contains_key(name) && reach.covers_service(name))
            .map(|name| no_grant_after(state.recent_audit_log(), &name).0);
        Ok(Response::new(v1::ListRolesResponse { stamp, roles, more, no_grant_after }))
    }

    async fn list_health(
        &self,
        request: Request<v1::ListHealthRequest>,
    ) -> Result<Response<v1::ListHealthResponse>, Status> {
        let caller = self.0.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = parse_service_filter(&request.service)?;
        let term = self.leading_term(caller.until).await?;
        let mut answer = self.0.with_view(term, |view| {
            let (all, reach) = (view.state.services(), view.state.access_scope(&caller.principal));
            if let Some(name) = service.as_ref().filter(|name| !all.contains_key(*name)) {
                return Err(status::not_found("service", name.as_str()));
            }
            let above = (Bound::Excluded(request.after.as_str()), Bound::Unbounded);
            let rows = all.range::<str, _>(above).filter(|(name, _)| {
                service.as_ref().is_none_or(|one| one == *name) && reach.covers_service(name)
            });
            let summaries = self.0.summaries.lock();
            let found = summaries.summarize_all(view, rows.map(|(_, row)| row.as_ref()));
            let (services, more) = first_page(found.map(|it| summary_to_proto(&it, view.wall)));
            let stamp = Some(self.0.response_stamp(view.state, 0));
            Ok(v1::ListHealthResponse { stamp, services, more })
        })?;
        if let Some(one) = answer.services.first_mut().filter(|_| service.is_some()) {
            self.0.add_next_failover(term, one).await;
        }
        Ok(Response::new(answer))
    }

    async fn list_findings(
        &self,
        request: Request<v1::ListFindingsRequest>,
    ) -> Result<Response<v1::ListFindingsResponse>, Status> {
        self.findings(request).await.map(Response::new)
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let service = parse_service_name("service", &request.get_ref().service)?;
        let term = self.leading_term(caller.until).await?;
        let health = self.0.with_view(term, |view| {
            let row = view.state.services().get(&service).map(AsRef::as_ref);
            let summary = self.0.summaries.lock().summarize_all(view, row.into_iter()).next();
            summary.map(|it| summary_to_proto(&it, view.wall))
        });
        let state = self.0.state.read();
        let Some(row) = state.services().get(&service) else {
            return Err(status::not_found("service", service.as_str()));
        };
        let role = state.roles().get(&service);
        let (facts, now) = (self.0.observations.lock_observations(), self.0.clock.now());
        let live = |session| role.is_some_and(|role| self.0.clocks.is_agent_present(role, session));
        let instances = row.spec.instances.iter().map(|declared| {
            let row = role.and_then(|role| role.instances.get(&declared.name));
            instance_view_to_proto(
                declared,
                row,
                facts.latest_report(&service, &declared.name),
                now,
                live,
            )
        });
        let instances = instances.collect();
        let newest = role.and_then(|role| role.operation);
        let operation = newest.and_then(|id| {
            let row = state.operations().get(&(service.clone(), id))?;
            Some(operation_to_proto(&service, id, row))
        });
        let report = self.0.role_reports.explanations_for(&service).into_iter().map(|said| {
            v1::ReportLine { at_ms: said.at.0, acted: said.line.acted, text: said.line.text }
        });
        Ok(Response::new(v1::ExplainResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            role: role.map(|role| self.role_view(&state, &service, role)),
            operation,
            instances,
            report: report.collect(),
            health,
            fence_hook: !self.0.config.hooks.fence.is_empty(),
            outside: regent_rpc::convert::records::external_takeover_to_proto(&state, &service),
            life: lifecycle_name(row.life).to_owned(),
            said: state.holders().get(&service).and_then(|row| last_renewal_to_proto(row)),
        }))
    }

    async fn take_over_source(
        &self,
        request: Request<v1::TakeOverSourceRequest>,
    ) -> Result<Response<v1::TakeOverSourceResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let (service, why) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let step = if request.prepare {
            ExternalTakeoverCommand::Prepare(why)
        } else {
            ExternalTakeoverCommand::Begin(why)
        };
        let command = StateCommand::Role(service, RoleCommand::TakeOver { step: Box::new(step) });
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        Ok(Response::new(v1::TakeOverSourceResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
        }))
    }

    async fn pause(
        &self,
        request: Request<v1::PauseRequest>,
    ) -> Result<Response<v1::PauseResponse>, Status> {
        let v1::PauseRequest { request: id, service, reason } = request.get_ref().clone();
        let stamp = self.set_pause(&request, (id, &service, &reason), true).await?;
        Ok(Response::new(v1::PauseResponse { stamp: Some(stamp) }))
    }

    async fn resume(
        &self,
        request: Request<v1::ResumeRequest>,
    ) -> Result<Response<v1::ResumeResponse>, Status> {
        let v1::ResumeRequest { request: id, service, reason } = request.get_ref().clone();
        let stamp = self.set_pause(&request, (id, &service, &reason), false).await?;
        Ok(Response::new(v1::ResumeResponse { stamp: Some(stamp) }))
    }

    async fn acknowledge_failover(
        &self,
        request: Request<v1::AcknowledgeFailoverRequest>,
    ) -> Result<Response<v1::AcknowledgeFailoverResponse>, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let command = ServiceCommand::Acknowledge {
            operation: Some(Revision(request.operation)).filter(|id| id.0 > 0),
            closed: ResolvedFailoverProblems {
                fence: request.primary_is_gone,
                loss: !request.primary_is_gone,
            },
            reason: parse_reason(&request.reason)?,
        };
        let command =
            StateCommand::Service(parse_service_name("service", &request.service)?, command);
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        let (stamp, changed) =
            (Some(self.0.stamp_at_revision(reply.revision())), matches!(reply, Reply::Done { .. }));
        Ok(Response::new(v1::AcknowledgeFailoverResponse { stamp, changed }))
    }

    async fn list_approvals(
        &self,
        request: Request<v1::ListApprovalsRequest>,
    ) -> Result<Response<v1::ListApprovalsResponse>, Status> {
        let caller = self.0.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = parse_service_filter(&request.service)?;
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let reach = state.access_scope(&caller.principal);
        let is_requested = |it: &ApprovalRequest<'_>| {
            service.as_ref().is_none_or(|one| one == it.service)
                && reach.covers_service(it.service)
                && (request.all || it.is_open)
        };
        let (operations, more) = first_page(
            state
                .approval_requests()
                .filter(is_requested)
                .map(|it| approval_request_to_proto(&state, &it)),
        );
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(v1::ListApprovalsResponse { stamp, operations, more }))
    }

    async fn answer_approval(
        &self,
        request: Request<v1::AnswerApprovalRequest>,
    ) -> Result<Response<v1::AnswerApprovalResponse>, Status> {
        self.handle_answer_approval(request).await.map(Response::new)
    }

    async fn withdraw_approval(
        &self,
        request: Request<v1::WithdrawApprovalRequest>,
    ) -> Result<Response<v1::AnswerApprovalResponse>, Status> {
        self.handle_withdraw_approval(request).await.map(Response::new)
    }

    async fn allow_policy(
        &self,
        request: Request<v1::AllowPolicyRequest>,
    ) -> Result<Response<v1::AllowPolicyResponse>, Status> {
        self.handle_allow_policy(request).await.map(Response::new)
    }
}
