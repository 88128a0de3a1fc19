//! Handles the deletion of a `Postgres` resource and its `spec.stopped` field.
//!
//! In both cases the pods stop in order, and everything needed for a later start is kept: the
//! volume claims, the passwords and the declaration. The coordinators thus still know which
//! instances have every acknowledged write.

use regent_core::id::ServiceName;
use serde_json::{Value, json};

use super::facts::ServiceObjects;
use super::manifests::{FINALIZER, PostgresManifestBuilder};
use super::plan::{PAUSE_WHILE_DELETED, PAUSE_WHILE_STOPPED, PlanItem};
use super::pod::TERMINATION_GRACE_S;
use super::reconcile::{Reconciliation, owned_objects, read_objects};
use crate::api::{self, KubeClient, ResourceKind};
use crate::controller::OperatorContext;
use crate::coordinator;
use crate::error::{Error, Result};
use crate::object::{
    INSTANCE_LABEL, ROLE_LABEL, array_at, has_finalizer, label, name, string_at, uid,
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
    if objects.stateful_sets.iter().all(|it| !array_at(it, "/metadata/ownerReferences").is_empty())
    {
        let now = jiff::Timestamp::now();
        let deleted_at = string_at(owner.0, "/metadata/deletionTimestamp").parse().unwrap_or(now);
        let may_wait = now.duration_since(deleted_at).as_secs() < TERMINATION_GRACE_S;
        let stops =
            stop_pods((context, kube, owner), &objects, PAUSE_WHILE_DELETED, may_wait).await?;
        // Wait for the primary's lease, which outlasts its pod, because `regent services delete` is
        // refused until it expires.
        let unknown = |error: Error| {
            tracing::warn!(%error, "cannot read the primary's lease; not waiting for it to expire");
            false
        };
        if stops || may_wait && holds_lease(context, kube, owner).await.unwrap_or_else(unknown) {
            return Ok(());
        }
        for config in owned_objects(kube, owner, api::CONFIG_MAP).await? {
            kube.delete(api::CONFIG_MAP, &config).await?;
        }
    }
    for claim in &objects.claims {
        set_finalizer(kube, api::PERSISTENT_VOLUME_CLAIM, claim, false).await?;
    }
    super::passwords::remove_secret_finalizer(kube, owner).await?;
    context.memories.forget(uid(owner.0));
    set_finalizer(kube, api::POSTGRES, owner.0, false).await?;
    context.guards.update(kube).await
}

/// Pauses the service and deletes its StatefulSets, the primary's first. Returns true while a pod
/// has yet to terminate.
async fn stop_pods(
    (context, kube, owner): (&OperatorContext, &KubeClient, PostgresManifestBuilder<'_>),
    objects: &ServiceObjects,
    reason: &str,
    may_wait: bool,
) -> Result<bool> {
    let now = jiff::Timestamp::now();
    // A pod on a dead host never terminates, so wait only until its `deletionTimestamp`, which
    // marks the end of its grace period.
    let may_end =
        |pod: &Value| string_at(pod, "/metadata/deletionTimestamp").parse().unwrap_or(now) >= now;
    let is_awaited = |it: &&Value| may_wait && !label(it, INSTANCE_LABEL).is_empty() && may_end(it);
    let awaited: Vec<_> = objects.pods.iter().filter(is_awaited).collect();
    // Pause the service first. Otherwise the coordinators would react to the primary's shutdown
    // with a switchover.
    let pause = async {
        let link =
            coordinator::connect(context, kube, string_at(owner.0, "/spec/coordinator")).await?;
        let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
        Ok::<_, Error>(link.client.pause(&service, reason).await?)
    };
    if !awaited.is_empty()
        && let Err(error) = pause.await
    {
        tracing::warn!(%error, "cannot pause the service; stopping its pods anyway");
    }
    // The primary stops first, so that the standbys receive all of its WAL.
    let primary = awaited.iter().find(|it| label(it, ROLE_LABEL) == "primary");
    for set in &objects.stateful_sets {
        if primary.is_none_or(|pod| label(pod, INSTANCE_LABEL) == name(set)) {
            kube.delete(api::STATEFUL_SET, set).await?;
        }
    }
    Ok(!awaited.is_empty())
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

async fn holds_lease(
    context: &OperatorContext,
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
) -> Result<bool> {
    let link = coordinator::connect(context, kube, string_at(owner.0, "/spec/coordinator")).await?;
    let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
    Ok(link.client.explain(&service).await?.role.is_some_and(|it| it.holder_live))
}
