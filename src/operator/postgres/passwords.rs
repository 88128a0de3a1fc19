//! The Secret with the passwords and the record. Without it no pod starts again, and nothing else has its
//! content. While the resource exists, a finalizer holds a deleted Secret, and the operator restores it.
//!
//! Kubernetes frees the name only after the finalizer has gone. A second Secret has the content during that
//! gap, so the operator may be killed after any request.

use serde_json::{Value, json};

use super::deletion::set_finalizer;
use super::facts::find_by_name;
use super::manifests::{FINALIZER, PostgresOwner};
use super::status::ReconcileReport;
use crate::api::{Kube, SECRET};
use crate::error::Result;
use crate::object::is_deleted;

/// `None`: the Secret does not exist.
pub async fn protect_secret(
    kube: &Kube,
    owner: PostgresOwner<'_>,
    report: &mut ReconcileReport,
) -> Result<Option<Value>> {
    let (name, spare_name) = (owner.child_name("passwords"), owner.child_name("passwords-spare"));
    if let Some(deleted) = find(kube, &name).await?.filter(is_deleted) {
        // A quota can refuse the spare. The finalizer then stays, and pods can still read the Secret.
        if let Err(error) = kube.apply(SECRET, copy(&deleted, &spare_name)).await {
            report.record_outcome(Err(error));
            return Ok(Some(deleted));
        }
        set_finalizer(kube, SECRET, &deleted, false).await?;
    }
    match (find(kube, &name).await?, find(kube, &spare_name).await?) {
        // Another finalizer holds the Secret.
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

/// Lets people delete the Secret of a deleted resource.
pub async fn release(kube: &Kube, owner: PostgresOwner<'_>) -> Result<()> {
    match find(kube, &owner.child_name("passwords")).await? {
        Some(secret) => set_finalizer(kube, SECRET, &secret, false).await.map(drop),
        None => Ok(()),
    }
}

async fn find(kube: &Kube, name: &str) -> Result<Option<Value>> {
    Ok(find_by_name(&kube.list_cached(SECRET).await?, name).cloned())
}

fn copy(secret: &Value, name: &str) -> Value {
    let old = &secret["metadata"];
    let metadata =
        json!({ "name": name, "labels": old["labels"], "annotations": old["annotations"] });
    json!({ "metadata": metadata, "data": secret["data"] })
}
