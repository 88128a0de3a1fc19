//! Collects the data for `regent status`: each coordinator's own status, and the health of the
//! services from the Raft leader.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_core::state::version::DRILLS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::time::{Instant, timeout, timeout_at};

use super::leaderless::{self, LastKnownService};
use crate::command::election::ReadOptions;
use crate::command::{role_change, windows};
use crate::connect::{ClusterClient, error_from_status};
use crate::error::{CliError, CliResult};

/// Time that slower coordinators get after the first response, in addition to three times that
/// response's latency. This keeps an unreachable region from delaying the output for the full
/// timeout.
const STRAGGLER_WAIT: Duration = Duration::from_secs(1);

/// One coordinator's status response, or the error from requesting it.
pub struct CoordinatorStatusReply {
    pub endpoint: String,
    pub answer: CliResult<v1::StatusResponse>,
}

/// All the data collected for one run of `regent status`.
pub struct ClusterStatus {
    /// The service given on the command line, or `None` for all services.
    pub service: Option<String>,
    /// The most up-to-date status response among the coordinators.
    pub newest_view: v1::StatusResponse,
    pub views: Vec<CoordinatorStatusReply>,
    pub health: CliResult<Vec<v1::ServiceHealth>>,
    pub roles: Vec<v1::Role>,
    pub windows: Vec<v1::Window>,
    /// Last known state of each service. Empty while the coordinators have a Raft leader.
    pub last_known: Vec<LastKnownService>,
}

impl ClusterStatus {
    /// Collects the status. With `waits_for_all`, only the configured endpoints are queried, and
    /// each gets the full timeout.
    pub async fn gather(
        cluster: &ClusterClient,
        service: Option<&str>,
        waits_for_all: bool,
    ) -> CliResult<Self> {
        let mut status = Self::from_coordinators(cluster, service, waits_for_all).await?;
        if status.newest_view.leader != 0 {
            status.query_or_discard_leader(cluster, waits_for_all).await?;
        }
        if status.newest_view.leader == 0 && status.newest_view.services > 0 {
            let id = status.newest_view.node.as_ref().map_or(0, |node| node.id);
            if let Some(view) = status.views.iter().find(|view| view.is_from(id)) {
                cluster.prefer_endpoint(&view.endpoint);
            }
            let read = leaderless::read_last_known_state(cluster, service.unwrap_or_default());
            status.last_known =
                timeout(STRAGGLER_WAIT, read).await.ok().flatten().unwrap_or_default();
        }
        Ok(status)
    }

    /// True if so many coordinators failed to respond that the rest cannot elect a Raft leader.
    pub fn lacks_majority(&self) -> bool {
        let silent_count = self.views.iter().filter(|view| view.answer.is_err()).count();
        2 * silent_count >= self.newest_view.members.iter().filter(|it| it.voter).count()
    }

    async fn query_or_discard_leader(
        &mut self,
        cluster: &ClusterClient,
        wants_roles: bool,
    ) -> CliResult {
        if !self.lacks_majority() {
            return self.query_leader(cluster, wants_roles).await;
        }
        if let Ok(outcome) =
            timeout(3 * STRAGGLER_WAIT, self.query_leader(cluster, wants_roles)).await
        {
            return outcome;
        }
        if self.health.is_err() {
            // A leader that has just lost its majority still reports itself as leader for a few
            // seconds, but cannot serve reads.
            self.newest_view.leader = 0;
            self.newest_view.leader_address.clear();
            self.newest_view.members.iter_mut().for_each(|it| it.leader = false);
        }
        Ok(())
    }

    async fn from_coordinators(
        cluster: &ClusterClient,
        service: Option<&str>,
        waits_for_all: bool,
    ) -> CliResult<Self> {
        let endpoints = cluster.nodes().iter().map(|(endpoint, _)| endpoint.clone()).collect();
        let mut views =
            query_coordinators(cluster, endpoints, cluster.settings().timeout, waits_for_all).await;
        if !waits_for_all {
            let mut members = newest(&views)?.members.clone();
            members.retain(|it| {
                !views.iter().any(|view| view.endpoint == it.address || view.is_from(it.id))
            });
            let others = members.into_iter().map(|it| it.address).collect();
            views.extend(query_coordinators(cluster, others, 2 * STRAGGLER_WAIT, false).await);
        }
        let newest_view = newest(&views)?.clone();
        let health = Err(CliError::unreachable("the coordinators have no leader"));
        let service = service.map(str::to_owned);
        let (roles, windows, last_known) = Default::default();
        Ok(Self { service, newest_view, views, health, roles, windows, last_known })
    }

    async fn query_leader(&mut self, cluster: &ClusterClient, wants_roles: bool) -> CliResult {
        let leader = self.views.iter().find(|view| view.is_from(self.newest_view.leader));
        if let Some(view) = leader.or(self.views.iter().find(|view| view.answer.is_ok())) {
            cluster.prefer_endpoint(&view.endpoint);
        }
        let service = self.service.as_deref().unwrap_or_default();
        if self.newest_view.services == 0 && service.is_empty() {
            self.health = Ok(Vec::new());
        } else {
            self.health = health(cluster, service).await;
        }
        if let Err(error) = &self.health
            && matches!(
                error.kind,
                crate::error::CliErrorKind::Refused | crate::error::CliErrorKind::Usage
            )
            && !service.is_empty()
        {
            return Err(error.clone());
        }
        // Accept stale data, so that this command does not block on an unhealthy cluster.
        let read = ReadOptions { max_age: Some(Duration::from_secs(86_400)) };
        if self.newest_view.services > 0 && (wants_roles || self.health.is_err()) {
            self.roles =
                role_change::try_fetch_roles(cluster, service, &read).await.unwrap_or_default();
        }
        if self.newest_view.feature_level >= DRILLS_LEVEL && service.is_empty() {
            self.windows = windows::list(cluster, read.to_wire()).await.unwrap_or_default();
            self.windows.retain(|window| window.next.is_some());
        }
        Ok(())
    }
}

impl CoordinatorStatusReply {
    /// True if this is a successful response from coordinator `id`.
    pub fn is_from(&self, id: u64) -> bool {
        self.answer.as_ref().is_ok_and(|it| it.node.as_ref().is_some_and(|node| node.id == id))
    }
}

/// Returns the response with the highest Raft term, because an isolated former leader still reports
/// itself as leader. Fails if no coordinator responded.
fn newest(views: &[CoordinatorStatusReply]) -> CliResult<&v1::StatusResponse> {
    let answers = views.iter().filter_map(|view| view.answer.as_ref().ok());
    let best = answers
        .max_by_key(|it| (it.term, it.leader != 0, it.node.as_ref().map(|node| node.applied)));
    best.ok_or_else(|| {
        let causes =
            views.iter().filter_map(|view| view.answer.as_ref().err()).flat_map(|it| &it.causes);
        causes.fold(CliError::unreachable("cannot reach any coordinator"), CliError::with_cause_text).hint(
            "check that the coordinators are running, and that --endpoints and your certificate \
             are correct",
        )
    })
}

async fn query_coordinators(
    cluster: &ClusterClient,
    endpoints: Vec<String>,
    within: Duration,
    waits_for_all: bool,
) -> Vec<CoordinatorStatusReply> {
    let began = Instant::now();
    let (mut until, mut answers) = (began + within, vec![None; endpoints.len()]);
    let mut calls = FuturesUnordered::new();
    for (at, endpoint) in endpoints.iter().cloned().enumerate() {
        calls.push(async move { (at, query_coordinator(cluster, &endpoint).await) });
    }
    while let Ok(Some((at, answer))) = timeout_at(until, calls.next()).await {
        // Wait longer if this coordinator knows no leader, because it may be isolated and the
        // slower ones may know more.
        if !waits_for_all && let Ok(answer) = &answer {
            let patience = if answer.leader == 0 { 3 * STRAGGLER_WAIT } else { STRAGGLER_WAIT };
            until = until.min(Instant::now() + patience + 3 * began.elapsed());
        }
        answers[at] = Some(answer);
    }
    let view = |(endpoint, answer): (String, Option<_>)| {
        let late = format!("{endpoint}: no answer in {:.0?}", until - began);
        let answer = answer.unwrap_or_else(|| {
            Err(CliError::unreachable("cannot read the status").with_cause_text(late))
        });
        CoordinatorStatusReply { endpoint, answer }
    };
    endpoints.into_iter().zip(answers).map(view).collect()
}

async fn query_coordinator(
    cluster: &ClusterClient,
    endpoint: &str,
) -> CliResult<v1::StatusResponse> {
    let answer =
        method::STATUS.call(cluster.coordinator_at(endpoint)?.1, &v1::StatusRequest {}).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|it| error_from_status("read the status", endpoint, &it))
}

pub async fn health(cluster: &ClusterClient, service: &str) -> CliResult<Vec<v1::ServiceHealth>> {
    let request = v1::ListHealthRequest { service: service.to_owned(), after: String::new() };
    Ok(cluster
        .list_all_pages("read the health of services", method::LIST_HEALTH, request)
        .await?
        .services)
}
