//! `regent.v1.CutoverService`: cutovers, which replace the data of a whole service for a restore or
//! a major upgrade.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::calendar::format_utc;
use regent_core::command::StateCommand;
use regent_core::cutover::{CutoverGoal, CutoverMode};
use regent_core::id::{Revision, ServiceName};
use regent_core::reason::Reason;
use regent_core::state::cutover::CutoverTransition;
use regent_rpc::convert::common::parse_service_name;
use regent_rpc::convert::cutovers::{cutover_to_proto, goal_from_proto, restore_source_from_proto};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::cutover_service_server::CutoverService;
use tonic::{Request, Response, Status};

use super::arguments::parse_reason;
use super::guard::AdmittedCaller;
use crate::context::NodeContext;

type CutoverResult = Result<Response<v1::CutoverResponse>, Status>;

pub struct CutoverHandler(pub Arc<NodeContext>);

impl CutoverHandler {
    fn cutover_response(&self, service: &ServiceName) -> CutoverResult {
        let state = self.0.state.read();
        if !state.services().contains_key(service) {
            return Err(status::not_found("service", service.as_str()));
        }
        let cutover = state.cutovers().get(service).map(|row| cutover_to_proto(row));
        Ok(Response::new(v1::CutoverResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            cutover,
        }))
    }

    /// Refuses to restore from a delayed standby to a time before the last cutover, which replaced
    /// that standby's data too. See the exact recovery target rule (R7).
    fn check_delayed_restore_target(
        &self,
        service: &ServiceName,
        goal: &CutoverGoal,
    ) -> Result<(), Status> {
        let CutoverGoal::Restore { to: Some(to), delayed: Some(delayed), .. } = goal else {
            return Ok(());
        };
        let state = self.0.state.read();
        match state.cutovers().get(service).and_then(|row| row.kept.as_ref()) {
            Some(kept) if *to < kept.at => {
                let why = format!(
                    "an earlier restore, upgrade or rollback (cutover {}) replaced the data of \
                     {delayed} at {}, so this delayed standby cannot restore to a time before \
                     that",
                    kept.id,
                    format_utc(kept.at)
                );
                Err(status::refused(
                    "invalid",
                    why,
                    "restore from the WAL archive, or undo that cutover with `regent database \
                     back`, which discards all commits made since",
                ))
            }
            _ => Ok(()),
        }
    }

    async fn propose_change(
        &self,
        caller: AdmittedCaller,
        id: Option<v1::RequestId>,
        service: ServiceName,
        change: CutoverTransition,
    ) -> CutoverResult {
        let until = caller.until;
        let command = StateCommand::Cutover(service.clone(), Box::new(change));
        let reply = self.0.propose_for_caller(caller, id, &command).await?;
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        self.cutover_response(&service)
    }

    async fn approve_or_abort(
        &self,
        request: Request<v1::SteerCutoverRequest>,
        verb: Permission,
        make: fn(Revision, Reason) -> CutoverTransition,
    ) -> CutoverResult {
        let caller = self.0.admit_request(&request, verb, &request.get_ref().service)?;
        let request = request.into_inner();
        let change = make(Revision(request.id), parse_reason(&request.reason)?);
        self.propose_change(
            caller,
            request.request,
            parse_service_name("service", &request.service)?,
            change,
        )
        .await
    }
}

#[regent_boxed::boxed]
impl CutoverService for CutoverHandler {
    async fn begin_cutover(&self, request: Request<v1::BeginCutoverRequest>) -> CutoverResult {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let request = request.into_inner();
        let service = parse_service_name("service", &request.service)?;
        let (goal, depth) = goal_from_proto(&service, &request, self.0.clock.wall())?;
        // A restore repairs an incident, so a change freeze does not block it.
        let freeze = self
            .0
            .state
            .read()
            .active_freeze(&service, self.0.clock.wall())
            .map(|it| it.to_string());
        let is_planned = matches!(goal, CutoverGoal::Upgrade { .. }) && depth == CutoverMode::Whole;
        if let Some(freeze) = freeze.filter(|_| is_planned) {
            return Err(status::refused(
                "frozen",
                format!("{freeze} is in effect"),
                "wait until the freeze ends, or end it now with `regent freeze remove`",
            ));
        }
        self.check_delayed_restore_target(&service, &goal)?;
        let reason = parse_reason(&request.reason)?;
        let change = match restore_source_from_proto(&request)? {
            (history, Some(backup)) => {
                CutoverTransition::BeginFrom { goal, depth, reason, history, backup }
            }
            (Some(history), None) => CutoverTransition::BeginOn { goal, depth, reason, history },
            (None, None) => CutoverTransition::Begin { goal, depth, reason },
        };
        self.propose_change(caller, request.request, service, change).await
    }

    async fn show_cutover(&self, request: Request<v1::ShowCutoverRequest>) -> CutoverResult {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        self.0.reads.wait_linearizable(caller.until).await?;
        self.cutover_response(&parse_service_name("service", &request.get_ref().service)?)
    }

    async fn approve_cutover(&self, request: Request<v1::SteerCutoverRequest>) -> CutoverResult {
        self.approve_or_abort(request, Permission::ApprovalsAnswer, |id, reason| {
            CutoverTransition::Approve { id, reason }
        })
        .await
    }

    async fn abort_cutover(&self, request: Request<v1::SteerCutoverRequest>) -> CutoverResult {
        self.approve_or_abort(request, Permission::OperationsRun, |id, reason| {
            CutoverTransition::GiveUp { id, reason }
        })
        .await
    }
}
