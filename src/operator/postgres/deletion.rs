//! The deletion of a `Postgres`, and the field `stopped`: the pods stop in order, and all that a new
//! start needs stays.
//!
//! That is the claims, the passwords, and the declaration. The nodes thus still know which instances have
//! each acknowledged write.

use regent_core::id::ServiceName;
use serde_json::{Value, json};

use super::facts::Objects;
use super::manifests::{FINALIZER, Owner};
use super::plan::{Next, WHILE_DELETED, WHILE_STOPPED};
use super::pod::GRACE_S;
use super::reconcile::{Pass, owned, read_objects};
use crate::api::{self, Kind, Kube};
use crate::controller::Context;
use crate::coordinator;
use crate::error::{Error, Result};
use crate::object::{INSTANCE_LABEL, ROLE_LABEL, has_finalizer, items, label, name, text, uid};

/// Returns whether the object has changed.
pub async fn set_finalizer(
    kube: &Kube,
    kind: Kind,
    object: &Value,
    is_wanted: bool,
) -> Result<bool> {
    kube.set_finalizer((kind, object), FINALIZER, is_wanted).await
}

pub async fn finish(context: &Context, kube: &Kube, owner: Owner<'_>) -> Result<()> {
    if !has_finalizer(owner.0, FINALIZER) || has_finalizer(owner.0, "orphan") {
        return Ok(());
    }
    let objects = read_objects(kube, owner).await?;
    // After `--cascade=orphan` the database goes on.
    if objects.sets.iter().all(|it| !items(it, "/metadata/ownerReferences").is_empty()) {
        let now = jiff::Timestamp::now();
        let deleted_at = text(owner.0, "/metadata/deletionTimestamp").parse().unwrap_or(now);
        let may_wait = now.duration_since(deleted_at).as_secs() < GRACE_S;
        let stops = stop_pods((context, kube, owner), &objects, WHILE_DELETED, may_wait).await?;
        // The lease outlasts the pod, and `regent services delete` is refused until it ends.
        let unknown = |error: Error| {
            tracing::warn!(%error, "cannot read the primary's lease; not waiting for it to expire");
            false
        };
        if stops || may_wait && holds_lease(context, kube, owner).await.unwrap_or_else(unknown) {
            return Ok(());
        }
        for config in owned(kube, owner, api::CONFIG_MAP).await? {
            kube.delete(api::CONFIG_MAP, &config).await?;
        }
    }
    for claim in &objects.claims {
        set_finalizer(kube, api::CLAIM, claim, false).await?;
    }
    super::passwords::release(kube, owner).await?;
    context.memories.forget(uid(owner.0));
    set_finalizer(kube, api::POSTGRES, owner.0, false).await?;
    context.guards.update(kube).await
}

/// Returns whether it waits for the end of a pod.
async fn stop_pods(
    (context, kube, owner): (&Context, &Kube, Owner<'_>),
    objects: &Objects,
    reason: &str,
    may_wait: bool,
) -> Result<bool> {
    let now = jiff::Timestamp::now();
    // The pod of a dead worker never ends. The time of a pod's deletion is the end of its grace.
    let may_end =
        |pod: &Value| text(pod, "/metadata/deletionTimestamp").parse().unwrap_or(now) >= now;
    let is_awaited = |it: &&Value| may_wait && !label(it, INSTANCE_LABEL).is_empty() && may_end(it);
    let awaited: Vec<_> = objects.pods.iter().filter(is_awaited).collect();
    // Otherwise the nodes would answer the primary's stop with a switchover.
    let pause = async {
        let link = coordinator::connect(context, kube, text(owner.0, "/spec/coordinator")).await?;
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
    for set in &objects.sets {
        if primary.is_none_or(|pod| label(pod, INSTANCE_LABEL) == name(set)) {
            kube.delete(api::STATEFUL_SET, set).await?;
        }
    }
    Ok(!awaited.is_empty())
}

/// For `spec.stopped`.
pub async fn stop(context: &Context, pass: &Pass<'_>) -> Result<Option<Next>> {
    let Pass { kube, owner, objects, .. } = pass;
    for deployment in owned(kube, *owner, api::DEPLOYMENT).await? {
        if deployment["spec"]["replicas"] != 0 {
            kube.patch(api::DEPLOYMENT, name(&deployment), json!({ "spec": { "replicas": 0 } }))
                .await?;
        }
    }
    let stops = stop_pods((context, kube, *owner), objects, WHILE_STOPPED, true).await?;
    Ok(stops.then(|| Next::Wait("stopping the instances, the primary first".to_owned())))
}

async fn holds_lease(context: &Context, kube: &Kube, owner: Owner<'_>) -> Result<bool> {
    let link = coordinator::connect(context, kube, text(owner.0, "/spec/coordinator")).await?;
    let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
    Ok(link.client.explain(&service).await?.role.is_some_and(|it| it.holder_live))
}
