//! Label names and pure functions for Kubernetes objects in JSON form. A missing string field reads
//! as an empty string.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use regent_core::id::Locality;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The operator's name, used as the value of the `MANAGED_BY_LABEL` label, as the field manager, and as
/// the name of the Lease.
pub const OPERATOR_NAME: &str = "regent-operator";
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
pub const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
pub const COORDINATOR_LABEL: &str = "regent.example.org/coordinator";
pub const POSTGRES_LABEL: &str = "regent.example.org/postgres";
pub const INSTANCE_LABEL: &str = "regent.example.org/instance";
pub const ROLE_LABEL: &str = "regent.example.org/role";
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// The taints by which Cluster Autoscaler and Karpenter announce a drain.
const DRAIN_TAINTS: [&str; 3] =
    ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "karpenter.sh/disruption"];

/// Returns the string at a JSON pointer, or an empty string if there is none.
pub fn string_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the array at a JSON pointer, or an empty slice if there is none.
pub fn array_at<'a>(object: &'a Value, pointer: &str) -> &'a [Value] {
    object.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

pub fn uid(object: &Value) -> &str {
    string_at(object, "/metadata/uid")
}

pub fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["labels"][key].as_str().unwrap_or_default()
}

pub fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    object["metadata"]["annotations"][key].as_str().unwrap_or_default()
}

pub fn is_deleted(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

pub fn has_finalizer(object: &Value, finalizer: &str) -> bool {
    array_at(object, "/metadata/finalizers").iter().any(|it| it == finalizer)
}

pub fn is_ready(pod: &Value) -> bool {
    let says_ready = |it: &Value| it["type"] == "Ready" && it["status"] == "True";
    !is_deleted(pod) && array_at(pod, "/status/conditions").iter().any(says_ready)
}

pub fn owner_reference(owner: &Value) -> Value {
    json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": name(owner), "uid": uid(owner),
        "controller": true, "blockOwnerDeletion": true,
    })
}

/// Returns true if two objects belong to the same resource. Labels are compared instead of owner
/// references, because volume claims and passwords outlive their resource.
pub fn have_same_owner(one: &Value, other: &Value) -> bool {
    [MANAGED_BY_LABEL, POSTGRES_LABEL].iter().all(|key| label(one, key) == label(other, key))
}

/// Returns a hash of a JSON value that is short enough for a label.
pub fn short_json_digest(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    Sha256::digest(sorted.to_string())[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns a hash of the parts of an object that the operator applies. Status updates do not change
/// it.
pub fn content_digest(object: &Value) -> String {
    let metadata = ["labels", "annotations", "ownerReferences"].map(|it| &object["metadata"][it]);
    let content = ["spec", "data", "rules", "subjects"].map(|it| &object[it]);
    short_json_digest(&json!([metadata, content]))
}

pub fn secret_text(secret: &Value, key: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(secret["data"][key].as_str()?).ok()?).ok()
}

/// Builds the base64-encoded `data` field of a Secret.
pub fn secret_data(entries: &[(&str, &str)]) -> Value {
    entries.iter().map(|(key, text)| (*key, BASE64_STANDARD.encode(text))).collect()
}

pub fn locality(worker: &Value) -> Locality {
    Locality {
        region: label(worker, "topology.kubernetes.io/region").to_owned(),
        zone: label(worker, ZONE_LABEL).to_owned(),
        host: name(worker).to_owned(),
    }
}

/// Returns true if a Kubernetes node is cordoned or tainted for a drain. `NotReady` does not count,
/// because it only means that the API server has lost contact with the kubelet.
pub fn is_node_draining(worker: &Value) -> bool {
    worker["spec"]["unschedulable"] == true
        || array_at(worker, "/spec/taints")
            .iter()
            .any(|it| DRAIN_TAINTS.contains(&string_at(it, "/key")))
}

/// Converts a Kubernetes quantity such as `10Gi` or `1.5T` to bytes.
pub fn quantity_bytes(quantity: &str) -> Option<u64> {
    quantity_thousandths(quantity).and_then(|it| (it / 1000).try_into().ok())
}

/// Parses a Kubernetes quantity such as `250m` or `1.5Gi` into thousandths of its base unit.
pub fn quantity_thousandths(quantity: &str) -> Option<u128> {
    let number = quantity.trim_end_matches(char::is_alphabetic);
    let unit = &quantity[number.len()..];
    let power = |units: [&str; 6]| units.iter().zip(0..).find(|it| *it.0 == unit).map(|it| it.1);
    let factor = match power(["", "Ki", "Mi", "Gi", "Ti", "Pi"]) {
        Some(power) => 1024_f64.powi(power),
        None if unit == "m" => 0.001,
        None => 1000_f64.powi(power(["", "k", "M", "G", "T", "P"])?),
    };
    Some((number.parse::<f64>().ok()? * factor * 1000.0).round() as u128)
}

/// True unless the pod has outlived its grace period, whose end its `deletionTimestamp` marks. A pod
/// on a dead host never terminates, so it is not awaited any longer.
pub fn is_in_grace_period(pod: &Value) -> bool {
    let now = jiff::Timestamp::now();
    string_at(pod, "/metadata/deletionTimestamp").parse().unwrap_or(now) >= now
}

/// Recursively removes null fields, which `json!` produces for `None`.
pub fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|it| !it.1.is_null())
            .map(|(key, it)| (key, without_nulls(it)))
            .collect(),
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        other => other,
    }
}

/// Returns true if `present` has every field of `desired` with the same value. Equality would be
/// too strict, because the API server adds defaults and omits empty values.
pub fn contains_desired_fields(present: &Value, desired: &Value) -> bool {
    match desired {
        Value::Object(fields) => {
            fields.iter().all(|(key, it)| contains_desired_fields(&present[key], it))
        }
        Value::Array(list) => {
            let present = array_at(present, "");
            present.len() == list.len()
                && present.iter().zip(list).all(|(a, b)| contains_desired_fields(a, b))
        }
        _ => present == desired,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_compare_across_units() {
        assert_eq!(quantity_bytes("1.5Gi"), quantity_bytes("1536Mi"));
        assert_eq!(
            [quantity_bytes("2G"), quantity_bytes("7"), quantity_bytes("2GB"), quantity_bytes("")],
            [Some(2_000_000_000), Some(7), None, None]
        );
    }

    #[test]
    fn defaults_are_no_drift_and_edits_are() {
        let desired = json!({ "ports": [{ "port": 1 }], "volumes": [] });
        assert!(contains_desired_fields(
            &json!({ "ports": [{ "port": 1, "protocol": "TCP" }] }),
            &desired
        ));
        assert!(!contains_desired_fields(&json!({ "ports": [{ "port": 2 }] }), &desired));
        assert!(!contains_desired_fields(&json!({}), &desired));
    }

    #[test]
    fn an_unreachable_worker_is_not_leaving() {
        let tainted = |key| is_node_draining(&json!({ "spec": { "taints": [{ "key": key }] } }));
        assert!(tainted("karpenter.sh/disrupted") && !tainted("node.kubernetes.io/unreachable"));
    }
}
