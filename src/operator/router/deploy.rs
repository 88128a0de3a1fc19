//! The operator's side of routing. Creates the routers' Deployment and RBAC permissions, and the
//! initially empty EndpointSlices of each database.

use serde_json::{Value, json};

use crate::api::{
    DEPLOYMENT, DISRUPTION_BUDGET, ENDPOINT_SLICE, ENDPOINTS, KubeClient, ROLE_BINDING,
    ResourceKind, SERVICE,
};
use crate::certificates::{self, CertificateRequest};
use crate::coordinator::manifests::{self, MONITOR_PORT};
use crate::coordinator::{Coordinator, CoordinatorLink};
use crate::error::Result;
use crate::object::{self, POSTGRES_LABEL};
use crate::workload;

/// Value of the component label on router pods and on their EndpointSlices.
pub const ROUTER_COMPONENT: &str = "router";
const ACCOUNT: ResourceKind = ResourceKind::new("v1", "ServiceAccount", "serviceaccounts");
const ROLE: ResourceKind = ResourceKind::new("rbac.authorization.k8s.io/v1", "Role", "roles");

pub async fn deploy(
    kube: &KubeClient,
    of: &Coordinator,
    image: &str,
    endpoints: &[String],
) -> Result<()> {
    let name = of.object_name(ROUTER_COMPONENT);
    certificates::ensure_certificate(
        kube,
        of,
        &CertificateRequest::for_workload(&name, "router/kubernetes"),
        &of.owner_reference(),
    )
    .await?;
    let binding = json!({
        "metadata": of.owned_metadata(ROUTER_COMPONENT, &name),
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": ROLE.kind, "name": name },
        "subjects": [{ "kind": ACCOUNT.kind, "name": name, "namespace": kube.namespace() }],
    });
    for (kind, object) in [
        (ACCOUNT, json!({ "metadata": of.owned_metadata(ROUTER_COMPONENT, &name) })),
        (ROLE, rbac_role(of, &kube.list_cached(ENDPOINT_SLICE).await?)),
        (ROLE_BINDING, binding),
        (DISRUPTION_BUDGET, manifests::disruption_budget(of, ROUTER_COMPONENT, 1)),
        (DEPLOYMENT, deployment(of, image, endpoints)),
    ] {
        kube.apply(kind, object).await?;
    }
    Ok(())
}

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Creates the EndpointSlices of the `-rw` and `-ro` Services, and repairs their labels and ports.
/// Only the routers write the endpoints.
pub async fn ensure_endpoint_slices(
    kube: &KubeClient,
    link: &CoordinatorLink,
    database: &Value,
) -> Result<()> {
    let (of, service) = (&link.coordinator, object::name(database));
    let ports = json!([{ "name": "postgres", "port": 5432 }]);
    for name in [format!("{service}-rw"), format!("{service}-ro")] {
        let mut labels = of.labels(ROUTER_COMPONENT);
        labels[POSTGRES_LABEL] = service.into();
        labels[SERVICE_NAME_LABEL] = json!(name);
        labels["endpointslice.kubernetes.io/managed-by"] = "router.regent.example.org".into();
        let mut slice = json!({ "metadata": { "name": name, "labels": labels }, "ports": ports });
        match kube.list_cached(ENDPOINT_SLICE).await?.iter().find(|it| object::name(it) == name) {
            Some(present) if object::contains_desired_fields(present, &slice) => {}
            Some(_) => drop(kube.patch(ENDPOINT_SLICE, &name, slice).await?),
            None => {
                let is_v6 = link.endpoints.iter().any(|it| it.starts_with('['));
                slice["metadata"]["ownerReferences"] = json!([object::owner_reference(database)]);
                slice["addressType"] = if is_v6 { "IPv6" } else { "IPv4" }.into();
                slice["endpoints"] = json!([]);
                kube.create(ENDPOINT_SLICE, slice).await?;
            }
        }
        remove_selector(kube, database, &name).await?;
    }
    kube.apply(ROLE, rbac_role(of, &kube.list_cached(ENDPOINT_SLICE).await?)).await.map(drop)
}

/// True if `slice` belongs to `service` but is not the routers' EndpointSlice, so it could send
/// clients to the wrong pod.
pub fn is_foreign_slice(slice: &Value, service: &str) -> bool {
    object::label(slice, SERVICE_NAME_LABEL) == service && object::name(slice) != service
}

/// Removes any selector from the Service, because a selector would send writes to standbys. Also
/// deletes the Endpoints and EndpointSlices created for the selector, which Kubernetes leaves
/// behind.
async fn remove_selector(kube: &KubeClient, database: &Value, name: &str) -> Result<()> {
    let selects = |it: &Value| object::name(it) == name && !it["spec"]["selector"].is_null();
    if kube.list_cached(SERVICE).await?.iter().any(selects) {
        kube.patch(SERVICE, name, json!({ "spec": { "selector": null } })).await?;
        let message = format!(
            "removed the selector from the Service {name}, because a selector ignores which \
             instance is the primary. For port forwarding, use the primary's pod instead"
        );
        kube.record_event(database, true, "SelectorRemoved", &message).await?;
    }
    for rival in
        kube.list_cached(ENDPOINT_SLICE).await?.iter().filter(|it| is_foreign_slice(it, name))
    {
        if let Some(endpoints) = kube.get(ENDPOINTS, name).await? {
            kube.delete(ENDPOINTS, &endpoints).await?;
        }
        kube.delete(ENDPOINT_SLICE, rival).await?;
    }
    Ok(())
}

pub fn rbac_role(of: &Coordinator, slices: &[Value]) -> Value {
    let names: Vec<_> = slices
        .iter()
        .filter(|it| of.is_component(ROUTER_COMPONENT, it))
        .map(object::name)
        .collect();
    let (groups, resources) = (["discovery.k8s.io"], [ENDPOINT_SLICE.plural]);
    let mut rules = vec![
        json!({ "apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"] }),
        json!({ "apiGroups": groups, "resources": resources, "verbs": ["get", "list", "watch"] }),
    ];
    // A rule with empty `resourceNames` would allow updates to all EndpointSlices.
    if !names.is_empty() {
        rules.push(json!({
            "apiGroups": groups, "resources": resources, "resourceNames": names, "verbs": ["update"],
        }));
    }
    // Without this permission, OpenShift rejects endpoints with addresses in the pod network. It
    // has no effect elsewhere.
    rules.push(json!({
        "apiGroups": groups, "resources": ["endpointslices/restricted"], "verbs": ["create"],
    }));
    json!({
        "metadata": of.owned_metadata(ROUTER_COMPONENT, &of.object_name(ROUTER_COMPONENT)),
        "rules": rules,
    })
}

fn deployment(of: &Coordinator, image: &str, endpoints: &[String]) -> Value {
    let (name, endpoints) = (of.object_name(ROUTER_COMPONENT), endpoints.join(","));
    let spec = json!({
        "affinity": workload::anti_affinity(of.labels(ROUTER_COMPONENT)),
        "containers": [{
            "name": ROUTER_COMPONENT,
            "image": image,
            "command": [
                "regent-operator", "router", "--coordinator", of.name(), "--endpoints", endpoints,
                "--health", manifests::wildcard_address(&endpoints, MONITOR_PORT),
            ],
            "env": [{ "name": "POD_NAME", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } }],
            "ports": [{ "name": "monitor", "containerPort": MONITOR_PORT }],
            "resources": { "requests": { "cpu": "100m", "memory": "32Mi" } },
            "readinessProbe": {
                "httpGet": { "path": "/readyz", "port": "monitor" }, "periodSeconds": 3, "timeoutSeconds": 5,
            },
        }],
    });
    let mut template =
        manifests::complete_pod_template(of, &name, of.labels(ROUTER_COMPONENT), spec);
    template["spec"]["serviceAccountName"] = json!(name);
    template["spec"]["automountServiceAccountToken"] = true.into();
    manifests::deployment(
        of.owned_metadata(ROUTER_COMPONENT, &name),
        of.labels(ROUTER_COMPONENT),
        2,
        template,
    )
}
