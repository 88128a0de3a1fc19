//! The agent's health check port for load balancers. It serves Patroni-compatible HTTP paths,
//! HAProxy's agent-check protocol, and the metrics of this instance.
//!
//! [`accept`] detects the protocol and limits the connections, [`request`] reads paths and
//! parameters as Patroni does, and [`check`] implements agent-check.

mod accept;
mod check;
mod metrics;
mod patroni;
mod request;

use std::sync::Arc;

use axum::extract::{Query, RawQuery, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Json, Router};
use parking_lot::Mutex;
use regent_rpc::metrics::{PROMETHEUS_CONTENT_TYPE, apply_renames, scrape_includes_deprecated};
use serde_json::Value;
use tokio::net::TcpListener;

pub use self::patroni::EndpointSources;
use self::request::HealthCheckParams;
use crate::status::{PublishedStatus, StatusPage};

type SharedPage = Arc<Mutex<StatusPage>>;
type QueryPairs = Query<Vec<(String, String)>>;

/// Serves the health check port until the agent exits.
///
/// # Errors
/// An I/O error of the listener.
pub async fn serve(
    listener: TcpListener,
    shared: SharedPage,
    sources: EndpointSources,
) -> std::io::Result<()> {
    let tls = sources.tls.clone();
    let app = health_routes(shared.clone(), sources.has_patroni_metrics)
        .merge(patroni::routes(shared.clone(), sources.into()));
    // A router's own layers run after it has chosen a route, so an outer router rewrites the path.
    let rewrite = axum::middleware::map_request(request::with_canonical_path);
    let app = Router::new().fallback_service(app).layer(rewrite);
    axum::serve(accept::HttpConnections::new(listener, shared, tls)?, app).await
}

/// Builds a route that answers 200 if `yes` and the requested tags match, and 503 otherwise. It
/// also accepts OPTIONS, which is HAProxy's default method.
fn health_check_route(
    yes: fn(&PublishedStatus, &HealthCheckParams) -> bool,
) -> MethodRouter<SharedPage> {
    let answer = move |State(page): State<SharedPage>, uri: Uri, Query(query): QueryPairs| async move {
        let params = match HealthCheckParams::parse(uri.path(), query) {
            Ok(params) => params,
            Err(why) => return Err((StatusCode::BAD_REQUEST, why)),
        };
        let page = page.lock();
        let now =
            page.partition_status_at(regent_fencer::clock::now(), params.partition.as_deref());
        let code = match yes(&now, &params) && params.matches_tags(&page.roster) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        // If a Patroni field and a Regent field have the same name, Regent's value wins.
        let mut body = patroni::instance_json(&page, &now);
        if let (Some(body), Ok(Value::Object(own))) =
            (body.as_object_mut(), serde_json::to_value(now))
        {
            body.extend(own);
        }
        Ok((code, Json(body)))
    };
    on(MethodFilter::GET.or(MethodFilter::HEAD).or(MethodFilter::OPTIONS), answer)
}

fn is_primary(now: &PublishedStatus, _: &HealthCheckParams) -> bool {
    now.open && now.run == "primary"
}

fn is_readable(now: &PublishedStatus, params: &HealthCheckParams) -> bool {
    now.takes_reads && params.lag.is_none_or(|most| now.lag_bytes <= most)
}

/// True if reads should be balanced to this standby. A read weight of 0 corresponds to Patroni's
/// `noloadbalance`.
fn is_replica(now: &PublishedStatus, params: &HealthCheckParams) -> bool {
    is_readable(now, params) && now.read_weight != Some(0)
}

/// Builds the health check routes. Each path means the same as in Patroni, and paths without a
/// Regent equivalent are omitted.
fn health_routes(shared: SharedPage, has_patroni_metrics: bool) -> Router {
    let mut app = Router::new().route("/primary", health_check_route(is_primary));
    for path in ["/replica", "/standby"] {
        app = app.route(path, health_check_route(is_replica));
    }
    // These paths are equivalent, because Regent's synchronous standbys always form a quorum.
    for path in ["/sync", "/synchronous", "/quorum"] {
        app = app
            .route(path, health_check_route(|now, params| is_replica(now, params) && now.is_sync));
    }
    for path in ["/async", "/asynchronous"] {
        app = app
            .route(path, health_check_route(|now, params| is_replica(now, params) && !now.is_sync));
    }
    // Regent has no standby leader: every instance of a service that follows an external primary
    // streams directly from it.
    app = app.route("/standby-leader", health_check_route(|_, _| false));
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
    let deprecated = scrape_includes_deprecated(query.as_deref());
    let text = apply_renames(&text, deprecated, |old| metrics::replacement_metric(service, old));
    let more =
        if has_patroni_metrics { patroni::metrics::render(&page, &now) } else { String::new() };
    ([(CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], more + &text)
}

#[cfg(test)]
mod tests;
