//! The HTTP endpoints that the console's web page calls. They are not a public API, and must be
//! kept in sync with `web/types.d.ts`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::FutureExt as _;
use regent_core::authz::{Permission, Principal, role_has_permission};
use regent_rpc::pb::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::cache::ResponseCache;
use super::coordinators::CoordinatorMonitor;
use super::fleet::{self, FleetSnapshot, PageQuery};
use super::{actions, approvals, assets, screens};
use crate::command::demo::Playground;
use crate::command::{notify, recovery};
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};

/// Cache lifetime for data that changes quickly during a failover.
const LIVE_CACHE_TTL: Duration = Duration::from_millis(150);
/// Cache lifetime for historical data.
const HISTORY_CACHE_TTL: Duration = Duration::from_secs(2);
/// Extra cache lifetime per service for the list of all services, because the Raft leader must
/// evaluate each one.
const CACHE_TTL_PER_SERVICE: Duration = Duration::from_micros(500);
/// Request size limit. An action contains only a few names and a reason.
const MAX_BODY_BYTES: usize = 16 << 10;

pub struct Console {
    nodes: Arc<CoordinatorMonitor>,
    identity: Principal,
    lab: Option<Arc<Playground>>,
    fleet: ResponseCache<FleetSnapshot>,
    recovery: ResponseCache<Vec<v1::Recovery>>,
    operations: ResponseCache<Vec<v1::Operation>>,
    screens: ResponseCache<Value>,
}

/// Query parameters that identify the service and the item that a screen shows.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ScreenQuery {
    service: String,
    id: u64,
}

impl Console {
    pub fn new(
        nodes: Arc<CoordinatorMonitor>,
        identity: Principal,
        lab: Option<Arc<Playground>>,
    ) -> Self {
        let (fleet, recovery, operations, screens) = Default::default();
        Self { nodes, identity, lab, fleet, recovery, operations, screens }
    }

    fn has_permission(&self, verb: Permission) -> bool {
        role_has_permission(self.identity.role, verb)
    }

    async fn fleet(&self) -> CliResult<Arc<FleetSnapshot>> {
        let life = LIVE_CACHE_TTL
            + CACHE_TTL_PER_SERVICE * self.nodes.newest_status().map_or(0, |it| it.services as u32);
        self.fleet
            .get(
                "",
                life.min(HISTORY_CACHE_TTL),
                self.nodes.read(|it| FleetSnapshot::read(it).boxed()),
            )
            .await
    }

    async fn recovery(&self) -> CliResult<Arc<Vec<v1::Recovery>>> {
        let read = self.nodes.read(|it| {
            async move {
                recovery::fetch_outage_reports(it.require_leader()?, "", screens::SLO_PERIOD_DAYS)
                    .await
            }
            .boxed()
        });
        self.recovery.get("", HISTORY_CACHE_TTL, read).await
    }

    async fn operations(&self) -> CliResult<Arc<Vec<v1::Operation>>> {
        let read = self
            .nodes
            .read(|it| async move { screens::operations(&it.cluster, "", false).await }.boxed());
        self.operations.get("", HISTORY_CACHE_TTL, read).await
    }

    /// Returns the data shown on every screen, such as the user's identity and service totals. It
    /// succeeds even if no coordinator is reachable.
    async fn overview(&self) -> Value {
        let fleet = self.fleet().await;
        let unknown = fleet.as_ref().map_or_else(Some, |it| it.health_error.as_ref());
        json!({
            "identity": self.identity.to_string(),
            "may_run": self.has_permission(Permission::OperationsRun),
            "may_answer": self.has_permission(Permission::ApprovalsAnswer),
            "lab": self.lab.is_some(),
            "unknown": unknown.map(fleet::error_json),
            "totals": fleet.as_ref().ok().map(|it| it.totals()),
            "coordinators": screens::coordinators(&self.nodes, unknown),
        })
    }

    async fn screen(
        &self,
        name: &str,
        subject: &ScreenQuery,
        page: &PageQuery,
    ) -> CliResult<Value> {
        match name {
            "overview" => Ok(self.overview().await),
            "fleet" => {
                let (fleet, recovery) = tokio::join!(self.fleet(), self.recovery());
                Ok(fleet?.services_page(page, &recovery.unwrap_or_default()))
            }
            "problems" => {
                let (fleet, notify) =
                    tokio::join!(self.fleet(), self.cached_screen("notify", "", 0));
                let mut value = fleet?.problems(page)?;
                match notify {
                    Ok(notify) => value["notify"] = notify,
                    Err(why) => value["unread"] = fleet::error_json(&why),
                }
                Ok(value)
            }
            "recoveries" => Ok(screens::recovery_stats_page(&self.recovery().await?, page)),
            "operations" => Ok(screens::history(&self.operations().await?, page)),
            "approvals" => self.fleet().await?.approval_requests_page(page),
            "audit" if !self.has_permission(Permission::AuditRead) => Err(CliError::refused(
                format!("{} is not allowed to read the audit log", self.identity),
            )
            .hint("start the console with the certificate of an auditor or an admin")),
            _ => self.cached_screen(name, &subject.service, subject.id).await,
        }
    }

    async fn cached_screen(&self, name: &str, service: &str, id: u64) -> CliResult<Value> {
        let read = self.nodes.read(|source| match name {
            "service" => screens::service(source, service).boxed(),
            "operation" => screens::operation(source, service, id).boxed(),
            "approval" => approvals::approval_request_json(source, service, id).boxed(),
            "report" => screens::report(source, service, id).boxed(),
            "recovery" => screens::recovery_stats(source, service).boxed(),
            "routes" => screens::routes(source, service).boxed(),
            "notify" => async move {
                Ok(notify::as_json(&notify::fetch_alerts(source.require_leader()?).await?))
            }
            .boxed(),
            "audit" => screens::audit_records_page(source, id).boxed(),
            _ => std::future::ready(Err(CliError::usage("the console has no such page"))).boxed(),
        });
        let life = if matches!(name, "report" | "recovery" | "audit" | "notify") {
            HISTORY_CACHE_TTL
        } else {
            LIVE_CACHE_TTL
        };
        let answer = self.screens.get(&format!("{name} {id} {service}"), life, read).await?;
        Ok(Value::clone(&answer))
    }
}

/// Builds the HTTP router. Actions get a route only if the certificate's role permits them, and
/// fault injection only for a test cluster.
pub fn router(console: Console) -> Router {
    let mut router = Router::new().route("/api/{screen}", get(screen));
    if console.has_permission(Permission::OperationsRun) {
        router = router
            .route("/api/do/preview", post(preview))
            .route("/api/do/switchover", post(switchover));
    }
    if console.has_permission(Permission::ApprovalsAnswer) {
        router = router.route("/api/do/answer", post(answer));
    }
    if let Some(lab) = &console.lab {
        router = router
            .route("/api/lab", get(lab_hosts).with_state(Arc::clone(lab)))
            .route("/api/do/fault", post(inject_fault).with_state(Arc::clone(lab)));
    }
    router
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(Arc::new(console))
        .merge(assets::router())
}

type ConsoleState = State<Arc<Console>>;

async fn screen(
    console: ConsoleState,
    name: Path<String>,
    subject: Query<ScreenQuery>,
    page: Query<PageQuery>,
) -> Response {
    reply(console.screen(&name, &subject, &page).await)
}

async fn preview(console: ConsoleState, Json(target): Json<actions::SwitchoverTarget>) -> Response {
    reply(actions::preview_switchover(&console.nodes, target).await)
}

async fn switchover(
    console: ConsoleState,
    Json(order): Json<actions::ConfirmedSwitchover>,
) -> Response {
    reply(actions::switchover(&console.nodes, order).await)
}

async fn answer(console: ConsoleState, Json(vote): Json<actions::ApprovalSubmission>) -> Response {
    reply(actions::answer_approval(&console.nodes, vote).await)
}

#[derive(Deserialize)]
struct InjectFaultRequest {
    action: String,
    target: String,
}

async fn lab_hosts(State(lab): State<Arc<Playground>>) -> Response {
    reply(run_blocking(move || lab.status_json()).await)
}

async fn inject_fault(
    State(lab): State<Arc<Playground>>,
    Json(it): Json<InjectFaultRequest>,
) -> Response {
    reply(run_blocking(move || lab.apply_action(&it.action, &it.target).map(|()| json!({}))).await)
}

async fn run_blocking(
    work: impl FnOnce() -> CliResult<Value> + Send + 'static,
) -> CliResult<Value> {
    tokio::task::spawn_blocking(work).await.or_internal(|| "cannot use the lab".to_owned())?
}

fn reply(outcome: CliResult<Value>) -> Response {
    let code = match outcome.as_ref().map_err(|error| error.kind) {
        Ok(_) => StatusCode::OK,
        Err(CliErrorKind::Usage) => StatusCode::BAD_REQUEST,
        Err(CliErrorKind::Refused) => StatusCode::CONFLICT,
        Err(CliErrorKind::Unreachable) => StatusCode::SERVICE_UNAVAILABLE,
        Err(CliErrorKind::Internal) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (code, Json(outcome.unwrap_or_else(|error| error.to_json()))).into_response()
}
