//! Protects the Secret that holds a service's passwords and the operator's record of its instances.
//! No pod can start without this Secret, and its content exists nowhere else. While the `Postgres`
//! resource exists, a finalizer delays a deletion of the Secret, and the operator recreates it.
//!
//! Kubernetes frees the name only after the finalizer is removed. A spare Secret holds the content
//! during that gap, so nothing is lost if the operator is killed between any two requests.

use serde_json::{Value, json};

use super::deletion::set_finalizer;
use super::facts::find_by_name;
use super::manifests::{FINALIZER, PostgresManifestBuilder};
use super::status::ReconcileReport;
use crate::api::{KubeClient, SECRET};
use crate::error::Result;
use crate::object::is_deleted;

/// Returns the passwords Secret, after adding its finalizer or undoing its deletion if needed.
/// Returns `None` if the Secret does not exist.
pub async fn protect_secret(
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
    report: &mut ReconcileReport,
) -> Result<Option<Value>> {
    let (name, spare_name) = (owner.child_name("passwords"), owner.child_name("passwords-spare"));
    if let Some(deleted) = find(kube, &name).await?.filter(is_deleted) {
        // A resource quota can refuse the spare Secret. The finalizer then stays, so that pods can
        // still read the original.
        if let Err(error) = kube.apply(SECRET, copy(&deleted, &spare_name)).await {
            report.record_outcome(Err(error));
            return Ok(Some(deleted));
        }
        set_finalizer(kube, SECRET, &deleted, false).await?;
    }
    match (find(kube, &name).await?, find(kube, &spare_name).await?) {
        // Another controller's finalizer is still delaying the deletion.
        (Some(secret), _) if is_deleted(&secret) => {}
        (Some(secret), spare) => {
            set_finalizer(kube, SECRET, &secret, true).await?;
            if let Some(spare) = spare {
                kube.delete(SECRET, &spare).await?;
            }
        }
        (None, Some(spare)) => {
            let mut secret = copy(&spare, &name);
            secret["metadata"]["finalizers"] = json!([FINALIZER]);
            kube.create(SECRET, secret).await?;
            kube.delete(SECRET, &spare).await?;
            let message = format!("the Secret {name} was deleted, but pods need it; recreated it");
            kube.record_event(owner.0, true, "SecretRestored", &message).await?;
        }
        (None, None) => {}
    }
    find(kube, &name).await
}

/// Removes the finalizer from the passwords Secret of a deleted `Postgres` resource, so that users
/// can delete the Secret.
pub async fn remove_secret_finalizer(
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
) -> Result<()> {
    match find(kube, &owner.child_name("passwords")).await? {
        Some(secret) => set_finalizer(kube, SECRET, &secret, false).await.map(drop),
        None => Ok(()),
    }
}

async fn find(kube: &KubeClient, name: &str) -> Result<Option<Value>> {
    Ok(find_by_name(&kube.list_cached(SECRET).await?, name).cloned())
}

fn copy(secret: &Value, name: &str) -> Value {
    let old = &secret["metadata"];
    let metadata =
        json!({ "name": name, "labels": old["labels"], "annotations": old["annotations"] });
    json!({ "metadata": metadata, "data": secret["data"] })
}
