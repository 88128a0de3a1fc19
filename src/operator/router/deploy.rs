//! The operator's part: the routers' pods and rights, and the empty slices of a database.

use serde_json::{Value, json};

use crate::api::{BINDING, BUDGET, DEPLOYMENT, ENDPOINT_SLICE, ENDPOINTS, Kind, Kube, SERVICE};
use crate::certificates::{self, Request};
use crate::coordinator::manifests::{self, MONITOR_PORT};
use crate::coordinator::{Coordinator, Link};
use crate::error::Result;
use crate::object::{self, POSTGRES_LABEL};
use crate::workload;

/// The component label of routers and of their slices.
pub const ROUTER: &str = "router";
const ACCOUNT: Kind = Kind::new("v1", "ServiceAccount", "serviceaccounts");
const ROLE: Kind = Kind::new("rbac.authorization.k8s.io/v1", "Role", "roles");

pub async fn deploy(
    kube: &Kube,
    of: &Coordinator,
    image: &str,
    endpoints: &[String],
) -> Result<()> {
    let name = of.named(ROUTER);
    certificates::ensure(kube, of, &Request::of(&name, "router/kubernetes"), &of.owner_reference())
        .await?;
    let binding = json!({
        "metadata": of.owned(ROUTER, &name),
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": ROLE.kind, "name": name },
        "subjects": [{ "kind": ACCOUNT.kind, "name": name, "namespace": kube.namespace() }],
    });
    for (kind, object) in [
        (ACCOUNT, json!({ "metadata": of.owned(ROUTER, &name) })),
        (ROLE, role(of, &kube.cached(ENDPOINT_SLICE).await?)),
        (BINDING, binding),
        (BUDGET, manifests::budget(of, ROUTER, 1)),
        (DEPLOYMENT, deployment(of, image, endpoints)),
    ] {
        kube.apply(kind, object).await?;
    }
    Ok(())
}

const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// Creates the slices of `-rw` and `-ro`, and repairs all but their endpoints: only the routers write those.
pub async fn publish(kube: &Kube, link: &Link, database: &Value) -> Result<()> {
    let (of, service) = (&link.coordinator, object::name(database));
    let ports = json!([{ "name": "postgres", "port": 5432 }]);
    for name in [format!("{service}-rw"), format!("{service}-ro")] {
        let mut labels = of.labels(ROUTER);
        labels[POSTGRES_LABEL] = service.into();
        labels[SERVICE_NAME] = json!(name);
        labels["endpointslice.kubernetes.io/managed-by"] = "router.regent.example.org".into();
        let mut slice = json!({ "metadata": { "name": name, "labels": labels }, "ports": ports });
        match kube.cached(ENDPOINT_SLICE).await?.iter().find(|it| object::name(it) == name) {
            Some(present) if object::contains(present, &slice) => {}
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
    kube.apply(ROLE, role(of, &kube.cached(ENDPOINT_SLICE).await?)).await.map(drop)
}

/// A slice that leads the Service elsewhere than the routers do.
pub fn is_rival(slice: &Value, service: &str) -> bool {
    object::label(slice, SERVICE_NAME) == service && object::name(slice) != service
}

/// A selector would send writers to standbys. Kubernetes keeps the objects that it has made for one.
async fn remove_selector(kube: &Kube, database: &Value, name: &str) -> Result<()> {
    let selects = |it: &Value| object::name(it) == name && !it["spec"]["selector"].is_null();
    if kube.cached(SERVICE).await?.iter().any(selects) {
        kube.patch(SERVICE, name, json!({ "spec": { "selector": null } })).await?;
        let message = format!(
            "removed the selector from the Service {name}, because a selector ignores which \
             instance is the primary. For port forwarding, use the primary's pod instead"
        );
        kube.event(database, true, "SelectorRemoved", &message).await?;
    }
    for rival in kube.cached(ENDPOINT_SLICE).await?.iter().filter(|it| is_rival(it, name)) {
        if let Some(endpoints) = kube.get(ENDPOINTS, name).await? {
            kube.delete(ENDPOINTS, &endpoints).await?;
        }
        kube.delete(ENDPOINT_SLICE, rival).await?;
    }
    Ok(())
}

pub fn role(of: &Coordinator, slices: &[Value]) -> Value {
    let names: Vec<_> = slices.iter().filter(|it| of.has(ROUTER, it)).map(object::name).collect();
    let (groups, resources) = (["discovery.k8s.io"], [ENDPOINT_SLICE.plural]);
    let mut rules = vec![
        json!({ "apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"] }),
        json!({ "apiGroups": groups, "resources": resources, "verbs": ["get", "list", "watch"] }),
    ];
    // A rule without names would allow all slices.
    if !names.is_empty() {
        rules.push(json!({
            "apiGroups": groups, "resources": resources, "resourceNames": names, "verbs": ["update"],
        }));
    }
    json!({ "metadata": of.owned(ROUTER, &of.named(ROUTER)), "rules": rules })
}

fn deployment(of: &Coordinator, image: &str, endpoints: &[String]) -> Value {
    let (name, endpoints) = (of.named(ROUTER), endpoints.join(","));
    let spec = json!({
        "affinity": workload::spread(of.labels(ROUTER)),
        "containers": [{
            "name": ROUTER,
            "image": image,
            "command": [
                "regent-operator", "router", "--coordinator", of.name(), "--endpoints", endpoints,
                "--health", manifests::listen(&endpoints, MONITOR_PORT),
            ],
            "env": [{ "name": "POD_NAME", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } }],
            "ports": [{ "name": "monitor", "containerPort": MONITOR_PORT }],
            "resources": { "requests": { "cpu": "100m", "memory": "32Mi" } },
            "readinessProbe": {
                "httpGet": { "path": "/readyz", "port": "monitor" }, "periodSeconds": 3, "timeoutSeconds": 5,
            },
        }],
    });
    let mut template = manifests::pod(of, &name, of.labels(ROUTER), spec);
    template["spec"]["serviceAccountName"] = json!(name);
    template["spec"]["automountServiceAccountToken"] = true.into();
    manifests::deployment(of.owned(ROUTER, &name), of.labels(ROUTER), 2, template)
}
