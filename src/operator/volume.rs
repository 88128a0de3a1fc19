//! What a claim of a node or an instance needs so that it follows the field `storage`.

use serde_json::{Value, json};

use crate::api::{CLAIM, Kube};
use crate::error::Result;
use crate::object::{bytes, items, name, text};
use crate::workload::{MADE_FROM, Storage};

/// Why a bound claim is not as wanted.
#[derive(Debug, PartialEq)]
pub enum Resize {
    Waits(String),
    /// The text follows the name of the field `size`.
    Refused(String),
}

const REPLACE: &str = "to apply the change, delete the PersistentVolumeClaims one at a time, and the operator \
     replaces each";

fn request(claim: &Value) -> &str {
    text(claim, "/spec/resources/requests/storage")
}

/// A field of the claim that Kubernetes lets no one change, and that differs.
fn fixed_difference(claim: &Value, storage: &Storage) -> Option<(&'static str, String)> {
    let class = text(claim, "/spec/storageClassName");
    let mode = items(claim, "/spec/accessModes").first().and_then(Value::as_str)?;
    if storage.storage_class_name.as_ref().is_some_and(|it| it != class) {
        return Some(("storageClassName", class.to_owned()));
    }
    storage.access_mode.as_ref().filter(|it| *it != mode).map(|_| ("accessMode", mode.to_owned()))
}

/// A claim that has never had a volume, and was made from another `storage`. A new one costs no data.
pub fn is_misfit(claim: &Value, storage: &Storage) -> bool {
    let spec = &claim["spec"];
    claim["status"]["phase"] == "Pending"
        && ["volumeName", "dataSourceRef", "selector"].iter().all(|it| spec[it].is_null())
        && claim["metadata"]["annotations"][MADE_FROM].as_str().map_or_else(
            || {
                fixed_difference(claim, storage).is_some()
                    || bytes(request(claim)) != bytes(&storage.size)
            },
            |it| it != storage.digest(),
        )
}

/// For a bound claim that keeps a former value. The text follows the name of the field `storage`.
pub fn kept_value(claim: &Value, storage: &Storage) -> Option<String> {
    let (field, value) = fixed_difference(claim, storage)?;
    Some(format!(
        "{field}: the PersistentVolumeClaim {} cannot be changed from {value:?}; {REPLACE}",
        name(claim)
    ))
}

/// `Ok(true)`: the request must change. Since Kubernetes 1.34 it may fall, while it exceeds the capacity.
fn judge(claim: &Value, size: &str) -> Result<bool, String> {
    let (requested, capacity) = (request(claim), text(claim, "/status/capacity/storage"));
    if bytes(size) >= bytes(requested) || bytes(size) > bytes(capacity) {
        return Ok(bytes(size) != bytes(requested));
    }
    let name = name(claim);
    Err(if bytes(requested) > bytes(capacity) {
        format!(
            "the PersistentVolumeClaim {name} requests {requested}, which can only be reduced to \
             a size above {capacity}, its volume's current capacity"
        )
    } else {
        format!("the PersistentVolumeClaim {name} cannot shrink; set the size back to {requested}")
    })
}

/// Lets a bound claim ask for `size`.
pub async fn resize(kube: &Kube, claim: &Value, size: &str) -> Result<Option<Resize>> {
    let refused = |why: String| Ok(Some(Resize::Refused(format!("{why}. Or {REPLACE}"))));
    match judge(claim, size) {
        Err(why) => return refused(why),
        Ok(false) => {}
        Ok(true) => {
            let patch = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
            match kube.patch(CLAIM, name(claim), patch).await {
                Err(error) if matches!(error.code(), Some(403 | 422)) => {
                    return refused(format!("{error}; set it back to {}", request(claim)));
                }
                outcome => outcome?,
            };
        }
    }
    let grows = bytes(text(claim, "/status/capacity/storage")) < bytes(size);
    let waits = || {
        Resize::Waits(format!(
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
        let mut claim = workload::claim(json!({}), &storage("20Ti", None));
        claim["status"]["capacity"]["storage"] = "1Gi".into();
        assert_eq!([judge(&claim, "20Gi"), judge(&claim, "20480Gi")], [Ok(true), Ok(false)]);
        assert!(judge(&claim, "1Gi").is_err_and(|it| it.contains("above 1Gi")));
        claim["status"]["capacity"]["storage"] = "20Ti".into();
        assert!(judge(&claim, "20Gi").is_err_and(|it| it.contains("cannot shrink")));
    }

    #[test]
    fn only_a_claim_without_a_volume_is_made_again() {
        let (wrong, right) = (storage("1Gi", Some("typo")), storage("1Gi", None));
        let mut claim = workload::claim(json!({}), &wrong);
        claim["status"]["phase"] = "Pending".into();
        assert!(is_misfit(&claim, &right) && !is_misfit(&claim, &wrong));
        claim["spec"]["volumeName"] = "restored".into();
        assert!(!is_misfit(&claim, &right));
        assert!(kept_value(&claim, &storage("1Gi", Some("fast"))).is_some());
    }
}
