//! The Secret with the passwords and the record. Without it no pod starts again, and nothing else has its
//! content. So while the resource exists, a finalizer holds a deleted Secret, and the operator makes it anew.

use serde_json::{Value, json};

use super::deletion::set_finalizer;
use super::facts::named;
use super::manifests::{FINALIZER, Owner};
use super::memory::Memory;
use crate::api::{Kube, SECRET};
use crate::error::Result;
use crate::object::{is_deleted, name};

/// `None`: the Secret does not exist.
pub async fn hold(kube: &Kube, owner: Owner<'_>, memory: &mut Memory) -> Result<Option<Value>> {
    let secret_name = owner.child("passwords");
    let present =
        || async { kube.cached(SECRET).await.map(|all| named(&all, &secret_name).cloned()) };
    match present().await? {
        Some(secret) if is_deleted(&secret) => {
            // The name is free only after the finalizer has gone. The copy outlasts a failed request.
            memory.passwords = Some(copy(&secret));
            set_finalizer(kube, SECRET, &secret, false).await?;
            // Another finalizer may hold it.
            if let Some(held) = present().await? {
                return Ok(Some(held));
            }
        }
        Some(secret) => {
            memory.passwords = None;
            set_finalizer(kube, SECRET, &secret, true).await?;
            return present().await;
        }
        None => {}
    }
    let Some(copy) = memory.passwords.clone() else { return Ok(None) };
    let secret = kube.create(SECRET, copy).await?;
    let message =
        format!("the Secret {secret_name} was deleted, and pods need it; created it again");
    kube.event(owner.0, true, "SecretRestored", &message).await?;
    Ok(Some(secret))
}

/// Lets people delete the Secret of a deleted resource.
pub async fn release(kube: &Kube, owner: Owner<'_>) -> Result<()> {
    match named(&kube.cached(SECRET).await?, &owner.child("passwords")) {
        Some(secret) => set_finalizer(kube, SECRET, secret, false).await.map(drop),
        None => Ok(()),
    }
}

fn copy(secret: &Value) -> Value {
    let old = &secret["metadata"];
    json!({ "data": secret["data"], "metadata": {
        "name": name(secret), "labels": old["labels"], "annotations": old["annotations"],
        "finalizers": [FINALIZER],
    }})
}
