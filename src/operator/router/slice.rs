//! Computes the new content of an EndpointSlice from the desired route.
//!
//! Each EndpointSlice records the revision of its route, and is written with its `resourceVersion`.
//! A slow router therefore cannot restore the route to an old primary.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::object::{self, INSTANCE_LABEL, annotation, array_at, string_at};

/// Annotation of an EndpointSlice that stores its [`Route`] as JSON.
const ROUTE_ANNOTATION: &str = "regent.example.org/route";

/// EndpointSlice entries by instance name, for each instance whose pod has an IP address.
pub type InstanceEndpoints = BTreeMap<String, Value>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    pub incarnation: u64,
    pub incarnation_id: u64,
    pub revision: u64,
    /// Revision at which the primary's epoch began. It is 0 for the read route and when there is no
    /// primary.
    pub epoch: u64,
    pub instances: Vec<String>,
}

impl Route {
    pub fn from_slice(slice: &Value) -> Self {
        serde_json::from_str(annotation(slice, ROUTE_ANNOTATION)).unwrap_or_default()
    }

    fn is_older_than(&self, other: &Self) -> bool {
        match self.incarnation_id == other.incarnation_id {
            true => self.revision < other.revision,
            false => self.incarnation < other.incarnation,
        }
    }

    pub fn has_same_target(&self, other: &Self) -> bool {
        (self.incarnation_id, self.epoch, &self.instances)
            == (other.incarnation_id, other.epoch, &other.instances)
    }
}

/// Returns the instance name and EndpointSlice entry of a pod. An unready or terminating pod keeps
/// its entry, because only the coordinators know whether it is serving. Returns `None` for a pod
/// without an address, and for a terminated pod, whose address may be reused.
pub fn pod_endpoint(pod: &Value) -> Option<(String, Value)> {
    let ip = pod["status"]["podIP"].as_str()?;
    let entry = json!({
        "addresses": [ip],
        "conditions": { "ready": true },
        "nodeName": pod["spec"]["nodeName"],
        "targetRef": { "kind": "Pod", "name": object::name(pod), "namespace": pod["metadata"]["namespace"] },
    });
    let has_ended = ["Succeeded", "Failed"].contains(&string_at(pod, "/status/phase"));
    (!has_ended).then(|| (object::label(pod, INSTANCE_LABEL).to_owned(), entry))
}

/// Returns the updated EndpointSlice, or `None` if no write is needed. A higher revision alone
/// causes no write, because each write delays kube-proxy's next update.
pub fn updated_slice(
    slice: &Value,
    desired: Option<&Route>,
    pods: &InstanceEndpoints,
) -> Option<Value> {
    let stored = Route::from_slice(slice);
    let route = desired.filter(|it| !it.is_older_than(&stored)).unwrap_or(&stored);
    let endpoints: Vec<_> = route.instances.iter().filter_map(|it| pods.get(it)).collect();
    let present = array_at(slice, "/endpoints").iter().map(|it| &it["addresses"]);
    if slice.is_null()
        || (route.has_same_target(&stored)
            && present.eq(endpoints.iter().map(|it| &it["addresses"])))
    {
        return None;
    }
    let mut next = slice.clone();
    next["metadata"]["annotations"][ROUTE_ANNOTATION] = json!(route).to_string().into();
    next["endpoints"] = json!(endpoints);
    Some(next)
}
