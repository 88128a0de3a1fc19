//! `regent.v1.MoveService`: evacuations and failbacks.

use std::sync::Arc;

use futures::StreamExt as _;
use regent_core::authz::Verb;
use regent_core::command::{Command, MoveCommand, RoleCommand};
use regent_core::decide::moves::plan::{self, Known};
use regent_core::decide::moves::{Progress, begun, is_covered, is_fence_named};
use regent_core::decide::summary::end_of_move;
use regent_core::id::{Revision, ServiceName};
use regent_core::state::State;
use regent_core::state::moves::{Move, MoveKind, Steer, Wish};
use regent_core::state::role::plan::failover_of;
use regent_core::state::role::question::Say;
use regent_rpc::convert::common::service_name;
use regent_rpc::convert::moves::{move_out, step_out, steps_out, wish_in, wish_out};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::move_service_server::MoveService;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::operation::{past_freeze, reason};
use crate::context::NodeContext;
use crate::error_status::RETRY_AFTER;

/// Votes of one call that are proposed at the same time.
const VOTES_AT_ONCE: usize = 64;

type Answer<T> = Result<Response<T>, Status>;
/// The open question of a service, or why one yes for all does not cover it.
type Covered = (ServiceName, Result<Revision, String>);

/// Serves moves.
pub struct MoveHandler(pub Arc<NodeContext>);

fn find(state: &State, id: u64) -> Result<&Move, Status> {
    let row = state.moves().get(&Revision(id));
    row.map(|row| &**row).ok_or_else(|| status::not_found("move", &id.to_string()))
}

impl MoveHandler {
    fn known<'s>(&self, state: &'s State) -> Vec<Known<'s>> {
        Known::all(state, |service, one, row| {
            // The leader finds a primary silent before its session ends.
            let role = state.roles().get(service);
            let asked = role.and_then(|role| failover_of(state, service, role));
            role.is_some_and(|role| self.0.clocks.has_agent(role, row.session))
                && asked.is_none_or(|(_, it)| it.from.as_ref() != Some(one))
        })
    }

    /// Only a forced move can override a freeze.
    fn past_freezes(&self, wish: &Wish, overrides: bool) -> Result<String, Status> {
        let (state, now) = (self.0.state.read(), self.0.clock.wall());
        let steps = plan::steps(wish, &self.known(&state));
        match steps.iter().find_map(|step| state.freeze_of(&step.service, now)) {
            Some(freeze) if wish.kind != MoveKind::Forced => Err(status::refused(
                "frozen",
                format!("{freeze} is in effect"),
                "wait until the freeze ends, or end it now with `regent freeze remove`",
            )),
            freeze => past_freeze(freeze, overrides, &wish.reason),
        }
    }

    async fn show(&self, id: u64, until: Instant) -> Answer<v1::MoveResponse> {
        self.0.reads.linearizable(until).await?;
        // Only the leader has the agents' reports, which the forecast needs.
        if !self.0.leadership.is_here() {
            return Err(status::not_leader(self.0.leadership.now(), RETRY_AFTER));
        }
        let (voters, term) = (self.0.placed_voters(), self.0.leadership.status().term);
        let left = self.0.with_view(term, |view| {
            let wish = &find(view.state, id)?.wish;
            Ok::<_, Status>(match wish.kind {
                MoveKind::Failback => Vec::new(),
                MoveKind::Planned | MoveKind::Forced => plan::left(&wish.area, view, &voters),
            })
        })?;
        let state = self.0.state.read();
        let (row, known) = (find(&state, id)?, self.known(&state));
        let shown = v1::Move {
            steps: steps_out(&state, row, &known),
            left,
            ..head_of(&state, Revision(id), row)
        };
        Ok(Response::new(v1::MoveResponse {
            stamp: Some(self.0.stamp(&state, 0)),
            state: Some(shown),
        }))
    }

    fn questions(&self, request: &v1::ApproveMoveRequest) -> Result<Vec<Covered>, Status> {
        let state = self.0.state.read();
        let open =
            begun(&state, find(&state, request.id)?).filter_map(|(name, operation, progress)| {
                let asked = operation.approval.as_ref()?;
                let lacks_proof =
                    progress == Progress::Running && operation.to.is_none() && !asked.without_out;
                let tier = state.services().get(name)?.spec.policy.placement.tier;
                let covered = is_covered(&request.max_loss_ms, tier, asked.loss)
                    .and_then(|()| is_fence_named(asked, request.unproven_fence))
                    .map(|()| asked.id)
                    .map_err(|why| why.to_string());
                (progress == Progress::Asking || lacks_proof && request.unproven_fence)
                    .then(|| (name.clone(), covered))
            });
        Ok(open.collect())
    }
}

#[regent_boxed::boxed]
impl MoveService for MoveHandler {
    async fn plan_move(&self, request: Request<v1::PlanMoveRequest>) -> Answer<v1::MoveResponse> {
        let caller = self.0.admit_cluster(&request, Verb::OperationsRead, "moves")?;
        let wish = wish_in(request.into_inner().wish)?;
        self.0.reads.linearizable(caller.until).await?;
        let state = self.0.state.read();
        let places =
            state.services().values().flat_map(|row| &row.spec.instances).map(|one| &one.locality);
        wish.check(places).map_err(|why| status::rejected(&why))?;
        let asked = |step: &plan::Step| {
            let id = state.roles().get(&step.service)?.operation.filter(|_| step.forced)?;
            let row = state.operations().get(&(step.service.clone(), id))?;
            row.approval
                .as_ref()
                .filter(|_| row.is_announced_failover())
                .map(regent_rpc::convert::operation::approval_out)
        };
        let mut steps = plan::canary_first(&wish, plan::steps(&wish, &self.known(&state)));
        for step in steps.iter_mut().filter(|_| wish.kind != MoveKind::Forced) {
            if let Some(freeze) = state.freeze_of(&step.service, self.0.clock.wall()) {
                step.to = Err(format!("{freeze} is in effect").into());
            }
        }
        let steps = steps
            .iter()
            .map(|step| v1::MoveStep { approval: asked(step), ..step_out(step) })
            .collect();
        let planned = v1::Move { wish: Some(wish_out(&wish)), steps, ..v1::Move::default() };
        Ok(Response::new(v1::MoveResponse {
            stamp: Some(self.0.stamp(&state, 0)),
            state: Some(planned),
        }))
    }

    async fn begin_move(&self, request: Request<v1::BeginMoveRequest>) -> Answer<v1::MoveResponse> {
        let caller = self.0.admit_cluster(&request, Verb::OperationsRun, "moves")?;
        let (request, until) = (request.into_inner(), caller.until);
        let mut wish = Box::new(wish_in(request.wish)?);
        reason(&wish.reason)?;
        self.0.reads.linearizable(until).await?;
        wish.reason = self.past_freezes(&wish, request.override_freeze)?;
        let reply = self
            .0
            .write(caller, request.request, &Command::Move(MoveCommand::Begin { wish }))
            .await?;
        self.show(reply.revision().unwrap_or_default().0, until).await
    }

    async fn show_move(&self, request: Request<v1::ShowMoveRequest>) -> Answer<v1::MoveResponse> {
        let caller = self.0.admit_cluster(&request, Verb::OperationsRead, "moves")?;
        self.show(request.get_ref().id, caller.until).await
    }

    async fn list_moves(
        &self,
        request: Request<v1::ListMovesRequest>,
    ) -> Answer<v1::ListMovesResponse> {
        let caller = self.0.admit_role(&request, Verb::OperationsRead, "moves")?;
        self.0.reads.linearizable(caller.until).await?;
        let state = self.0.state.read();
        let moves = state.moves().iter().map(|(id, row)| head_of(&state, *id, row)).collect();
        Ok(Response::new(v1::ListMovesResponse { stamp: Some(self.0.stamp(&state, 0)), moves }))
    }

    async fn abort_move(&self, request: Request<v1::AbortMoveRequest>) -> Answer<v1::MoveResponse> {
        let caller = self.0.admit_cluster(&request, Verb::OperationsRun, "moves")?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), reason(&request.reason)?);
        self.0
            .write(
                caller,
                request.request,
                &Command::Move(MoveCommand::Steer { id, steer: Steer::Abort, reason }),
            )
            .await?;
        self.show(id.0, until).await
    }

    async fn skip_service(
        &self,
        request: Request<v1::SkipServiceRequest>,
    ) -> Answer<v1::MoveResponse> {
        let caller = self.0.admit(&request, Verb::OperationsRun, &request.get_ref().service)?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), reason(&request.reason)?);
        let steer = Steer::Skip(service_name("service", &request.service)?);
        self.0
            .write(
                caller,
                request.request,
                &Command::Move(MoveCommand::Steer { id, steer, reason }),
            )
            .await?;
        self.show(id.0, until).await
    }

    async fn approve_move(
        &self,
        request: Request<v1::ApproveMoveRequest>,
    ) -> Answer<v1::ApproveMoveResponse> {
        let caller = self.0.admit_cluster(&request, Verb::ApprovalsAnswer, "moves")?;
        let request = request.into_inner();
        let (reason, by, until) = (&reason(&request.reason)?, &caller.principal, caller.until);
        let say = if request.unproven_fence { Say::YesUnproven } else { Say::Yes };
        self.0.reads.linearizable(until).await?;
        let votes = self.questions(&request)?.into_iter().map(|(service, covered)| async move {
            let name = service.to_string();
            let command = match covered {
                Ok(approval) => Command::Role(
                    service,
                    RoleCommand::CastVote { approval, say, reason: reason.clone() },
                ),
                Err(why) => return (name, Some(why)),
            };
            let cast = self.0.propose_accepted(by.clone(), None, &command, until).await;
            (name, cast.err().map(|status| status.message().to_owned()))
        });
        let mut votes = futures::stream::iter(votes).buffered(VOTES_AT_ONCE);
        let mut answer = v1::ApproveMoveResponse::default();
        while let Some((service, refused)) = votes.next().await {
            match refused {
                None => answer.approved.push(service),
                Some(why) => drop(answer.refused.insert(service, why)),
            }
        }
        Ok(Response::new(v1::ApproveMoveResponse { stamp: Some(self.0.stamp_at(None)), ..answer }))
    }
}

/// A move without its steps, and with its own outcome.
fn head_of(state: &State, id: Revision, row: &Move) -> v1::Move {
    let end = end_of_move(state, id).map(ToString::to_string).unwrap_or_default();
    v1::Move { end, ..move_out(id, row) }
}
