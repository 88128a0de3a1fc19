//! Implements `regent-operator run`, which reconciles `Coordinator` and `Postgres` resources while
//! this process holds the leader election Lease.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt};
use kube::api::DynamicObject;
use kube::runtime::controller::{self, Action, Controller};
use kube::runtime::watcher;
use serde_json::{Value, json};

use crate::api::{self, KubeClient, ResourceKind};
use crate::defaults::Defaults;
use crate::election::Election;
use crate::error::{Error, Result};
use crate::guards::{self, InUseFinalizers};
use crate::metrics::Metrics;
use crate::{coordinator, health, object, postgres};

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Limits the rate of reconciliations, because every status update triggers another one.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The namespaced kinds that are watched, so that their changes invalidate the cache immediately.
const WATCHED_KINDS: [ResourceKind; 11] = [
    api::POD,
    api::SERVICE,
    api::SECRET,
    api::CONFIG_MAP,
    api::PERSISTENT_VOLUME_CLAIM,
    api::STATEFUL_SET,
    api::DEPLOYMENT,
    api::DISRUPTION_BUDGET,
    api::ENDPOINT_SLICE,
    api::COORDINATOR,
    api::POSTGRES,
];

#[derive(clap::Args)]
pub struct ControllerArgs {
    /// Default image for new resources that do not specify one
    #[arg(long, env = "REGENT_IMAGE")]
    image: String,
    /// Watch only these namespaces [default: all]
    #[arg(long = "namespace", env = "REGENT_NAMESPACES", value_delimiter = ',')]
    namespaces: Vec<String>,
    /// The RoleBinding that gives the operator its permissions in every watched namespace
    #[arg(long)]
    role_binding: Option<String>,
    #[command(flatten)]
    defaults: Defaults,
    /// Namespace of the leader election Lease [default: the pod's or the kubeconfig's]
    #[arg(long, env = "POD_NAMESPACE")]
    lease_namespace: Option<String>,
    /// Name of this process in the leader election Lease [default: a random name]
    #[arg(long, env = "POD_NAME")]
    identity: Option<String>,
    /// Listen address for /healthz, /readyz and /metrics
    #[arg(long, default_value = "0.0.0.0:8080")]
    health: SocketAddr,
}

/// In-memory state shared by all reconciliations. It is safe to lose when the operator restarts.
#[derive(Default)]
pub struct OperatorContext {
    pub image: String,
    pub memories: postgres::ReconcileStates,
    pub clients: coordinator::ClientCache,
    pub guards: InUseFinalizers,
    defaults: Defaults,
    metrics: Arc<Metrics>,
}

pub async fn run(args: ControllerArgs) -> Result<()> {
    let metrics = Arc::<Metrics>::default();
    health::serve(args.health, metrics.clone()).await?;
    let client = kube::Client::try_default().await?;
    let home = args.lease_namespace.unwrap_or_else(|| client.default_namespace().to_owned());
    let kube = KubeClient::new(client, &home);
    let identity = args.identity.unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
    let mut election = Election::new(kube.clone(), identity);
    let guards = InUseFinalizers::new(args.role_binding);
    let context = Arc::new(OperatorContext {
        image: args.image,
        guards,
        defaults: args.defaults,
        metrics,
        ..OperatorContext::default()
    });
    let mut namespaces = args.namespaces;
    namespaces.retain(|it| !it.is_empty());
    if namespaces.is_empty() {
        namespaces.push(String::new());
    }
    let lead = async {
        loop {
            tracing::info!(
                namespace = home,
                "waiting to acquire the operator's leader election Lease"
            );
            context.metrics.is_leader.store(false, Relaxed);
            let since = election.acquire().await;
            context.metrics.is_leader.store(true, Relaxed);
            tracing::info!("acquired the leader election Lease; starting to reconcile");
            tokio::select! {
                () = election.keep_renewing(since) => tracing::warn!(
                    "cannot renew the leader election Lease; stopping all work"
                ),
                _ = join_all(leader_tasks(&kube, &namespaces, &context)) => {}
            }
        }
    };
    tokio::select! {
        stopped = health::wait_for_stop_signal() => stopped?,
        () = lead => {}
    }
    election.release().await
}

fn leader_tasks(
    kube: &KubeClient,
    namespaces: &[String],
    context: &Arc<OperatorContext>,
) -> Vec<BoxFuture<'static, ()>> {
    let mut duties = vec![kube.clone().invalidate_on_change(api::KUBERNETES_NODE).boxed()];
    for namespace in namespaces {
        duties.extend(
            WATCHED_KINDS
                .map(|kind| kube.in_namespace(namespace).invalidate_on_change(kind).boxed()),
        );
        if !namespace.is_empty() {
            duties.push(
                release_stale_finalizers(kube.in_namespace(namespace), context.clone()).boxed(),
            );
        }
        for kind in [api::COORDINATOR, api::POSTGRES] {
            duties.push(run_controller(kube.in_namespace(namespace), kind, context.clone()));
        }
    }
    duties
}

/// Updates a namespace's finalizers once at startup. The last resource may have been deleted just
/// before the previous operator exited, and then no reconciliation would release the RoleBinding.
async fn release_stale_finalizers(kube: KubeClient, context: Arc<OperatorContext>) {
    if let Err(error) = context.guards.update(&kube).await {
        tracing::warn!(namespace = kube.namespace(), %error, "cannot check the finalizers");
    }
}

fn run_controller(
    kube: KubeClient,
    kind: ResourceKind,
    context: Arc<OperatorContext>,
) -> BoxFuture<'static, ()> {
    let retry = |_, error: &Error, _| {
        if !error.is_conflict() {
            tracing::warn!(%error, "a reconciliation failed; retrying");
        }
        Action::requeue(RETRY_DELAY)
    };
    Controller::new_with(kube.api(kind), watcher::Config::default(), kind.resource())
        .with_config(controller::Config::default().debounce(DEBOUNCE))
        .run(move |it, context| reconcile(kube.clone(), kind, it, context).boxed(), retry, context)
        .for_each(|_| std::future::ready(()))
        .boxed()
}

async fn reconcile(
    kube: KubeClient,
    kind: ResourceKind,
    resource: Arc<DynamicObject>,
    context: Arc<OperatorContext>,
) -> Result<Action> {
    let (mut resource, began) = (json!(*resource), Instant::now());
    let kube = kube.in_namespace(object::string_at(&resource, "/metadata/namespace"));
    let outcome = reconcile_once(&kube, kind, &mut resource, &context).await;
    let is_ok = outcome.as_ref().err().is_none_or(Error::is_conflict);
    context.metrics.record_reconciliation(&resource, began.elapsed(), is_ok);
    outcome
}

async fn reconcile_once(
    kube: &KubeClient,
    kind: ResourceKind,
    resource: &mut Value,
    context: &OperatorContext,
) -> Result<Action> {
    context.guards.update(kube).await?;
    if kind == api::COORDINATOR && guards::is_deleted_and_unused(resource) {
        return Ok(Action::await_change());
    }
    context.defaults.fill_in(kube, resource).await?;
    let pause = if kind == api::POSTGRES {
        postgres::reconcile(context, kube, resource).boxed().await?
    } else {
        coordinator::reconcile(context, kube, resource).boxed().await?
    };
    Ok(Action::requeue(pause))
}
