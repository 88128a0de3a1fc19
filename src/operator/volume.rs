//! Reconciles the PersistentVolumeClaim of a coordinator or an instance with the resource's
//! `storage` field.

use serde_json::{Value, json};

use crate::api::{KubeClient, PERSISTENT_VOLUME_CLAIM};
use crate::error::Result;
use crate::object::{array_at, name, quantity_bytes, string_at};
use crate::workload::{STORAGE_DIGEST_ANNOTATION, Storage};

/// The reason why a bound PersistentVolumeClaim does not have the requested size.
#[derive(Debug, PartialEq)]
pub enum ResizeBlocker {
    Waits(String),
    /// The size cannot be applied. The caller prefixes the message with the path of the `size`
    /// field.
    Refused(String),
}

const REPLACE_CLAIMS_HINT: &str = "to apply the change, \
    delete the PersistentVolumeClaims one at a time, and the operator \
     replaces each";

fn requested_size(claim: &Value) -> &str {
    string_at(claim, "/spec/resources/requests/storage")
}

/// Returns the name and current value of an immutable field of the claim that differs from
/// `storage`.
fn immutable_difference(claim: &Value, storage: &Storage) -> Option<(&'static str, String)> {
    let class = string_at(claim, "/spec/storageClassName");
    let mode = array_at(claim, "/spec/accessModes").first().and_then(Value::as_str)?;
    if storage.storage_class_name.as_ref().is_some_and(|it| it != class) {
        return Some(("storageClassName", class.to_owned()));
    }
    storage.access_mode.as_ref().filter(|it| *it != mode).map(|_| ("accessMode", mode.to_owned()))
}

/// Returns true if the claim has never had a volume and was created from different `storage`
/// settings. Such a claim can be recreated without losing data.
pub fn is_outdated_unbound_claim(claim: &Value, storage: &Storage) -> bool {
    let spec = &claim["spec"];
    claim["status"]["phase"] == "Pending"
        && ["volumeName", "dataSourceRef", "selector"].iter().all(|it| spec[it].is_null())
        && claim["metadata"]["annotations"][STORAGE_DIGEST_ANNOTATION].as_str().map_or_else(
            || {
                immutable_difference(claim, storage).is_some()
                    || quantity_bytes(requested_size(claim)) != quantity_bytes(&storage.size)
            },
            |it| it != storage.digest(),
        )
}

/// Returns a message if a bound claim differs from `storage` in an immutable field. The caller
/// prefixes the message with the path of the `storage` field.
pub fn immutable_field_message(claim: &Value, storage: &Storage) -> Option<String> {
    let (field, value) = immutable_difference(claim, storage)?;
    Some(format!(
        "{field}: the PersistentVolumeClaim {} cannot be changed from {value:?}; {REPLACE_CLAIMS_HINT}",
        name(claim)
    ))
}

/// Returns whether the claim's requested size must change, or an error if the volume would have to
/// shrink. Since Kubernetes 1.34 the request may be lowered, as long as it exceeds the current
/// capacity.
fn needs_resize(claim: &Value, size: &str) -> Result<bool, String> {
    let (requested, capacity) =
        (requested_size(claim), string_at(claim, "/status/capacity/storage"));
    if quantity_bytes(size) >= quantity_bytes(requested)
        || quantity_bytes(size) > quantity_bytes(capacity)
    {
        return Ok(quantity_bytes(size) != quantity_bytes(requested));
    }
    let name = name(claim);
    Err(if quantity_bytes(requested) > quantity_bytes(capacity) {
        format!(
            "the PersistentVolumeClaim {name} requests {requested}, which can only be reduced to \
             a size above {capacity}, its volume's current capacity"
        )
    } else {
        format!("the PersistentVolumeClaim {name} cannot shrink; set the size back to {requested}")
    })
}

/// Requests `size` for a bound claim. Returns `None` once the volume has that size.
pub async fn resize(kube: &KubeClient, claim: &Value, size: &str) -> Result<Option<ResizeBlocker>> {
    let refused =
        |why: String| Ok(Some(ResizeBlocker::Refused(format!("{why}. Or {REPLACE_CLAIMS_HINT}"))));
    match needs_resize(claim, size) {
        Err(why) => return refused(why),
        Ok(false) => {}
        Ok(true) => {
            let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
            match kube.patch(PERSISTENT_VOLUME_CLAIM, name(claim), patch).await {
                Err(error) if matches!(error.code(), Some(403 | 422)) => {
                    return refused(format!("{error}; set it back to {}", requested_size(claim)));
                }
                outcome => outcome?,
            };
        }
    }
    let grows = quantity_bytes(string_at(claim, "/status/capacity/storage")) < quantity_bytes(size);
    let waits = || {
        ResizeBlocker::Waits(format!(
            "the volume of the PersistentVolumeClaim {} has not been expanded yet",
            name(claim)
        ))
    };
    Ok(grows.then(waits))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    fn storage(size: &str, class: Option<&str>) -> Storage {
        Storage { size: size.into(), storage_class_name: class.map(Into::into), access_mode: None }
    }

    #[test]
    fn a_request_can_fall_until_its_volume_has_grown() {
        let mut claim = workload::volume_claim(json!({}), &storage("20Ti", None));
        claim["status"]["capacity"]["storage"] = "1Gi".into();
        assert_eq!(
            [needs_resize(&claim, "20Gi"), needs_resize(&claim, "20480Gi")],
            [Ok(true), Ok(false)]
        );
        assert!(needs_resize(&claim, "1Gi").is_err_and(|it| it.contains("above 1Gi")));
        claim["status"]["capacity"]["storage"] = "20Ti".into();
        assert!(needs_resize(&claim, "20Gi").is_err_and(|it| it.contains("cannot shrink")));
    }

    #[test]
    fn only_a_claim_without_a_volume_is_made_again() {
        let (wrong, right) = (storage("1Gi", Some("typo")), storage("1Gi", None));
        let mut claim = workload::volume_claim(json!({}), &wrong);
        claim["status"]["phase"] = "Pending".into();
        assert!(
            is_outdated_unbound_claim(&claim, &right) && !is_outdated_unbound_claim(&claim, &wrong)
        );
        claim["spec"]["volumeName"] = "restored".into();
        assert!(!is_outdated_unbound_claim(&claim, &right));
        assert!(immutable_field_message(&claim, &storage("1Gi", Some("fast"))).is_some());
    }
}
