//! `regent.v1.DrillService`: failure simulations, failover drills and recovery statistics.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::calendar::{DAY_MS, TimeSpan};
use regent_core::command::{ClusterCommand, DrillCommand, StateCommand};
use regent_core::decide::drills;
use regent_core::id::{Nonce, Revision};
use regent_core::state::bindings::AccessTarget;
use regent_core::time::WallMs;
use regent_rpc::convert::common::{parse_service_name, require_positive};
use regent_rpc::convert::drills::{
    drill_to_proto, plan_from_proto, probe_figures_from_proto, recovery_report_to_proto,
    recovery_tier_from_proto,
};
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::drill_service_server::DrillService;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::arguments::parse_reason;
use super::forecasts::{check_shutdown, preview, select_services, simulate};
use super::operation::OperationHandler;
use super::page::first_page;
use crate::context::NodeContext;
use crate::raft_log::error_status::RETRY_AFTER;

type DrillResult<T> = Result<Response<T>, Status>;

pub struct DrillHandler {
    context: Arc<NodeContext>,
    /// Each simulation copies the state, so one runs at a time.
    simulation: Arc<Mutex<()>>,
}

impl DrillHandler {
    pub fn new(context: Arc<NodeContext>) -> Self {
        Self { context, simulation: Arc::default() }
    }

    async fn drill_response(&self, id: Revision, until: Instant) -> DrillResult<v1::DrillResponse> {
        self.context.reads.wait_linearizable(until).await?;
        let state = self.context.state.read();
        let row =
            state.drills().get(&id).ok_or_else(|| status::not_found("drill", &id.to_string()))?;
        Ok(Response::new(v1::DrillResponse {
            stamp: Some(self.context.response_stamp(&state, 0)),
            drill: Some(drill_to_proto(id, row)),
        }))
    }
}

#[regent_boxed::boxed]
impl DrillService for DrillHandler {
    async fn preview_role_change(
        &self,
        request: Request<v1::PreviewRoleChangeRequest>,
    ) -> DrillResult<v1::PreviewRoleChangeResponse> {
        let service = match &request.get_ref().change {
            Some(Change::Switchover(it)) => it.service.as_str(),
            Some(Change::Failover(it)) => it.service.as_str(),
            None => "",
        };
        let caller = self.context.admit_request(&request, Permission::OperationsRead, service)?;
        let (service, context) = (parse_service_name("service", service)?, self.context.clone());
        if !context.leadership.is_leader() {
            return Err(status::not_leader(context.leadership.current_leader(), RETRY_AFTER));
        }
        let operations = OperationHandler(context.clone());
        let command = match &request.get_ref().change {
            Some(Change::Switchover(it)) => operations.switchover_command(it, caller.until).await?,
            Some(Change::Failover(it)) => operations.failover_command(it, caller.until).await?.0,
            None => {
                return Err(InvalidField::new(
                    "change",
                    "it is not set, or has a value that this release does not know",
                    "specify a switchover or a failover",
                )
                .into());
            }
        };
        let refusal = operations.failover_refusal(&command).await;
        let (turn, by) = (self.simulation.clone().lock_owned().await, caller.principal.clone());
        let answer = regent_tasks::spawn_blocking(move || {
            let _turn = turn;
            let mut preview = preview(&context, &service, (by, command));
            if let Some(why) = refusal {
                preview.missed = format!("Regent would refuse it: {why}");
            }
            preview
        });
        answer.await.map(Response::new).map_err(|_| {
            Status::internal("internal error: the simulation has failed; see the coordinator's log")
        })
    }

    async fn simulate(
        &self,
        request: Request<v1::SimulateRequest>,
    ) -> DrillResult<v1::SimulateResponse> {
        let caller = self.context.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        if !self.context.leadership.is_leader() {
            return Err(status::not_leader(self.context.leadership.current_leader(), RETRY_AFTER));
        }
        let (turn, context) = (self.simulation.clone().lock_owned().await, self.context.clone());
        self.context.reads.wait_linearizable(caller.until).await?;
        let answer = regent_tasks::spawn_blocking(move || {
            let _turn = turn;
            simulate(&context, request.get_ref())
        });
        answer
            .await
            .map_err(|_| {
                Status::internal(
                    "internal error: the simulation has failed; see the coordinator's log",
                )
            })?
            .map(Response::new)
    }

    async fn check_shutdown(
        &self,
        request: Request<v1::CheckShutdownRequest>,
    ) -> DrillResult<v1::CheckShutdownResponse> {
        let caller = self.context.admit_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        if !self.context.leadership.is_leader() {
            return Err(status::not_leader(self.context.leadership.current_leader(), RETRY_AFTER));
        }
        let (turn, context) = (self.simulation.clone().lock_owned().await, self.context.clone());
        self.context.reads.wait_linearizable(caller.until).await?;
        let answer = regent_tasks::spawn_blocking(move || {
            let _turn = turn;
            check_shutdown(&context, &caller.principal, request.get_ref())
        });
        answer
            .await
            .map_err(|_| {
                Status::internal(
                    "internal error: the simulation has failed; see the coordinator's log",
                )
            })?
            .map(Response::new)
    }

    async fn begin_drill(
        &self,
        request: Request<v1::BeginDrillRequest>,
    ) -> DrillResult<v1::DrillResponse> {
        // This single permission covers every step of the drill, including the switch back.
        let caller =
            self.context.admit_request_by_role(&request, Permission::OperationsRun, "drills")?;
        let (request, until) = (request.into_inner(), caller.until);
        let plan = Box::new(plan_from_proto(
            &request.plan.unwrap_or_default(),
            self.context.clock.wall(),
        )?);
        let command = StateCommand::Drill(DrillCommand::Begin {
            plan,
            probe: Nonce(require_positive("probe", request.probe)?),
            waits: request.waits,
        });
        let reply = self.context.propose_for_caller(caller, request.request, &command).await?;
        self.drill_response(reply.revision().unwrap_or_default(), until).await
    }

    async fn measure_drill(
        &self,
        request: Request<v1::MeasureDrillRequest>,
    ) -> DrillResult<v1::DrillResponse> {
        let caller =
            self.context.admit_request_by_role(&request, Permission::OperationsRun, "drills")?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, measured) = (
            Revision(request.id),
            Box::new(probe_figures_from_proto(request.measured.unwrap_or_default())),
        );
        self.context
            .propose_for_caller(
                caller,
                None,
                &StateCommand::Drill(DrillCommand::Measure {
                    id,
                    probe: Nonce(request.probe),
                    measured,
                }),
            )
            .await?;
        self.drill_response(id, until).await
    }

    async fn abort_drill(
        &self,
        request: Request<v1::AbortDrillRequest>,
    ) -> DrillResult<v1::DrillResponse> {
        let caller =
            self.context.admit_request_by_role(&request, Permission::OperationsRun, "drills")?;
        let (request, until) = (request.into_inner(), caller.until);
        let (id, reason) = (Revision(request.id), parse_reason(&request.reason)?);
        self.context
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Drill(DrillCommand::Abort { id, stays: request.stays, reason }),
            )
            .await?;
        self.drill_response(id, until).await
    }

    async fn show_drill(
        &self,
        request: Request<v1::ShowDrillRequest>,
    ) -> DrillResult<v1::DrillResponse> {
        let caller =
            self.context.admit_request_by_role(&request, Permission::OperationsRead, "drills")?;
        let (id, explains) = (Revision(request.get_ref().id), request.get_ref().explains);
        // Only the leader has the reports of the agents.
        if explains && !self.context.leadership.is_leader() {
            return Err(status::not_leader(self.context.leadership.current_leader(), RETRY_AFTER));
        }
        let mut answer = self.drill_response(id, caller.until).await?;
        if let Some(drill) = answer.get_mut().drill.as_mut().filter(|_| explains) {
            let term = self.context.leadership.status().term;
            let why = self.context.with_view(term, |view| drills::drill_wait_reason(view, id));
            drill.waiting_for = why.map(|why| why.to_string()).unwrap_or_default();
        }
        let plan = answer.get_ref().drill.as_ref().and_then(|drill| drill.plan.as_ref());
        let service = AccessTarget::Service(plan.map_or("", |plan| &plan.service));
        self.context.check_binding(&caller.principal, Permission::OperationsRead, service)?;
        Ok(answer)
    }

    async fn list_drills(
        &self,
        request: Request<v1::ListDrillsRequest>,
    ) -> DrillResult<v1::ListDrillsResponse> {
        let name = &request.get_ref().service;
        let caller = self.context.admit_list_request(&request, Permission::OperationsRead, name)?;
        self.context.reads.wait_linearizable(caller.until).await?;
        let state = self.context.state.read();
        let reach = state.access_scope(&caller.principal);
        let rows = state
            .drills()
            .iter()
            .filter(|(_, row)| reach.covers_service(&row.plan.service))
            .filter(|(_, row)| name.is_empty() || row.plan.service.as_str() == name);
        let drills = rows
            .map(|(id, row)| v1::Drill { taken: Vec::new(), ..drill_to_proto(*id, row) })
            .collect();
        Ok(Response::new(v1::ListDrillsResponse {
            stamp: Some(self.context.response_stamp(&state, 0)),
            drills,
        }))
    }

    async fn set_targets(
        &self,
        request: Request<v1::SetTargetsRequest>,
    ) -> DrillResult<v1::SetTargetsResponse> {
        let caller = self.context.admit_cluster_wide_request(
            &request,
            Permission::ServicesWrite,
            "targets",
        )?;
        let request = request.into_inner();
        let (tier, targets) = recovery_tier_from_proto(
            request
                .targets
                .ok_or_else(|| InvalidField::new("targets", "it is not set", "specify a tier"))?,
        );
        let reply = self
            .context
            .propose_for_caller(
                caller,
                request.request,
                &StateCommand::Cluster(ClusterCommand::SetTargets { tier, targets }),
            )
            .await?;
        Ok(Response::new(v1::SetTargetsResponse {
            stamp: Some(self.context.stamp_at_revision(reply.revision())),
        }))
    }

    async fn show_recovery(
        &self,
        request: Request<v1::ShowRecoveryRequest>,
    ) -> DrillResult<v1::ShowRecoveryResponse> {
        let caller = self.context.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let (request, until) = (request.into_inner(), self.context.clock.wall());
        let period = TimeSpan {
            from: WallMs(
                until.0.saturating_sub(require_positive("days", request.days.into())? * DAY_MS),
            ),
            until,
        };
        self.context.reads.wait_linearizable(caller.until).await?;
        let state = self.context.state.read();
        let reach = state.access_scope(&caller.principal);
        let specs = select_services(&state, &request.service)?.into_iter().filter(|spec| {
            spec.name.as_str() > request.after.as_str() && reach.covers_service(&spec.name)
        });
        let (services, more) =
            first_page(specs.map(|spec| {
                recovery_report_to_proto(spec, &state.availability_summary(spec, period))
            }));
        Ok(Response::new(v1::ShowRecoveryResponse {
            stamp: Some(self.context.response_stamp(&state, 0)),
            services,
            more,
        }))
    }
}
