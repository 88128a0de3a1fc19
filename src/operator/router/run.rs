//! Main loop of the router process. It watches pods and EndpointSlices, and runs one routing task
//! for each database.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::StreamExt as _;
use kube::api::DynamicObject;
use kube::runtime::watcher::Event;
use regent_rpc::client::{Client, ClientOptions};
use regent_rpc::tls::Tls;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::deploy::ROUTER_COMPONENT;
use super::follow::{DatabaseObjects, REQUEST_TIMEOUT, Router, sync_routes};
use super::slice;
use crate::api::{ENDPOINT_SLICE, KubeClient, POD};
use crate::error::{Error, Result};
use crate::object::{COMPONENT_LABEL, COORDINATOR_LABEL, INSTANCE_LABEL, POSTGRES_LABEL, label};
use crate::{certificates, health};

#[derive(clap::Args)]
pub struct RouterRunArgs {
    /// Name of the Coordinator resource, in the pod's or the kubeconfig's namespace
    #[arg(long)]
    coordinator: String,
    /// Addresses of the coordinators, as IP:PORT
    #[arg(long, required = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// The directory with tls.crt, tls.key and ca.crt
    #[arg(long, default_value = certificates::TLS_MOUNT_DIR)]
    tls: PathBuf,
    /// The name of this router in `regent routes`
    #[arg(long, env = "POD_NAME")]
    identity: String,
    /// Listen address for /readyz and /metrics. The port opens once the router has listed the
    /// pods and EndpointSlices
    #[arg(long, default_value = "0.0.0.0:7402")]
    health: SocketAddr,
}

/// Cache of the objects of a Kubernetes watch, by name. A relist replaces the cached objects only
/// when it is complete.
#[derive(Default)]
struct WatchCache {
    all: Option<BTreeMap<String, Value>>,
    partial_list: BTreeMap<String, Value>,
}

impl WatchCache {
    fn apply_event(&mut self, event: Event<DynamicObject>) {
        let entry = |mut it: DynamicObject| {
            it.metadata.managed_fields = None;
            (it.metadata.name.clone().unwrap_or_default(), json!(it))
        };
        match event {
            Event::Init => self.partial_list.clear(),
            Event::InitApply(it) => self.partial_list.extend([entry(it)]),
            Event::InitDone => self.all = Some(std::mem::take(&mut self.partial_list)),
            Event::Apply(it) => self.all.get_or_insert_default().extend([entry(it)]),
            Event::Delete(it) => drop(self.all.get_or_insert_default().remove(&entry(it).0)),
        }
    }
}

pub async fn run(args: RouterRunArgs) -> Result<()> {
    tokio::select! {
        stopped = health::wait_for_stop_signal() => stopped,
        failed = route(args) => failed,
    }
}

async fn route(args: RouterRunArgs) -> Result<()> {
    let tls = certificates::load_mounted_tls(&args.tls)?;
    // Keep this client alive, because it reloads the TLS certificate only until it is dropped.
    let nodes = Client::new(&args.endpoints, tls.clone(), ClientOptions::default())
        .map_err(Error::other)?;
    let client = kube::Client::try_default().await?;
    let kube =
        KubeClient::new(client.clone(), client.default_namespace()).with_timeout(REQUEST_TIMEOUT);
    let own = format!("{COORDINATOR_LABEL}={}", args.coordinator);
    let mut pod_events = kube.watch(POD, &format!("{own},{INSTANCE_LABEL}"));
    let mut slice_events =
        kube.watch(ENDPOINT_SLICE, &format!("{own},{COMPONENT_LABEL}={ROUTER_COMPONENT}"));
    let router = Arc::new(Router { kube, name: args.identity, coordinators: nodes.channels() });
    let (mut pods, mut slices) = (WatchCache::default(), WatchCache::default());
    let mut tasks = BTreeMap::<String, watch::Sender<DatabaseObjects>>::new();
    let mut health = Some(serve_health(args.health, tls));
    loop {
        tokio::select! {
            Some(event) = pod_events.next() => pods.apply_event(event),
            Some(event) = slice_events.next() => slices.apply_event(event),
            else => return Err(Error::other("the watches on the Kubernetes API server have ended")),
        }
        let (Some(pods), Some(slices)) = (&pods.all, &slices.all) else { continue };
        let databases = group_by_database(pods, slices);
        tasks.retain(|service, _| databases.contains_key(service.as_str()));
        for (service, objects) in databases {
            if let Some(task) = tasks.get(service) {
                task.send_replace(objects);
            } else {
                let (task, objects) = watch::channel(objects);
                tokio::spawn(sync_routes(router.clone(), service.to_owned(), objects));
                tasks.insert(service.to_owned(), task);
            }
        }
        if let Some(open) = health.take() {
            open.await?;
        }
    }
}

fn group_by_database<'a>(
    pods: &BTreeMap<String, Value>,
    slices: &'a BTreeMap<String, Value>,
) -> BTreeMap<&'a str, DatabaseObjects> {
    let mut all = BTreeMap::<_, DatabaseObjects>::new();
    for (name, slice) in slices {
        let objects = all.entry(label(slice, POSTGRES_LABEL)).or_default();
        let place =
            if name.ends_with("-rw") { &mut objects.rw_slice } else { &mut objects.ro_slice };
        *place = slice.clone();
    }
    for pod in pods.values() {
        if let Some(objects) = all.get_mut(label(pod, POSTGRES_LABEL)) {
            objects.pods.extend(slice::pod_endpoint(pod));
        }
    }
    all
}

async fn serve_health(address: SocketAddr, tls: Arc<Tls>) -> Result<()> {
    let metrics =
        move || std::future::ready(certificates::trust_bundle_metric_line(&tls.bundle_sha256()));
    let routes = axum::Router::new()
        .route("/readyz", axum::routing::get("ok\n"))
        .route("/metrics", axum::routing::get(metrics));
    let failed = |error| Error::other(format!("cannot listen at {address}: {error}"));
    tokio::spawn(
        axum::serve(TcpListener::bind(address).await.map_err(failed)?, routes).into_future(),
    );
    Ok(())
}
