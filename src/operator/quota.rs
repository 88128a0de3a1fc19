//! Decides whether a pod that a ResourceQuota has refused would fit once other pods are gone.
//!
//! A dry run of a replacement pod happens while the old pod still counts towards the quota, so the
//! API server can refuse a pod that it will accept a moment later.

use serde_json::Value;

use crate::object::{array_at, quantity_thousandths};

/// True if `refusal` is the API server's message for an exceeded quota, and the requested amounts
/// fit into that quota without the pods in `leaving`.
///
/// The API server checks quotas after all other admission rules, so only another quota can still refuse
/// the pod: the message names just the first one.
pub fn fits_without(refusal: &str, leaving: &[&Value]) -> bool {
    let fits = || {
        let (_, rest) = refusal.split_once("exceeded quota: ")?.1.split_once(", requested: ")?;
        let (requested, rest) = rest.split_once(", used: ")?;
        let (used, limited) = rest.split_once(", limited: ")?;
        requested.split(',').try_fold(true, |fits, entry| {
            let resource = entry.split_once('=')?.0;
            let freed: u128 = leaving.iter().map(|pod| pod_usage(pod, resource)).sum();
            let needed = amount(used, resource)? + amount(requested, resource)?;
            Some(fits && needed <= amount(limited, resource)? + freed)
        })
    };
    fits().unwrap_or(false)
}

/// Returns the amount of `resource` in a list such as `pods=1,requests.cpu=250m`.
fn amount(list: &str, resource: &str) -> Option<u128> {
    let value = list.split(',').find_map(|it| it.strip_prefix(resource)?.strip_prefix('='))?;
    quantity_thousandths(value)
}

/// Returns how much of a quota's `resource`, such as `limits.memory`, the pod uses. Sidecars run
/// beside all later containers, whereas ordinary init containers run one at a time.
fn pod_usage(pod: &Value, resource: &str) -> u128 {
    let (side, name) = match resource.split_once('.') {
        _ if ["pods", "count/pods"].contains(&resource) => return 1000,
        Some((side @ ("requests" | "limits"), name)) => (side, name),
        _ => ("requests", resource),
    };
    let of = |container: &Value| {
        container["resources"][side][name].as_str().and_then(quantity_thousandths).unwrap_or(0)
    };
    let (mut sidecars, mut peak) = (0, 0);
    for container in array_at(pod, "/spec/initContainers") {
        peak = peak.max(sidecars + of(container));
        if container["restartPolicy"] == "Always" {
            sidecars += of(container);
        }
    }
    peak.max(sidecars + array_at(pod, "/spec/containers").iter().map(of).sum::<u128>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_replacement_fits_if_it_needs_no_more_than_the_old_pod_frees() {
        let cpu = |amount| json!({ "resources": { "requests": { "cpu": amount } } });
        let mut sidecar = cpu("50m");
        sidecar["restartPolicy"] = "Always".into();
        let old = json!({ "spec": {
            "initContainers": [sidecar, cpu("250m")], "containers": [cpu("250m"), cpu("100m")],
        }});
        let refusal = |requested| {
            format!(
                "pods \"db-2-0\" is forbidden: exceeded quota: team, requested: \
                 pods=1,requests.cpu={requested}, used: pods=9,requests.cpu=1900m, limited: \
                 pods=9,requests.cpu=2"
            )
        };
        assert!(fits_without(&refusal("500m"), &[&old]));
        assert!(!fits_without(&refusal("501m"), &[&old]));
        assert!(!fits_without(&refusal("100m"), &[]), "no pod leaves, so the count is exceeded");
        assert!(!fits_without("failed quota: team: must specify limits.cpu", &[&old]));
    }
}
