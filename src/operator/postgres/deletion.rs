//! Handles the deletion of a `Postgres` resource and its `spec.stopped` field.
//!
//! In both cases the pods stop in order, and everything needed for a later start is kept: the
//! volume claims, the passwords and the declaration. The coordinators thus still know which
//! instances have every acknowledged write.

use regent_core::id::ServiceName;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::facts::ServiceObjects;
use super::final_archive;
use super::manifests::{FINALIZER, PostgresManifestBuilder};
use super::plan::{PAUSE_WHILE_DELETED, PAUSE_WHILE_STOPPED, PlanItem};
use super::pod::TERMINATION_GRACE_S;
use super::reconcile::{Reconciliation, owned_objects, read_objects};
use super::record::{ServiceRecord, StoppedPrimary};
use crate::api::{self, KubeClient, ResourceKind};
use crate::condition::{Condition, WAL_ARCHIVED};
use crate::controller::OperatorContext;
use crate::coordinator;
use crate::error::{Error, Result};
use crate::object::{
    INSTANCE_LABEL, ROLE_LABEL, array_at, has_finalizer, is_in_grace_period, label, name,
    string_at, uid,
};

/// Adds or removes the operator's finalizer, and returns whether the object changed.
pub async fn set_finalizer(
    kube: &KubeClient,
    kind: ResourceKind,
    object: &Value,
    should_have: bool,
) -> Result<bool> {
    kube.set_finalizer((kind, object), FINALIZER, should_have).await
}

pub async fn finalize(
    context: &OperatorContext,
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
) -> Result<()> {
    if !has_finalizer(owner.0, FINALIZER) || has_finalizer(owner.0, "orphan") {
        return Ok(());
    }
    let objects = read_objects(kube, owner).await?;
    // After `kubectl delete --cascade=orphan` the StatefulSets have no owner, and the database
    // keeps running.
    let is_owned = |it: &Value| !array_at(it, "/metadata/ownerReferences").is_empty();
    let must_stop = objects.stateful_sets.iter().all(is_owned);
    let now = jiff::Timestamp::now();
    let deleted_at = string_at(owner.0, "/metadata/deletionTimestamp").parse().unwrap_or(now);
    let may_wait = must_stop && now.duration_since(deleted_at).as_secs() < TERMINATION_GRACE_S;
    let memory = context.memories.get_or_create(uid(owner.0));
    if let Some(pod) = final_archive::pod_to_release(&objects, may_wait) {
        memory.lock().await.final_archive = final_archive::report_of(pod);
        return final_archive::release_pod(kube, pod).await;
    }
    if must_stop {
        if stop_pods((context, kube, owner), &objects, PAUSE_WHILE_DELETED, may_wait).await? {
            return Ok(());
        }
        // Wait for the primary's lease, which outlasts its pod, because `regent services delete` is
        // refused until it expires.
        let role = read_role(context, kube, owner).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the primary's lease; not waiting for it to expire");
            None
        });
        if may_wait && role.as_ref().is_some_and(|it| it.holder_live) {
            return Ok(());
        }
        let stopped = memory.lock().await.final_archive.clone();
        record_archive_event(kube, owner, stopped, role.as_ref().map(|it| &*it.holder)).await;
        for config in owned_objects(kube, owner, api::CONFIG_MAP).await? {
            kube.delete(api::CONFIG_MAP, &config).await?;
        }
    }
    for claim in &objects.claims {
        set_finalizer(kube, api::PERSISTENT_VOLUME_CLAIM, claim, false).await?;
    }
    super::passwords::remove_secret_finalizer(kube, owner).await?;
    set_finalizer(kube, api::POSTGRES, owner.0, false).await?;
    context.memories.forget(uid(owner.0));
    context.guards.update(kube).await
}

/// Records as an event whether the archive has the last WAL, because the deleted resource can show
/// no condition. Without a new report, repeats the result of an earlier stop, if there was one.
async fn record_archive_event(
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
    stopped: Option<StoppedPrimary>,
    primary: Option<&str>,
) {
    if owner.0["spec"]["backup"].is_null() {
        return;
    }
    let conditions = array_at(owner.0, "/status/conditions");
    let of_stop = conditions.iter().find(|it| it["type"] == WAL_ARCHIVED && stopped.is_none());
    let result =
        of_stop.and_then(|it| serde_json::from_value::<Condition>(it.clone()).ok()).unwrap_or_else(
            || final_archive::condition(stopped.as_ref(), primary, "create the Postgres again"),
        );
    // The API server refuses events in a namespace that is being deleted. The log still has this one.
    let _ = kube.record_event(owner.0, result.is_warning(), &result.reason, &result.message).await;
}

/// Pauses the service and deletes its StatefulSets, the primary's first. Returns true while a pod
/// has yet to terminate.
async fn stop_pods(
    (context, kube, owner): (&OperatorContext, &KubeClient, PostgresManifestBuilder<'_>),
    objects: &ServiceObjects,
    reason: &str,
    may_wait: bool,
) -> Result<bool> {
    let is_awaited =
        |it: &&Value| may_wait && !label(it, INSTANCE_LABEL).is_empty() && is_in_grace_period(it);
    let awaited: Vec<_> = objects.pods.iter().filter(is_awaited).collect();
    // Pause the service first. Otherwise the coordinators would react to the primary's shutdown
    // with a switchover.
    let pause = async {
        let link =
            coordinator::connect(context, kube, string_at(owner.0, "/spec/coordinator")).await?;
        let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
        Ok::<_, Error>(link.client.pause(&service, reason).await?)
    };
    let mut role = None;
    if !awaited.is_empty() {
        if let Err(error) = pause.await {
            tracing::warn!(%error, "cannot pause the service; stopping its pods anyway");
        } else {
            role = read_role(context, kube, owner).await.ok().flatten();
        }
    }
    // The primary stops first, so that the standbys receive all of its WAL. The pods' labels are only
    // a fallback, because they do not change until a failover or switchover has finished.
    let primary = awaited.iter().find(|pod| match &role {
        Some(role) => label(pod, INSTANCE_LABEL) == role.holder,
        None => label(pod, ROLE_LABEL) == "primary",
    });
    if let Some(pod) = primary.filter(|_| !owner.0["spec"]["backup"].is_null()) {
        final_archive::hold_pod(kube, pod).await?;
    }
    for set in &objects.stateful_sets {
        if primary.is_none_or(|pod| label(pod, INSTANCE_LABEL) == name(set)) {
            kube.delete(api::STATEFUL_SET, set).await?;
        }
    }
    let is_held = objects.pods.iter().any(|it| has_finalizer(it, FINALIZER));
    Ok(is_held || !awaited.is_empty())
}

/// Implements `spec.stopped` by scaling the Deployments to zero and stopping the instances. Returns
/// `None` once no pod is left to wait for.
pub async fn stop_service(
    context: &OperatorContext,
    pass: &Reconciliation<'_>,
) -> Result<Option<PlanItem>> {
    let Reconciliation { kube, owner, objects, .. } = pass;
    for deployment in owned_objects(kube, *owner, api::DEPLOYMENT).await? {
        if deployment["spec"]["replicas"] != 0 {
            kube.patch(api::DEPLOYMENT, name(&deployment), json!({ "spec": { "replicas": 0 } }))
                .await?;
        }
    }
    let stops = stop_pods((context, kube, *owner), objects, PAUSE_WHILE_STOPPED, true).await?;
    Ok(stops.then(|| PlanItem::Wait("stopping the instances, the primary first".to_owned())))
}

impl Reconciliation<'_> {
    /// Stores the report of a primary that `spec.stopped` has shut down, and releases its pod. The
    /// report is dropped when the service is to run again.
    pub async fn record_final_archive(&mut self) -> Result<()> {
        let is_stopped = self.spec.stopped;
        let pod = final_archive::pod_to_release(&self.objects, is_stopped).cloned();
        let report =
            pod.as_ref().map_or(self.record.final_archive.clone(), final_archive::report_of);
        let final_archive = report.filter(|_| is_stopped);
        self.save_record(ServiceRecord { final_archive, ..self.record.clone() }).await?;
        match pod {
            Some(pod) => final_archive::release_pod(self.kube, &pod).await,
            None => Ok(()),
        }
    }
}

async fn read_role(
    context: &OperatorContext,
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
) -> Result<Option<v1::Role>> {
    let link = coordinator::connect(context, kube, string_at(owner.0, "/spec/coordinator")).await?;
    let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
    Ok(link.client.explain(&service).await?.role)
}
