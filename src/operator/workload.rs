//! Manifest parts shared by the pods and volumes of coordinators and database instances.

use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::object::{ZONE_LABEL, array_at, name, short_json_digest, string_at, without_nulls};

/// A volume of each pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// Such as 100Gi. A volume can grow if its class allows that. It cannot shrink.
    #[schemars(length(max = 20), regex(pattern = r"^[1-9][0-9]*(\.5)?[MGTP]i?$"))]
    pub size: String,
    /// The class of new claims. Without it they get the default class.
    pub storage_class_name: Option<String>,
    /// The access mode of new claims: ReadWriteOncePod, or ReadWriteOnce for a provisioner without it.
    #[schemars(regex(pattern = "^ReadWriteOnce(Pod)?$"))]
    pub access_mode: Option<String>,
}

/// Additions to each pod. The fields have the forms that they have in a Pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodTemplate {
    pub labels: Option<BTreeMap<String, String>>,
    pub annotations: Option<BTreeMap<String, String>>,
    pub node_selector: Option<BTreeMap<String, String>>,
    pub tolerations: Option<Vec<FreeFormObject>>,
    /// Each kind of affinity replaces the operator's own of that kind.
    pub affinity: Option<FreeFormObject>,
    pub priority_class_name: Option<String>,
    pub service_account_name: Option<String>,
    /// The id of the user and the group of all containers. An instance keeps the id that owns its data.
    #[schemars(range(min = 1))]
    pub run_as_user: Option<i64>,
    pub image_pull_secrets: Option<Vec<FreeFormObject>>,
    #[schemars(regex(pattern = "^(Always|IfNotPresent|Never)$"))]
    pub image_pull_policy: Option<String>,
    /// For each container.
    pub env: Option<Vec<FreeFormObject>>,
    pub volumes: Option<Vec<FreeFormObject>>,
    /// For each container.
    pub volume_mounts: Option<Vec<FreeFormObject>>,
}

// The API server checks such an object when the operator applies the StatefulSet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FreeFormObject(#[schemars(schema_with = "free_form")] pub Value);

pub fn free_form(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}

impl PodTemplate {
    /// Returns the subset of the template that also applies to pods without a database: scheduling,
    /// image pulling and the user id.
    pub fn placement(&self) -> Self {
        let Self { node_selector, tolerations, image_pull_secrets, image_pull_policy, .. } =
            self.clone();
        Self {
            node_selector,
            tolerations,
            image_pull_secrets,
            image_pull_policy,
            run_as_user: self.run_as_user,
            ..Self::default()
        }
    }

    /// Merges these fields into the pod `template` of a StatefulSet or Deployment. The operator's
    /// own labels and annotations take precedence.
    pub fn merge_into(&self, template: &mut Value) {
        let own = json!(self);
        let fields = |key: &str| own[key].as_object().into_iter().flatten();
        let add = |to: &mut Value, key: &str| match &own[key] {
            Value::Null => {}
            Value::Array(more) => to[key] = [array_at(&to[key], ""), more].concat().into(),
            other => to[key] = other.clone(),
        };
        for part in ["labels", "annotations"] {
            for (key, value) in fields(part) {
                let field = &mut template["metadata"][part][key];
                if field.is_null() {
                    *field = value.clone();
                }
            }
        }
        let spec = &mut template["spec"];
        for key in ["runAsUser", "runAsGroup", "fsGroup"] {
            if let Some(id) = self.run_as_user {
                spec["securityContext"][key] = id.into();
            }
        }
        for (key, value) in fields("affinity") {
            spec["affinity"][key] = value.clone();
        }
        for key in [
            "nodeSelector",
            "tolerations",
            "priorityClassName",
            "serviceAccountName",
            "imagePullSecrets",
            "volumes",
        ] {
            add(spec, key);
        }
        for list in ["initContainers", "containers"] {
            for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
            {
                for key in ["imagePullPolicy", "env", "volumeMounts"] {
                    add(container, key);
                }
            }
        }
    }
}

/// Claim annotation with the digest of the `Storage` settings that the claim was created from. It
/// also reveals when a field was removed.
pub const STORAGE_DIGEST_ANNOTATION: &str = "regent.example.org/storage";

impl Storage {
    pub fn digest(&self) -> String {
        short_json_digest(&without_nulls(json!(self)))
    }
}

pub fn volume_claim(mut metadata: Value, storage: &Storage) -> Value {
    metadata["annotations"][STORAGE_DIGEST_ANNOTATION] = storage.digest().into();
    json!({ "metadata": metadata, "spec": {
        "accessModes": [storage.access_mode.as_deref().unwrap_or("ReadWriteOncePod")],
        "storageClassName": storage.storage_class_name,
        "resources": { "requests": { "storage": storage.size } },
    }})
}

/// Builds a StatefulSet with one pod, so that Kubernetes recreates the pod even while the operator
/// is down. Template changes apply only when the pod is deleted. `selector` is a map of labels.
pub fn stateful_set(metadata: Value, selector: Value, template: Value) -> Value {
    json!({ "metadata": metadata, "spec": {
        "replicas": 1,
        "serviceName": metadata["name"],
        "podManagementPolicy": "Parallel",
        "updateStrategy": { "type": "OnDelete" },
        "selector": { "matchLabels": selector },
        "template": template,
    }})
}

/// Returns a message if the API server refuses to create a Deployment's pods, for example because
/// of a quota.
pub fn pod_creation_failure(deployment: &Value) -> Option<String> {
    let is_failure = |it: &&Value| it["type"] == "ReplicaFailure" && it["status"] == "True";
    let failure = array_at(deployment, "/status/conditions").iter().find(is_failure)?;
    let (name, why) = (name(deployment), string_at(failure, "/message"));
    Some(format!(
        "cannot create a pod for {name}: {why}; correct the namespace's quota, LimitRange or policy"
    ))
}

/// Returns the pod's security context. Together with `container_security`, it meets the
/// `restricted` Pod Security Standard.
pub fn pod_security(uid: u32) -> Value {
    json!({
        "runAsNonRoot": true, "runAsUser": uid, "runAsGroup": uid, "fsGroup": uid,
        // Otherwise each start gives the data directory a mode that PostgreSQL refuses.
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

pub fn container_security() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": { "drop": ["ALL"] },
    })
}

/// Returns tolerations for unreachable Kubernetes nodes. Without them, Kubernetes evicts a healthy
/// pod five minutes after its kubelet loses contact with the API server.
pub fn unreachable_node_tolerations() -> Value {
    let keys = ["node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready"];
    keys.iter()
        .map(|key| json!({ "key": key, "operator": "Exists", "effect": "NoExecute" }))
        .collect()
}

/// Returns an `affinity` that puts the pods with these labels on different Kubernetes nodes, and in
/// different zones if possible.
pub fn anti_affinity(selector: Value) -> Value {
    let apart = |key| json!({ "labelSelector": { "matchLabels": selector }, "topologyKey": key });
    json!({ "podAntiAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": [apart("kubernetes.io/hostname")],
        "preferredDuringSchedulingIgnoredDuringExecution": [
            { "weight": 100, "podAffinityTerm": apart(ZONE_LABEL) },
        ],
    }})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_adds_to_lists_and_cannot_change_the_operators_labels() {
        let own = json!({ "labels": { "a": "user", "b": "user" }, "env": [{ "name": "B" }] });
        let mut pod = json!({
            "metadata": { "labels": { "a": "operator" } },
            "spec": { "containers": [{ "env": [{ "name": "A" }] }] },
        });
        serde_json::from_value::<PodTemplate>(own).expect("valid").merge_into(&mut pod);
        assert_eq!(pod["metadata"], json!({ "labels": { "a": "operator", "b": "user" } }));
        assert_eq!(
            pod["spec"],
            json!({ "containers": [{ "env": [{ "name": "A" }, { "name": "B" }] }] })
        );
    }
}
