//! Implements `ListFindings`, which checks services for weaknesses by simulating failures. The
//! simulations run on copies of the state and on blocking threads, so they never delay a failover.

use std::sync::Arc;

use regent_core::authz::{Permission, Principal};
use regent_core::decide::doctor::{DoctorInputs, LatencyBaselines};
use regent_core::decide::roles::LeaderView;
use regent_core::id::ServiceName;
use regent_rpc::convert::doctor::finding_to_proto;
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use tonic::{Request, Status};

use super::arguments::parse_service_filter;
use super::operation::OperationHandler;
use crate::context::NodeContext;

/// Number of services per page. Each needs one simulation for each of its instances, zones and
/// regions.
const SERVICES_PER_PAGE: usize = 50;

/// State that a coordinator keeps between `ListFindings` calls and failover forecasts.
#[derive(Default)]
pub struct DoctorState {
    /// Lock this after the state and the observations.
    pub(crate) baselines: parking_lot::Mutex<LatencyBaselines>,
    pub(super) next_failovers: super::next_failover::ForecastCache,
    /// Ensures that one page is computed at a time, because each page copies the state.
    page_lock: Arc<tokio::sync::Mutex<()>>,
}

impl OperationHandler {
    pub(super) async fn findings(
        &self,
        request: Request<v1::ListFindingsRequest>,
    ) -> Result<v1::ListFindingsResponse, Status> {
        let caller = self.0.admit_list_request(
            &request,
            Permission::OperationsRead,
            &request.get_ref().service,
        )?;
        let (request, context) = (request.into_inner(), self.0.clone());
        let service = parse_service_filter(&request.service)?;
        let turn = context.doctor.page_lock.clone().lock_owned().await;
        let (term, by) = (self.leading_term(caller.until).await?, caller.principal.clone());
        let answer = regent_tasks::spawn_blocking(move || {
            let _turn = turn;
            compute_findings_page(&context, term, &by, service.as_ref(), &request.after)
        });
        answer.await.map_err(|_| {
            Status::internal("the checks failed with an internal error; see the coordinator's log")
        })?
    }
}

fn compute_findings_page(
    context: &NodeContext,
    term: u64,
    by: &Principal,
    service: Option<&ServiceName>,
    after: &str,
) -> Result<v1::ListFindingsResponse, Status> {
    let baselines = context.doctor.baselines.lock().clone();
    if !baselines.is_report_collection_over(term) {
        return Err(Status::unavailable(
            "the new leader is still collecting reports from the agents; try again shortly",
        ));
    }
    let (voters, state) = (context.placed_voters(), context.state.read().clone());
    // Read the clock first, or a slow copy would make the reports appear old.
    let (skew, now, wall) =
        (context.comparison.clock_skew_verdict(), context.clock.now(), context.clock.wall());
    let facts = context.observations.lock_observations().clone();
    if let Some(name) = service.filter(|name| !state.services().contains_key(*name)) {
        return Err(status::not_found("service", name.as_str()));
    }
    let view = LeaderView { state: &state, facts: &facts, term: Some(term), skew, now, wall };
    let reach = state.access_scope(by);
    let rows = state.services().iter().filter(|(name, _)| {
        name.as_str() > after
            && service.is_none_or(|one| one == *name)
            && reach.covers_service(name)
    });
    let rows = rows.map(|(_, row)| row.as_ref());
    let mut summaries: Vec<_> =
        context.summaries.lock().summarize_all(&view, rows).take(SERVICES_PER_PAGE + 1).collect();
    let more = summaries.len() > SERVICES_PER_PAGE;
    summaries.truncate(SERVICES_PER_PAGE);
    let hooks = &context.config.hooks;
    let hook_timeout_ms = (!hooks.fence.is_empty()).then_some(hooks.timeout_ms);
    let doctor =
        DoctorInputs { view: &view, baselines: &baselines, voters: &voters, hook_timeout_ms };
    let found = doctor.examine(&summaries);
    let current = voters.iter().filter(|it| it.is_leader || it.is_current);
    Ok(v1::ListFindingsResponse {
        stamp: Some(context.response_stamp(&state, 0)),
        services: summaries.iter().map(|it| it.service.to_string()).collect(),
        findings: found.iter().map(|(name, it)| finding_to_proto(name.as_str(), it)).collect(),
        more,
        current_voters: current.map(|it| it.node.0).collect(),
    })
}
