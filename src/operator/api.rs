//! The operator's client for the Kubernetes API server. Objects are untyped JSON values, so that
//! they read like manifests and the generic code of `kube` is compiled only once for all kinds.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use kube::api::{
    Api, ApiResource, DeleteParams, DynamicObject, GetParams, ListParams, Patch, PatchParams,
    PostParams, Preconditions,
};
use kube::core::Request;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Client, Resource};
use serde_json::{Value, json};

use crate::cache::{self, Cache};
use crate::condition::{self, Condition};
use crate::error::{Error, Result};
use crate::object::{self, MANAGED_BY_LABEL, OPERATOR_NAME, name, uid};

/// Default request timeout, so that an unreachable API server cannot stall a reconciliation.
const TIMEOUT: Duration = Duration::from_secs(10);
const UNWATCHED_MAX_AGE: Duration = Duration::from_secs(5);
/// Annotation with the digest of the last applied manifest. It reveals when a field was removed
/// from the manifest.
const APPLIED_DIGEST: &str = "regent.example.org/applied";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceKind {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
}

pub const POD: ResourceKind = ResourceKind::new("v1", "Pod", "pods");
pub const SERVICE: ResourceKind = ResourceKind::new("v1", "Service", "services");
pub const SECRET: ResourceKind = ResourceKind::new("v1", "Secret", "secrets");
pub const CONFIG_MAP: ResourceKind = ResourceKind::new("v1", "ConfigMap", "configmaps");
pub const PERSISTENT_VOLUME_CLAIM: ResourceKind =
    ResourceKind::new("v1", "PersistentVolumeClaim", "persistentvolumeclaims");
/// The Kubernetes kind `Node`. The operator calls it a worker, because "node" in Regent's API means
/// a coordinator.
pub const KUBERNETES_NODE: ResourceKind = ResourceKind::new("v1", "Node", "nodes");
pub const NAMESPACE: ResourceKind = ResourceKind::new("v1", "Namespace", "namespaces");
pub const ENDPOINTS: ResourceKind = ResourceKind::new("v1", "Endpoints", "endpoints");
const EVENT: ResourceKind = ResourceKind::new("v1", "Event", "events");
pub const STATEFUL_SET: ResourceKind = ResourceKind::new("apps/v1", "StatefulSet", "statefulsets");
pub const DEPLOYMENT: ResourceKind = ResourceKind::new("apps/v1", "Deployment", "deployments");
pub const DISRUPTION_BUDGET: ResourceKind =
    ResourceKind::new("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets");
pub const ENDPOINT_SLICE: ResourceKind =
    ResourceKind::new("discovery.k8s.io/v1", "EndpointSlice", "endpointslices");
pub const ROLE_BINDING: ResourceKind =
    ResourceKind::new("rbac.authorization.k8s.io/v1", "RoleBinding", "rolebindings");
pub const LEASE: ResourceKind = ResourceKind::new("coordination.k8s.io/v1", "Lease", "leases");
pub const POSTGRES: ResourceKind =
    ResourceKind::new("regent.example.org/v1alpha1", "Postgres", "postgreses");
pub const COORDINATOR: ResourceKind =
    ResourceKind::new("regent.example.org/v1alpha1", "Coordinator", "coordinators");

impl ResourceKind {
    pub const fn new(api_version: &'static str, kind: &'static str, plural: &'static str) -> Self {
        Self { api_version, kind, plural }
    }

    pub fn resource(self) -> ApiResource {
        let (group, version) = self.api_version.split_once('/').unwrap_or(("", self.api_version));
        ApiResource {
            group: group.into(),
            version: version.into(),
            api_version: self.api_version.into(),
            kind: self.kind.into(),
            plural: self.plural.into(),
        }
    }

    fn with_type_meta(self, mut object: Value) -> Value {
        object["apiVersion"] = self.api_version.into();
        object["kind"] = self.kind.into();
        object
    }

    fn managed_selector(self) -> String {
        let is_foreign = [KUBERNETES_NODE, POSTGRES, COORDINATOR].contains(&self);
        if is_foreign { String::new() } else { format!("{MANAGED_BY_LABEL}={OPERATOR_NAME}") }
    }
}

/// A Kubernetes API client for one namespace. An empty namespace means all namespaces.
#[derive(Clone)]
pub struct KubeClient {
    client: Client,
    namespace: String,
    cache: Arc<Cache>,
    timeout: Duration,
}

impl KubeClient {
    pub fn new(client: Client, namespace: &str) -> Self {
        Self { client, namespace: namespace.to_owned(), cache: Arc::default(), timeout: TIMEOUT }
    }

    /// Returns this client with a different request timeout.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub fn in_namespace(&self, namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), ..self.clone() }
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    fn scope(&self, kind: ResourceKind) -> Option<&str> {
        Some(self.namespace())
            .filter(|it| ![KUBERNETES_NODE, NAMESPACE].contains(&kind) && !it.is_empty())
    }

    fn cache_key(&self, kind: ResourceKind) -> cache::CacheKey {
        (kind.plural, self.scope(kind).unwrap_or_default().to_owned())
    }

    fn path(&self, kind: ResourceKind) -> Request {
        Request::new(DynamicObject::url_path(&kind.resource(), self.scope(kind)))
    }

    pub fn api(&self, kind: ResourceKind) -> Api<DynamicObject> {
        match self.scope(kind) {
            Some(namespace) => {
                Api::namespaced_with(self.client.clone(), namespace, &kind.resource())
            }
            None => Api::all_with(self.client.clone(), &kind.resource()),
        }
    }

    async fn send(&self, request: axum::http::Request<Vec<u8>>) -> Result<Value> {
        let answer =
            tokio::time::timeout(self.timeout, Box::pin(self.client.request(request))).await;
        Ok(answer.map_err(|_| Error::other("the API server does not answer"))??)
    }

    async fn write(
        &self,
        kind: ResourceKind,
        request: axum::http::Request<Vec<u8>>,
    ) -> Result<Value> {
        let answer = self.send(request).await;
        self.cache.invalidate(&self.cache_key(kind));
        answer
    }

    pub async fn get(&self, kind: ResourceKind, name: &str) -> Result<Option<Value>> {
        none_if_not_found(self.send(self.path(kind).get(name, &GetParams::default())?).await)
    }

    pub async fn list(&self, kind: ResourceKind, selector: &str) -> Result<Vec<Value>> {
        let request = self.path(kind).list(&ListParams::default().labels(selector))?;
        let Value::Array(mut items) = self.send(request).await?["items"].take() else {
            return Ok(Vec::new());
        };
        for metadata in items.iter_mut().filter_map(|it| it["metadata"].as_object_mut()) {
            metadata.remove("managedFields");
        }
        Ok(items.into_iter().map(|item| kind.with_type_meta(item)).collect())
    }

    /// Lists the objects of a kind, from the cache if possible. Only objects that the operator
    /// manages are included, except that Kubernetes nodes and Regent's custom resources are all
    /// listed.
    pub async fn list_cached(&self, kind: ResourceKind) -> Result<Arc<[Value]>> {
        let ticket = match self.cache.read(&self.cache_key(kind)) {
            Ok(list) => return Ok(list),
            Err(ticket) => ticket,
        };
        let list: Arc<[Value]> = self.list(kind, &kind.managed_selector()).await?.into();
        self.cache.fill(&self.cache_key(kind), ticket, list.clone());
        Ok(list)
    }

    /// Gets an object that the operator does not watch. The result may be a cached copy up to
    /// `UNWATCHED_MAX_AGE` old.
    pub async fn get_unwatched_cached(
        &self,
        kind: ResourceKind,
        name: &str,
    ) -> Result<Option<Value>> {
        let key = (kind.plural, format!("{}/{name}", self.namespace));
        let ticket = match self.cache.read_with_max_age(&key, UNWATCHED_MAX_AGE) {
            Ok(found) => return Ok(found.first().cloned()),
            Err(ticket) => ticket,
        };
        let found = self.get(kind, name).await?;
        self.cache.fill(&key, ticket, found.iter().cloned().collect());
        Ok(found)
    }

    /// Watches a kind and invalidates its cached lists whenever an object changes. Never returns.
    pub async fn invalidate_on_change(self, kind: ResourceKind) {
        use watcher::Event::{Apply, Delete, InitApply};
        let mut events = self.watch(kind, &kind.managed_selector());
        while let Some(event) = events.next().await {
            let (Apply(changed) | Delete(changed) | InitApply(changed)) = event else { continue };
            let key = (kind.plural, changed.metadata.namespace.clone().unwrap_or_default());
            // Kubernetes nodes update their status constantly, so only changes to `spec` (cordons
            // and taints) invalidate the list.
            let is_same = |old: &Value| {
                Some(name(old)) == changed.metadata.name.as_deref()
                    && old["spec"] == changed.data["spec"]
            };
            if kind != KUBERNETES_NODE
                || !self.cache.read(&key).is_ok_and(|list| list.iter().any(is_same))
            {
                self.cache.invalidate(&key);
            }
        }
    }

    /// Applies a manifest with server-side apply. Sends nothing if the object already matches, and
    /// fails if the object belongs to another owner.
    pub async fn apply(&self, kind: ResourceKind, desired: Value) -> Result<Value> {
        let mut desired = kind.with_type_meta(object::without_nulls(desired));
        desired["metadata"]["labels"][MANAGED_BY_LABEL] = OPERATOR_NAME.into();
        desired["metadata"]["annotations"][APPLIED_DIGEST] =
            object::short_json_digest(&desired).into();
        let cached =
            self.list_cached(kind).await?.iter().find(|it| name(it) == name(&desired)).cloned();
        let forms = |of: &Value| [object::short_json_digest(&desired), object::content_digest(of)];
        let present = match cached {
            Some(present) if object::contains_desired_fields(&present, &desired) => {
                return Ok(present);
            }
            Some(present) if self.cache.is_server_normalized(uid(&present), &forms(&present)) => {
                return Ok(present);
            }
            Some(present) => Some(present),
            None => self.get(kind, name(&desired)).await?,
        };
        check_same_owner(present, &desired)?;
        let options = PatchParams::apply(OPERATOR_NAME).force();
        let request = self.path(kind).patch(name(&desired), &options, &Patch::Apply(&desired))?;
        let stored = self.write(kind, request).await?;
        if !object::contains_desired_fields(&stored, &desired) {
            self.cache.record_server_normalized(uid(&stored), forms(&stored));
        }
        Ok(stored)
    }

    /// Creates an object. If the name is taken by another owner's object, the error explains how to
    /// fix that.
    pub async fn create(&self, kind: ResourceKind, object: Value) -> Result<Value> {
        let object = kind.with_type_meta(object);
        let request =
            self.path(kind).create(&PostParams::default(), object.to_string().into_bytes())?;
        let answer = self.write(kind, request).await;
        if answer.as_ref().is_err_and(Error::is_conflict) && !name(&object).is_empty() {
            check_same_owner(self.get(kind, name(&object)).await?, &object)?;
        }
        answer
    }

    /// Has the API server validate and admit the creation of an object, without storing it.
    pub async fn create_dry_run(&self, kind: ResourceKind, object: Value) -> Result<()> {
        let body = kind.with_type_meta(object::without_nulls(object)).to_string().into_bytes();
        let options = PostParams { dry_run: true, ..PostParams::default() };
        self.send(self.path(kind).create(&options, body)?).await.map(drop)
    }

    /// Replaces an object. Fails with a conflict if its `resourceVersion` is outdated.
    pub async fn replace(&self, kind: ResourceKind, object: Value) -> Result<Value> {
        let object = kind.with_type_meta(object);
        let body = object.to_string().into_bytes();
        self.write(kind, self.path(kind).replace(name(&object), &PostParams::default(), body)?)
            .await
    }

    /// Applies a JSON merge patch to the named object.
    pub async fn patch(&self, kind: ResourceKind, name: &str, patch: Value) -> Result<Value> {
        self.write(
            kind,
            self.path(kind).patch(name, &PatchParams::default(), &Patch::Merge(&patch))?,
        )
        .await
    }

    /// Adds or removes a finalizer, and returns whether the object changed.
    pub async fn set_finalizer(
        &self,
        (kind, object): (ResourceKind, &Value),
        finalizer: &str,
        should_have: bool,
    ) -> Result<bool> {
        if object::has_finalizer(object, finalizer) == should_have {
            return Ok(false);
        }
        let mut all = object::array_at(object, "/metadata/finalizers").to_vec();
        all.retain(|it| it != finalizer);
        all.extend(should_have.then(|| finalizer.into()));
        let metadata =
            json!({ "resourceVersion": object["metadata"]["resourceVersion"], "finalizers": all });
        self.patch(kind, name(object), json!({ "metadata": metadata })).await.map(|_| true)
    }

    /// Annotates a pod with a Secret's version, because a changed annotation makes the kubelet
    /// update the mounted files immediately.
    pub async fn refresh_mounted_secret(&self, pod: &Value, annotation: &str, secret: &Value) {
        self.set_pod_version_annotation(
            pod,
            annotation,
            object::string_at(secret, "/metadata/resourceVersion"),
        )
        .await;
    }

    /// Sets a pod annotation to `version`, which makes the kubelet update the mounted files
    /// immediately. A failure is only logged.
    pub async fn set_pod_version_annotation(&self, pod: &Value, annotation: &str, version: &str) {
        if object::annotation(pod, annotation) != version {
            let patch = json!({ "metadata": { "annotations": { annotation: version } } });
            if let Err(error) = self.patch(POD, name(pod), patch).await {
                tracing::debug!(
                    %error,
                    "cannot annotate a pod; its mounted files will still be updated within two \
                     minutes"
                );
            }
        }
    }

    /// Deletes the object by UID, so that a newer object with the same name is not affected.
    pub async fn delete(&self, kind: ResourceKind, object: &Value) -> Result<()> {
        let same = Preconditions { uid: Some(uid(object).to_owned()), resource_version: None };
        let options = DeleteParams::background().preconditions(same);
        none_if_not_found(self.write(kind, self.path(kind).delete(name(object), &options)?).await)
            .map(drop)
    }

    /// Watches the objects that match a label selector. The stream reconnects automatically.
    pub fn watch(
        &self,
        kind: ResourceKind,
        selector: &str,
    ) -> BoxStream<'static, watcher::Event<DynamicObject>> {
        let events = watcher(self.api(kind), watcher::Config::default().labels(selector));
        let logged = move |event: watcher::Result<_>| {
            if let Err(error) = &event {
                tracing::warn!(
                    kind = kind.kind,
                    %error,
                    "a watch on the Kubernetes API failed; retrying"
                );
            }
            std::future::ready(event.ok())
        };
        events.default_backoff().filter_map(logged).boxed()
    }

    /// Logs a message, and records it as an event of the object.
    pub async fn record_event(
        &self,
        about: &Value,
        is_warning: bool,
        reason: &str,
        message: &str,
    ) -> Result<()> {
        tracing::info!(reason, "{message}");
        let now = condition::now_timestamp();
        let event = json!({
            "metadata": { "generateName": format!("{}-", name(about)) },
            "involvedObject": {
                "apiVersion": about["apiVersion"], "kind": about["kind"],
                "namespace": self.namespace, "name": name(about), "uid": uid(about),
            },
            "type": if is_warning { "Warning" } else { "Normal" },
            "reason": reason, "message": message, "source": { "component": OPERATOR_NAME },
            "firstTimestamp": now, "lastTimestamp": now, "count": 1,
        });
        self.create(EVENT, event).await.map(drop)
    }

    /// Writes the whole status if it has changed, and records an event for each changed condition.
    pub async fn set_status(
        &self,
        kind: ResourceKind,
        of: &Value,
        status: Value,
        conditions: &[Condition],
    ) -> Result<()> {
        let mut status = object::without_nulls(status);
        let (stamped, changed) =
            condition::with_transition_times(of, conditions, &condition::now_timestamp());
        status["observedGeneration"] = of["metadata"]["generation"].clone();
        status["conditions"] = json!(stamped);
        if of["status"] == status {
            return Ok(());
        }
        let metadata = json!({ "resourceVersion": of["metadata"]["resourceVersion"] });
        let body = kind.with_type_meta(json!({ "metadata": metadata, "status": status }));
        let options = PatchParams::apply(OPERATOR_NAME).force();
        let request = self.path(kind).patch_subresource(
            "status",
            name(of),
            &options,
            &Patch::Apply(&body),
        )?;
        self.write(kind, request).await?;
        for it in changed {
            let message = format!("{} is {}: {}", it.kind, it.status, it.message);
            self.record_event(
                of,
                it.is_warning(),
                &it.reason,
                message.trim_end_matches([':', ' ']),
            )
            .await?;
        }
        Ok(())
    }
}

fn check_same_owner(present: Option<Value>, desired: &Value) -> Result<()> {
    if present.is_none_or(|it| object::have_same_owner(&it, desired)) {
        return Ok(());
    }
    Err(Error::other(format!(
        "metadata.name: the {} {} already exists and belongs to another resource; delete it, or \
         use a different name",
        object::string_at(desired, "/kind"),
        name(desired)
    )))
}

fn none_if_not_found(answer: Result<Value>) -> Result<Option<Value>> {
    match answer {
        Err(error) if error.code() == Some(404) => Ok(None),
        other => other.map(Some),
    }
}
