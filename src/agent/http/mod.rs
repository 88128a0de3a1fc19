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
use regent_rpc::metrics::{TEXT_FORMAT, renamed, wants_deprecated};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use tokio::net::TcpListener;

pub use self::patroni::Sources;
use crate::roster::Roster;
use crate::status::{Page, Published};

type SharedPage = Arc<Mutex<Page>>;

/// What a check asks for beside the path.
#[derive(Deserialize)]
struct Wanted {
    /// Most bytes that its replay may be behind the primary: a number, or with a unit as PostgreSQL
    /// writes it (`16MB`).
    #[serde(default, deserialize_with = "bytes")]
    lag: Option<u64>,
    /// The partition of a pair that the client writes or reads.
    partition: Option<String>,
    /// `tag_zone=a`, as Patroni has it: the instance must have this tag with this value.
    #[serde(flatten)]
    others: BTreeMap<String, String>,
}

impl Wanted {
    /// Whether the instance has every tag that is asked for. Other words mean nothing.
    fn is_tagged(&self, roster: &Roster) -> bool {
        let tags =
            self.others.iter().filter_map(|(key, value)| Some((key.strip_prefix("tag_")?, value)));
        tags.into_iter().all(|(tag, value)| roster.has(tag, value))
    }
}

fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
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
    sources: Sources,
) -> std::io::Result<()> {
    let tls = sources.tls.clone();
    let app = paths(shared.clone(), sources.has_metrics)
        .merge(patroni::paths(shared.clone(), sources.into()));
    axum::serve(accept::Accepted::new(listener, shared, tls)?, app).await
}

/// HAProxy asks with OPTIONS unless told otherwise.
fn asked(yes: fn(&Published, &Wanted) -> bool) -> MethodRouter<SharedPage> {
    let answer = move |State(page): State<SharedPage>, Query(wanted): Query<Wanted>| async move {
        let page = page.lock();
        let now = page.of_partition(regent_fencer::clock::now(), wanted.partition.as_deref());
        let code = match yes(&now, &wanted) && wanted.is_tagged(&page.roster) {
            true => StatusCode::OK,
            false => StatusCode::SERVICE_UNAVAILABLE,
        };
        // Where a field of Patroni has the name of one of Regent, the latter stands.
        let mut body = patroni::instance(&page, &now);
        if let (Some(body), Ok(Value::Object(own))) =
            (body.as_object_mut(), serde_json::to_value(now))
        {
            body.extend(own);
        }
        (code, Json(body))
    };
    on(MethodFilter::GET.or(MethodFilter::HEAD).or(MethodFilter::OPTIONS), answer)
}

fn is_primary(now: &Published, _: &Wanted) -> bool {
    now.open && now.run == "primary"
}

fn is_readable(now: &Published, wanted: &Wanted) -> bool {
    now.takes_reads && wanted.lag.is_none_or(|most| now.lag_bytes <= most)
}

/// The weight 0 is Patroni's `noloadbalance`.
fn is_replica(now: &Published, wanted: &Wanted) -> bool {
    is_readable(now, wanted) && now.read_weight != Some(0)
}

/// A word means what it means to Patroni; what Regent has no like of is not there.
fn paths(shared: SharedPage, has_patroni_metrics: bool) -> Router {
    let mut app = Router::new();
    for path in ["/", "/primary", "/master", "/leader", "/read-write"] {
        app = app.route(path, asked(is_primary));
    }
    for path in ["/replica", "/standby"] {
        app = app.route(path, asked(is_replica));
    }
    // Sync sets are quorums: a commit waits for some of their members.
    for path in ["/sync", "/synchronous", "/quorum"] {
        app = app.route(path, asked(|now, wanted| is_replica(now, wanted) && now.is_sync));
    }
    for path in ["/async", "/asynchronous"] {
        app = app.route(path, asked(|now, wanted| is_replica(now, wanted) && !now.is_sync));
    }
    // Each instance of a service that follows an outside primary streams from there, and none leads.
    for path in ["/standby-leader", "/standby_leader"] {
        app = app.route(path, asked(|_, _| false));
    }
    for path in ["/read-only-sync", "/read-only-synchronous", "/read-only-quorum"] {
        let is_either = |now: &Published, wanted: &Wanted| {
            is_primary(now, wanted) || is_replica(now, wanted) && now.is_sync
        };
        app = app.route(path, asked(is_either));
    }
    let reads =
        |now: &Published, wanted: &Wanted| is_primary(now, wanted) || is_replica(now, wanted);
    let metrics = move |page, query| metrics_page(page, query, has_patroni_metrics);
    app.route("/read-only", asked(reads))
        .route(
            "/readiness",
            asked(|now, wanted| is_primary(now, wanted) || is_readable(now, wanted)),
        )
        .route("/health", asked(|now, _| now.answers))
        .route("/liveness", asked(|_, _| true))
        .route("/metrics", axum::routing::get(metrics))
        .with_state(shared)
}

async fn metrics_page(
    State(page): State<SharedPage>,
    RawQuery(query): RawQuery,
    has_patroni_metrics: bool,
) -> impl IntoResponse {
    let page = page.lock().clone();
    let (service, now) = (&page.roster.service, page.at(regent_fencer::clock::now()));
    let text = metrics::text(service, &now, page.restorable.as_ref()) + &metrics::of_agent(&page);
    let deprecated = wants_deprecated(query.as_deref());
    let text = renamed(&text, deprecated, |old| metrics::successor(service, old));
    let more =
        if has_patroni_metrics { patroni::metrics::text(&page, &now) } else { String::new() };
    ([(CONTENT_TYPE, TEXT_FORMAT)], more + &text)
}

#[cfg(test)]
mod tests;
