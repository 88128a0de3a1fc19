//! The port for health checks of load balancers: the paths that Patroni's users know, HAProxy's
//! agent-check on the same port, and the metrics of this one instance.
//!
//! - [`accept`] tells the protocols apart and bounds connections; [`check`] is agent-check.

mod accept;
mod check;
mod metrics;
mod patroni;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Query, RawQuery, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Json, Router};
use parking_lot::Mutex;
use regent_rpc::metrics::{TEXT_FORMAT, apply_renames, includes_deprecated};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::net::TcpListener;

pub use self::patroni::EndpointSources;
use crate::roster::Roster;
use crate::status::{PublishedStatus, StatusPage};

type SharedPage = Arc<Mutex<StatusPage>>;

/// What a check asks for beside the path.
#[derive(Deserialize)]
struct HealthCheckParams {
    /// Most bytes that its replay may be behind the primary: a number, or with a unit as PostgreSQL
    /// writes it (`16MB`).
    #[serde(default, deserialize_with = "deserialize_bytes")]
    lag: Option<u64>,
    /// The partition of a pair that the client writes or reads.
    partition: Option<String>,
    /// `tag_zone=a`, as Patroni has it: the instance must have this tag with this value.
    #[serde(flatten)]
    others: BTreeMap<String, String>,
}

impl HealthCheckParams {
    /// Whether the instance has every tag that is asked for. Other words mean nothing.
    fn matches_tags(&self, roster: &Roster) -> bool {
        let tags =
            self.others.iter().filter_map(|(key, value)| Some((key.strip_prefix("tag_")?, value)));
        tags.into_iter().all(|(tag, value)| roster.has_tag(tag, value))
    }
}

fn deserialize_bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let text = String::deserialize(from)?;
    parse_bytes(&text).map(Some).ok_or_else(|| {
        serde::de::Error::custom(format!(
            "{text:?} is not a valid size; use a value such as 1048576 or 16MB"
        ))
    })
}

fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match &text[digits.len()..] {
        "" | "B" => 0,
        "kB" => 10,
        "MB" => 20,
        "GB" => 30,
        "TB" => 40,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Serves until the agent ends.
///
/// # Errors
/// The listener's.
pub async fn serve(
    listener: TcpListener,
    shared: SharedPage,
    sources: EndpointSources,
) -> std::io::Result<()> {
    let tls = sources.tls.clone();
    let app = health_routes(shared.clone(), sources.has_patroni_metrics)
        .merge(patroni::routes(shared.clone(), sources.into()));
    axum::serve(accept::HttpConnections::new(listener, shared, tls)?, app).await
}

/// HAProxy asks with OPTIONS unless told otherwise.
fn health_check_route(
    yes: fn(&PublishedStatus, &HealthCheckParams) -> bool,
) -> MethodRouter<SharedPage> {
    let answer = move |State(page): State<SharedPage>, Query(params): Query<HealthCheckParams>| async move {
        let page = page.lock();
        let now =
            page.partition_status_at(regent_fencer::clock::now(), params.partition.as_deref());
        let code = match yes(&now, &params) && params.matches_tags(&page.roster) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        // Where a field of Patroni has the name of one of Regent, the latter stands.
        let mut body = patroni::instance_json(&page, &now);
        if let (Some(body), Ok(Value::Object(own))) =
            (body.as_object_mut(), serde_json::to_value(now))
        {
            body.extend(own);
        }
        (code, Json(body))
    };
    on(MethodFilter::GET.or(MethodFilter::HEAD).or(MethodFilter::OPTIONS), answer)
}

fn is_primary(now: &PublishedStatus, _: &HealthCheckParams) -> bool {
    now.open && now.run == "primary"
}

fn is_readable(now: &PublishedStatus, params: &HealthCheckParams) -> bool {
    now.takes_reads && params.lag.is_none_or(|most| now.lag_bytes <= most)
}

/// The weight 0 is Patroni's `noloadbalance`.
fn is_replica(now: &PublishedStatus, params: &HealthCheckParams) -> bool {
    is_readable(now, params) && now.read_weight != Some(0)
}

/// A word means what it means to Patroni; what Regent has no like of is not there.
fn health_routes(shared: SharedPage, has_patroni_metrics: bool) -> Router {
    let mut app = Router::new();
    for path in ["/", "/primary", "/master", "/leader", "/read-write"] {
        app = app.route(path, health_check_route(is_primary));
    }
    for path in ["/replica", "/standby"] {
        app = app.route(path, health_check_route(is_replica));
    }
    // Sync sets are quorums: a commit waits for some of their members.
    for path in ["/sync", "/synchronous", "/quorum"] {
        app = app
            .route(path, health_check_route(|now, params| is_replica(now, params) && now.is_sync));
    }
    for path in ["/async", "/asynchronous"] {
        app = app
            .route(path, health_check_route(|now, params| is_replica(now, params) && !now.is_sync));
    }
    // Each instance of a service that follows an outside primary streams from there, and none leads.
    for path in ["/standby-leader", "/standby_leader"] {
        app = app.route(path, health_check_route(|_, _| false));
    }
    for path in ["/read-only-sync", "/read-only-synchronous", "/read-only-quorum"] {
        let is_either = |now: &PublishedStatus, params: &HealthCheckParams| {
            is_primary(now, params) || is_replica(now, params) && now.is_sync
        };
        app = app.route(path, health_check_route(is_either));
    }
    let reads = |now: &PublishedStatus, params: &HealthCheckParams| {
        is_primary(now, params) || is_replica(now, params)
    };
    let metrics = move |page, query| metrics_page(page, query, has_patroni_metrics);
    app.route("/read-only", health_check_route(reads))
        .route(
            "/readiness",
            health_check_route(|now, params| is_primary(now, params) || is_readable(now, params)),
        )
        .route("/health", health_check_route(|now, _| now.answers))
        .route("/liveness", health_check_route(|_, _| true))
        .route("/metrics", axum::routing::get(metrics))
        .with_state(shared)
}

async fn metrics_page(
    State(page): State<SharedPage>,
    RawQuery(query): RawQuery,
    has_patroni_metrics: bool,
) -> impl IntoResponse {
    let page = page.lock().clone();
    let (service, now) = (&page.roster.service, page.status_at(regent_fencer::clock::now()));
    let text = metrics::render(service, &now, page.restorable.as_ref())
        + &metrics::render_agent_info(&page);
    let deprecated = includes_deprecated(query.as_deref());
    let text = apply_renames(&text, deprecated, |old| metrics::successor(service, old));
    let more =
        if has_patroni_metrics { patroni::metrics::render(&page, &now) } else { String::new() };
    ([(CONTENT_TYPE, TEXT_FORMAT)], more + &text)
}

#[cfg(test)]
mod tests;
