//! The routes that the page calls. They are no public interface: `web/types.d.ts` changes with them.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::FutureExt as _;
use regent_core::authz::{Principal, Verb, allows};
use regent_rpc::pb::v1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::cache::Cache;
use super::fleet::{self, Fleet, Page};
use super::nodes::Nodes;
use super::{actions, approvals, assets, screens};
use crate::command::demo::Playground;
use crate::command::{notify, recovery};
use crate::error::{CliError, Context as _, Kind, Outcome};

/// How long viewers share an answer that shows a failover.
const LIVE: Duration = Duration::from_millis(150);
/// The same for histories.
const CALM: Duration = Duration::from_secs(2);
/// The leader judges each service for a fleet, so each service adds this to the life of that answer.
const PER_SERVICE: Duration = Duration::from_micros(500);
/// An action has a few names and a reason.
const MAX_BODY_BYTES: usize = 16 << 10;

pub struct Console {
    nodes: Arc<Nodes>,
    identity: Principal,
    lab: Option<Arc<Playground>>,
    fleet: Cache<Fleet>,
    recovery: Cache<Vec<v1::Recovery>>,
    operations: Cache<Vec<v1::Operation>>,
    screens: Cache<Value>,
}

/// What a screen is about.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Subject {
    service: String,
    id: u64,
}

impl Console {
    pub fn new(nodes: Arc<Nodes>, identity: Principal, lab: Option<Arc<Playground>>) -> Self {
        let (fleet, recovery, operations, screens) = Default::default();
        Self { nodes, identity, lab, fleet, recovery, operations, screens }
    }

    fn may(&self, verb: Verb) -> bool {
        allows(self.identity.role, verb)
    }

    async fn fleet(&self) -> Outcome<Arc<Fleet>> {
        let life = LIVE + PER_SERVICE * self.nodes.best().map_or(0, |it| it.services as u32);
        self.fleet.get("", life.min(CALM), self.nodes.read(|it| Fleet::read(it).boxed())).await
    }

    async fn recovery(&self) -> Outcome<Arc<Vec<v1::Recovery>>> {
        let read = self.nodes.read(|it| {
            async move { recovery::fetch(it.leader()?, "", screens::DAYS).await }.boxed()
        });
        self.recovery.get("", CALM, read).await
    }

    async fn operations(&self) -> Outcome<Arc<Vec<v1::Operation>>> {
        let read = self
            .nodes
            .read(|it| async move { screens::operations(&it.cluster, "", false).await }.boxed());
        self.operations.get("", CALM, read).await
    }

    /// What each screen shows around itself. It answers without any node too.
    async fn overview(&self) -> Value {
        let fleet = self.fleet().await;
        let unknown = fleet.as_ref().map_or_else(Some, |it| it.unknown.as_ref());
        json!({
            "identity": self.identity.to_string(),
            "may_run": self.may(Verb::OperationsRun),
            "may_answer": self.may(Verb::ApprovalsAnswer),
            "lab": self.lab.is_some(),
            "unknown": unknown.map(fleet::failure),
            "totals": fleet.as_ref().ok().map(|it| it.totals()),
            "coordinators": screens::coordinators(&self.nodes, unknown),
        })
    }

    async fn screen(&self, name: &str, subject: &Subject, page: &Page) -> Outcome<Value> {
        match name {
            "overview" => Ok(self.overview().await),
            "fleet" => {
                let (fleet, recovery) = tokio::join!(self.fleet(), self.recovery());
                Ok(fleet?.page(page, &recovery.unwrap_or_default()))
            }
            "problems" => {
                let (fleet, notify) = tokio::join!(self.fleet(), self.shared("notify", "", 0));
                let mut value = fleet?.problems(page)?;
                match notify {
                    Ok(notify) => value["notify"] = notify,
                    Err(why) => value["unread"] = fleet::failure(&why),
                }
                Ok(value)
            }
            "recoveries" => Ok(screens::recoveries(&self.recovery().await?, page)),
            "operations" => Ok(screens::history(&self.operations().await?, page)),
            "approvals" => self.fleet().await?.requests(page),
            "audit" if !self.may(Verb::AuditRead) => Err(CliError::refused(format!(
                "{} is not allowed to read the audit log",
                self.identity
            ))
            .hint("start the console with the certificate of an auditor or an admin")),
            _ => self.shared(name, &subject.service, subject.id).await,
        }
    }

    async fn shared(&self, name: &str, service: &str, id: u64) -> Outcome<Value> {
        let read = self.nodes.read(|source| match name {
            "service" => screens::service(source, service).boxed(),
            "operation" => screens::operation(source, service, id).boxed(),
            "approval" => approvals::request(source, service, id).boxed(),
            "report" => screens::report(source, service, id).boxed(),
            "recovery" => screens::recovery(source, service).boxed(),
            "routes" => screens::routes(source, service).boxed(),
            "notify" => {
                async move { Ok(notify::as_json(&notify::fetch(source.leader()?).await?)) }.boxed()
            }
            "audit" => screens::audit(source, id).boxed(),
            _ => std::future::ready(Err(CliError::usage("the console has no such page"))).boxed(),
        });
        let life =
            if matches!(name, "report" | "recovery" | "audit" | "notify") { CALM } else { LIVE };
        let answer = self.screens.get(&format!("{name} {id} {service}"), life, read).await?;
        Ok(Value::clone(&answer))
    }
}

/// Only the actions of the certificate's role have a route, and only a lab has faults.
pub fn router(console: Console) -> Router {
    let mut router = Router::new().route("/api/{screen}", get(screen));
    if console.may(Verb::OperationsRun) {
        router = router
            .route("/api/do/preview", post(preview))
            .route("/api/do/switchover", post(switchover));
    }
    if console.may(Verb::ApprovalsAnswer) {
        router = router.route("/api/do/answer", post(answer));
    }
    if let Some(lab) = &console.lab {
        router = router
            .route("/api/lab", get(hosts).with_state(Arc::clone(lab)))
            .route("/api/do/fault", post(fault).with_state(Arc::clone(lab)));
    }
    router
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(Arc::new(console))
        .merge(assets::router())
}

type Shared = State<Arc<Console>>;

async fn screen(
    console: Shared,
    name: Path<String>,
    subject: Query<Subject>,
    page: Query<Page>,
) -> Response {
    reply(console.screen(&name, &subject, &page).await)
}

async fn preview(console: Shared, Json(wish): Json<actions::Wish>) -> Response {
    reply(actions::preview(&console.nodes, wish).await)
}

async fn switchover(console: Shared, Json(order): Json<actions::Order>) -> Response {
    reply(actions::switchover(&console.nodes, order).await)
}

async fn answer(console: Shared, Json(vote): Json<actions::Vote>) -> Response {
    reply(actions::answer(&console.nodes, vote).await)
}

#[derive(Deserialize)]
struct Fault {
    action: String,
    target: String,
}

async fn hosts(State(lab): State<Arc<Playground>>) -> Response {
    reply(blocking(move || lab.as_json()).await)
}

async fn fault(State(lab): State<Arc<Playground>>, Json(it): Json<Fault>) -> Response {
    reply(blocking(move || lab.act(&it.action, &it.target).map(|()| json!({}))).await)
}

async fn blocking(work: impl FnOnce() -> Outcome<Value> + Send + 'static) -> Outcome<Value> {
    tokio::task::spawn_blocking(work).await.or_internal(|| "cannot use the lab".to_owned())?
}

fn reply(outcome: Outcome<Value>) -> Response {
    let code = match outcome.as_ref().map_err(|error| error.kind) {
        Ok(_) => StatusCode::OK,
        Err(Kind::Usage) => StatusCode::BAD_REQUEST,
        Err(Kind::Refused) => StatusCode::CONFLICT,
        Err(Kind::Unreachable) => StatusCode::SERVICE_UNAVAILABLE,
        Err(Kind::Internal) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (code, Json(outcome.unwrap_or_else(|error| error.to_json()))).into_response()
}
