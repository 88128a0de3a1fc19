//! The Patroni REST endpoints that monitoring tools and scripts read, with Patroni's field names
//! and meanings.
//!
//! These tools treat a missing field as "no", so an endpoint that cannot determine such a field
//! answers 503 instead of 200. No endpoint shows a secret, because the port has no authentication.

pub(super) mod cluster;
mod config;
mod instance;
pub mod metrics;

use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use regent_rpc::client::{Client, ClientOptions, OpenError};
use regent_rpc::tls::{PublicTls, Tls};
use serde_json::{Value, json};

use self::cluster::CoordinatorViewCache;
pub use self::instance::instance_json;
use super::SharedPage;
use crate::config::HostConfig;

/// The Patroni version to report. Tools parse it to decide how to read the responses. The responses
/// match Patroni 4.0, and no real release has this number.
const PATRONI_VERSION: [u32; 3] = [4, 0, 99];

/// The data sources and options of the Patroni endpoints, apart from the agent's status page.
#[derive(Default)]
pub struct EndpointSources {
    /// The client for querying the coordinators. `None` if they cannot be queried.
    coordinators: Option<CoordinatorViewCache>,
    data_dir: PathBuf,
    /// True if `/metrics` also includes the `patroni_*` metrics.
    pub has_patroni_metrics: bool,
    /// The TLS configuration, if the port also accepts HTTPS.
    pub tls: Option<Arc<PublicTls>>,
}

impl EndpointSources {
    /// Builds the sources from the agent's configuration. The client does not connect to a
    /// coordinator until `/cluster` is first requested.
    pub(crate) fn from_host(
        HostConfig { config, data_dir, .. }: &HostConfig,
        tls: Arc<Tls>,
    ) -> Result<Self, OpenError> {
        let client = Client::new(&config.nodes, tls, ClientOptions::default())?;
        Ok(Self {
            coordinators: Some(CoordinatorViewCache::new(client, config.service.clone())),
            data_dir: data_dir.clone(),
            has_patroni_metrics: config.http.patroni_metrics,
            tls: config.http.tls.as_ref().map(|it| Arc::new(PublicTls::new(&it.cert, &it.key))),
        })
    }
}

type PatroniState = State<(SharedPage, Arc<EndpointSources>)>;
type JsonResponse = (StatusCode, Json<Value>);

fn respond(is_sure: bool, body: Value) -> JsonResponse {
    (if is_sure { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, Json(body))
}

pub fn routes(page: SharedPage, sources: Arc<EndpointSources>) -> Router {
    Router::new()
        .route("/patroni", get(get_patroni))
        .route("/cluster", get(get_cluster))
        .route("/config", get(get_config))
        .route("/history", get(get_history))
        .with_state((page, sources))
}

async fn get_patroni(State((page, _)): PatroniState) -> JsonResponse {
    let page = page.lock();
    respond(true, instance_json(&page, &page.status_at(regent_fencer::clock::now())))
}

async fn get_cluster(State((page, sources)): PatroniState) -> JsonResponse {
    let known = match &sources.coordinators {
        Some(nodes) => nodes.fetch().await,
        None => None,
    };
    let page = page.lock();
    let now = page.status_at(regent_fencer::clock::now());
    respond(known.is_some(), cluster::cluster_json(&page, &now, known.as_deref()))
}

async fn get_config(State((page, _)): PatroniState) -> JsonResponse {
    let page = page.lock();
    let body = page.roster.instruction.as_deref().map(config::config_json);
    respond(
        page.status_at(regent_fencer::clock::now()).is_current && body.is_some(),
        body.unwrap_or(json!({})),
    )
}

async fn get_history(State((page, sources)): PatroniState) -> JsonResponse {
    let timeline = page.lock().published.timeline;
    let file = sources.data_dir.join(format!("pg_wal/{timeline:08X}.history"));
    let text = match timeline {
        1 => Some(String::new()),
        _ => tokio::fs::read_to_string(file).await.ok(),
    };
    respond(text.is_some(), history_to_json(&text.unwrap_or_default()))
}

/// Converts a timeline history file to JSON. Each earlier timeline gets an entry with its number,
/// its end LSN and the reason for the switch.
fn history_to_json(text: &str) -> Value {
    let entry = |line: &str| {
        let mut fields = line.splitn(3, '\t');
        let timeline: u32 = fields.next()?.trim().parse().ok()?;
        let (high, low) = fields.next()?.split_once('/')?;
        let [high, low] = [high, low].map(|it| u32::from_str_radix(it, 16).ok().map(u64::from));
        Some(json!([timeline, high? << 32 | low?, fields.next().unwrap_or_default()]))
    };
    text.lines().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_has_each_earlier_timeline_and_no_comment() {
        let file = "1\t0/3000158\tno recovery target specified\n\n# a note\n3\t1/10\tbefore noon\n";
        let expected = json!([
            [1, 0x300_0158, "no recovery target specified"],
            [3, 0x1_0000_0010_u64, "before noon"]
        ]);
        assert_eq!(history_to_json(file), expected);
    }
}
