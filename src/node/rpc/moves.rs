//! `regent.v1.MoveService`: moves, which evacuate the primaries of many services from a zone or
//! region, or fail them back.

use std::sync::Arc;

use futures::StreamExt as _;
use regent_core::authz::Permission;
use regent_core::command::{PrimaryMoveCommand, RoleCommand, StateCommand};
use regent_core::decide::moves::plan::{self, MovePlanInput};
use regent_core::decide::moves::{
    ServiceMoveProgress, check_approved_data_loss, check_fence_waiver, started_operations,
};
use regent_core::decide::summary::evacuation_or_failback_outcome;
use regent_core::id::{Revision, ServiceName};
use regent_core::state::ReplicatedState;
use regent_core::state::moves::{MoveKind, PrimaryMoveControl, PrimaryMoveRequest, PrimaryMoveRow};
use regent_core::state::role::announcement::announced_failover;
use regent_core::state::role::approval_request::VoteChoice;
use regent_rpc::convert::common::parse_service_name;
use regent_rpc::convert::moves::{
    move_request_from_proto, move_request_to_proto, move_to_proto, step_to_proto, steps_to_proto,
};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::move_service_server::MoveService;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::arguments::{check_freeze, parse_reason};
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

/// Maximum number of approval votes that one call proposes concurrently.
const MAX_CONCURRENT_VOTES: usize = 64;

type MoveResult<T> = Result<Response<T>, Status>;
/// A service with the id of its open approval request, or the reason why a bulk approval does not
/// cover that request.
type BulkApprovalItem = (ServiceName, Result<Revision, String>);

pub struct MoveHandler(pub Arc<NodeContext>);

fn find_move(state: &ReplicatedState, id: u64) -> Result<&PrimaryMoveRow, Status> {
    let row = state.moves().get(&Revision(id));
    row.map(|row| &**row).ok_or_else(|| status::not_found("move", &id.to_string()))
}

impl MoveHandler {
    fn planning_inputs<'s>(&self, state: &'s ReplicatedState) -> Vec<MovePlanInput<'s>> {
        MovePlanInput::for_all_services(state, |service, one, row| {
            // The leader detects an unresponsive primary before its session ends, so an instance
            // that is being failed over does not count as live.
            let role = state.roles().get(service);
            let asked = role.and_then(|role| announced_failover(state, service, role));
            role.is_some_and(|role| self.0.clocks.is_agent_present(role, row.session))
                && asked.is_none_or(|(_, it)| it.from.as_ref() != Some(one))
        })
    }

    /// Checks a move against change freezes, and returns the reason to record. Only a forced move
    /// can override a freeze.
    fn check_freezes(&self, wish: &PrimaryMoveRequest, overrides: bool) -> Result<String, Status> {
        let (state, now) = (self.0.state.read(), self.0.clock.wall());
        let steps = plan::remaining_steps(wish, &self.planning_inputs(&state));
        match steps.iter().find_map(|step| state.active_freeze(&step.service, now)) {
            Some(freeze) if wish.kind != MoveKind::Forced => Err(status::refused(
                "frozen",
                format!("{freeze} is in effect"),
                "wait until the freeze ends, or end it now with `regent freeze remove`",
            )),
            freeze => check_freeze(freeze, overrides, &wish.reason),
        }
    }

    async fn move_response(&self, id: u64, until: Instant) -> MoveResult<v1::MoveResponse> {
        self.0.reads.wait_linearizable(until).await?;
        // Only the leader has the agents' reports, which the forecast needs.
        if !self.0.leadership.is_leader() {
            return Err(status::not_leader(self.0.leadership.current_leader(), RETRY_AFTER));
        }
        let (voters, term) = (self.0.placed_voters(), self.0.leadership.status().term);
        let left = self.0.with_view(term, |view| {
            let wish = &find_move(view.state, id)?.wish;
            Ok::<_, Status>(match wish.kind {
                MoveKind::Failback => Vec::new(),
                MoveKind::Planned | MoveKind::Forced => {
                    plan::area_dependencies(&wish.area, view, &voters)
                }
            })
        })?;
        let state = self.0.state.read();
        let (row, known) = (find_move(&state, id)?, self.planning_inputs(&state));
        let shown = v1::Move {
            steps: steps_to_proto(&state, row, &known),
            left,
            ..move_summary(&state, Revision(id), row)
        };
        Ok(Response::new(v1::MoveResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            state: Some(shown),
        }))
    }

    fn open_approval_requests(
        &self,
        request: &v1::ApproveMoveRequest,
    ) -> Result<Vec<BulkApprovalItem>, Status> {
        let state = self.0.state.read();
        let open = started_operations(&state, find_move(&state, request.id)?).filter_map(
            |(name, operation, progress)| {
                let asked = operation.approval.as_ref()?;
                let lacks_proof = progress == ServiceMoveProgress::Running
                    && operation.to.is_none()
                    && !asked.without_out;
                let tier = state.services().get(name)?.spec.policy.placement.tier;
                let covered = check_approved_data_loss(&request.max_loss_ms, tier, asked.loss)
                    .and_then(|()| check_fence_waiver(asked, request.unproven_fence))
                    .map(|()| asked.id)
                    .map_err(|why| why.to_string());
                (progress == ServiceMoveProgress::Asking || lacks_proof && request.unproven_fence)
                    .then(|| (name.clone(), covered))
            },
        );
        Ok(open.collect())
    }
}

#[regent_boxed::boxed]
impl MoveService for MoveHandler {
    async fn plan_move(
        &self,
        request: Request<v1::PlanMoveRequest>,
    ) -> MoveResult<v1::MoveResponse> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRead, "moves")?;
        let wish = move_request_from_proto(request.into_inner().wish)?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let state = self.0.state.read();
        let places =
            state.services().values().flat_map(|row| &row.spec.instances).map(|one| &one.locality);
        wish.validate(places).map_err(|why| status::command_rejected(&why))?;
        let asked = |step: &plan::MoveStep| {
            let id = state.roles().get(&step.service)?.operation.filter(|_| step.forced)?;
            let row = state.operations().get(&(step.service.clone(), id))?;
            row.approval
                .as_ref()
                .filter(|_| row.is_announced_failover())
                .map(regent_rpc::convert::operation::approval_to_proto)
        };
        let mut steps = plan::move_canary_to_front(
            &wish,
            plan::remaining_steps(&wish, &self.planning_inputs(&state)),
        );
        for step in steps.iter_mut().filter(|_| wish.kind != MoveKind::Forced) {
            if let Some(freeze) = state.active_freeze(&step.service, self.0.clock.wall()) {
                step.to = Err(format!("{freeze} is in effect").into());
            }
        }
        let steps = steps
            .iter()
            .map(|step| v1::MoveStep { approval: asked(step), ..step_to_proto(step) })
            .collect();
        let planned =
            v1::Move { wish: Some(move_request_to_proto(&wish)), steps, ..v1::Move::default() };
        Ok(Response::new(v1::MoveResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            state: Some(planned),
        }))
    }

    async fn begin_move(
        &self,
        request: Request<v1::BeginMoveRequest>,
    ) -> MoveResult<v1::MoveResponse> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRun, "moves")?;
        let (request, until) = (request.into_inner(), caller.until);
        let mut wish = Box::new(move_request_from_proto(request.wish)?);
        parse_reason(&wish.reason)?;
        self.0.reads.wait_linearizable(until).await?;
        wish.reason = self.check_freezes(&wish, request.override_freeze)?;
        let reply = self
            .0
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Move(PrimaryMoveCommand::Begin { wish }),
            )
            .await?;
        self.move_response(reply.revision().unwrap_or_default().0, until).await
    }

    async fn show_move(
        &self,
        request: Request<v1::ShowMoveRequest>,
    ) -> MoveResult<v1::MoveResponse> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRead, "moves")?;
        self.move_response(request.get_ref().id, caller.until).await
    }

    async fn list_moves(
        &self,
        request: Request<v1::ListMovesRequest>,
    ) -> MoveResult<v1::ListMovesResponse> {
        let caller = self.0.admit_request_by_role(&request, Permission::OperationsRead, "moves")?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let state = self.0.state.read();
        let moves = state.moves().iter().map(|(id, row)| move_summary(&state, *id, row)).collect();
        Ok(Response::new(v1::ListMovesResponse {
            stamp: Some(self.0.response_stamp(&state, 0)),
            moves,
        }))
    }

    async fn abort_move(
        &self,
        request: Request<v1::AbortMoveRequest>,
    ) -> MoveResult<v1::MoveResponse> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::OperationsRun, "moves")?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), parse_reason(&request.reason)?);
        self.0
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Move(PrimaryMoveCommand::Steer {
                    id,
                    steer: PrimaryMoveControl::Abort,
                    reason,
                }),
            )
            .await?;
        self.move_response(id.0, until).await
    }

    async fn skip_service(
        &self,
        request: Request<v1::SkipServiceRequest>,
    ) -> MoveResult<v1::MoveResponse> {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), parse_reason(&request.reason)?);
        let steer = PrimaryMoveControl::Skip(parse_service_name("service", &request.service)?);
        self.0
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Move(PrimaryMoveCommand::Steer { id, steer, reason }),
            )
            .await?;
        self.move_response(id.0, until).await
    }

    async fn approve_move(
        &self,
        request: Request<v1::ApproveMoveRequest>,
    ) -> MoveResult<v1::ApproveMoveResponse> {
        let caller =
            self.0.admit_cluster_wide_request(&request, Permission::ApprovalsAnswer, "moves")?;
        let request = request.into_inner();
        let (reason, by, until) =
            (&parse_reason(&request.reason)?, &caller.principal, caller.until);
        let say = if request.unproven_fence { VoteChoice::YesUnproven } else { VoteChoice::Yes };
        self.0.reads.wait_linearizable(until).await?;
        let votes = self.open_approval_requests(&request)?.into_iter().map(
            |(service, covered)| async move {
                let name = service.to_string();
                let command = match covered {
                    Ok(approval) => StateCommand::Role(
                        service,
                        RoleCommand::CastVote { approval, say, reason: reason.clone() },
                    ),
                    Err(why) => return (name, Some(why)),
                };
                let cast = self.0.propose_or_error(by.clone(), None, &command, until).await;
                (name, cast.err().map(|status| status.message().to_owned()))
            },
        );
        let mut votes = futures::stream::iter(votes).buffered(MAX_CONCURRENT_VOTES);
        let mut answer = v1::ApproveMoveResponse::default();
        while let Some((service, refused)) = votes.next().await {
            match refused {
                None => answer.approved.push(service),
                Some(why) => drop(answer.refused.insert(service, why)),
            }
        }
        Ok(Response::new(v1::ApproveMoveResponse {
            stamp: Some(self.0.stamp_at_revision(None)),
            ..answer
        }))
    }
}

/// Converts a move to its protobuf form, with its outcome but without its steps.
fn move_summary(state: &ReplicatedState, id: Revision, row: &PrimaryMoveRow) -> v1::Move {
    let end =
        evacuation_or_failback_outcome(state, id).map(ToString::to_string).unwrap_or_default();
    v1::Move { end, ..move_to_proto(id, row) }
}
