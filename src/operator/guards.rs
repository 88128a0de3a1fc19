//! Manages finalizers on the objects that databases depend on: their `Coordinator` resource and the
//! operator's own RoleBinding.
//!
//! Kubernetes deletes the objects of a namespace in arbitrary order. A RoleBinding that is being
//! deleted still grants its permissions, so its finalizer lets the operator clean up everything
//! else first.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde_json::Value;

use crate::api::{COORDINATOR, KubeClient, POSTGRES, ROLE_BINDING};
use crate::error::Result;
use crate::object::{has_finalizer, is_deleted, name, string_at};

/// Finalizer that keeps a `Postgres` resource until its pods have been stopped in order.
pub const VOLUMES_FINALIZER: &str = "regent.example.org/volumes";
/// Finalizer on objects that databases still use. The Helm chart's admission policy refuses to
/// delete a `Coordinator` that has it.
pub const IN_USE_FINALIZER: &str = "regent.example.org/in-use";

#[derive(Default)]
pub struct InUseFinalizers {
    /// Name of the operator's RoleBinding in each watched namespace. `None` if its permissions are
    /// cluster-wide.
    binding: Option<String>,
    /// Whether the RoleBinding has the finalizer, by namespace.
    binding_has_finalizer: Mutex<BTreeMap<String, bool>>,
}

fn needs_operator(database: &Value) -> bool {
    !is_deleted(database) || has_finalizer(database, VOLUMES_FINALIZER)
}

/// The names of the databases that use a Coordinator.
pub fn dependent_databases<'a>(databases: &'a [Value], coordinator: &Value) -> Vec<&'a str> {
    let uses =
        |it: &&Value| needs_operator(it) && string_at(it, "/spec/coordinator") == name(coordinator);
    databases.iter().filter(uses).map(name).collect()
}

/// Returns true if the `Coordinator` should have the in-use finalizer. Setting `spec.paused` lifts
/// the protection, to allow a deliberate deletion. Kubernetes allows no new finalizer on an object
/// that is being deleted.
fn is_guarded(databases: &[Value], coordinator: &Value) -> bool {
    !dependent_databases(databases, coordinator).is_empty()
        && coordinator["spec"]["paused"] != true
        && (!is_deleted(coordinator) || has_finalizer(coordinator, IN_USE_FINALIZER))
}

/// Returns true if the `Coordinator` is being deleted and no longer has the in-use finalizer. Until
/// then it keeps running for its databases.
pub fn is_deleted_and_unused(coordinator: &Value) -> bool {
    is_deleted(coordinator) && !has_finalizer(coordinator, IN_USE_FINALIZER)
}

impl InUseFinalizers {
    pub fn new(binding: Option<String>) -> Self {
        Self { binding, ..Self::default() }
    }

    /// Adds or removes the in-use finalizers of a namespace, and sends no request if nothing has
    /// changed. The RoleBinding's finalizer is added first and removed last.
    pub async fn update(&self, kube: &KubeClient) -> Result<()> {
        let databases = kube.list_cached(POSTGRES).await?;
        let is_needed = databases.iter().any(needs_operator);
        if is_needed {
            self.set_binding_finalizer(kube, true).await?;
        }
        for it in kube.list_cached(COORDINATOR).await?.iter() {
            kube.set_finalizer((COORDINATOR, it), IN_USE_FINALIZER, is_guarded(&databases, it))
                .await?;
        }
        if is_needed { Ok(()) } else { self.set_binding_finalizer(kube, false).await }
    }

    async fn set_binding_finalizer(&self, kube: &KubeClient, should_have: bool) -> Result<()> {
        let is_done = self.binding_has_finalizer.lock().get(kube.namespace()) == Some(&should_have);
        let Some(binding) = self.binding.as_ref().filter(|_| !is_done) else { return Ok(()) };
        let found = kube.get(ROLE_BINDING, binding).await?;
        if let Some(found) = found.filter(|it| !(should_have && is_deleted(it))) {
            kube.set_finalizer((ROLE_BINDING, &found), IN_USE_FINALIZER, should_have).await?;
        }
        self.binding_has_finalizer.lock().insert(kube.namespace().to_owned(), should_have);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_coordinator_is_guarded_until_its_last_database_has_stopped_or_it_is_paused() {
        let database = |metadata| [json!({ "metadata": metadata, "spec": { "coordinator": "a" } })];
        let of =
            |name, paused| json!({ "metadata": { "name": name }, "spec": { "paused": paused } });
        let stops =
            database(json!({ "deletionTimestamp": "now", "finalizers": [VOLUMES_FINALIZER] }));
        assert!(is_guarded(&database(json!({})), &of("a", false)));
        assert!(is_guarded(&stops, &of("a", false)));
        assert!(!is_guarded(&stops, &of("b", false)) && !is_guarded(&stops, &of("a", true)));
        assert!(!is_guarded(&database(json!({ "deletionTimestamp": "now" })), &of("a", false)));
    }
}
