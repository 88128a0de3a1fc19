//! The operator's part: the routers' pods and rights, and the empty slices of a database.

use serde_json::{Value, json};

use crate::api::{BINDING, BUDGET, DEPLOYMENT, ENDPOINT_SLICE, Kind, Kube};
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

/// Creates the slices of `-rw` and `-ro`. After that, only the routers write them.
pub async fn publish(kube: &Kube, link: &Link, service: &str, owner: &Value) -> Result<()> {
    let of = &link.coordinator;
    for name in [format!("{service}-rw"), format!("{service}-ro")] {
        if kube.cached(ENDPOINT_SLICE).await?.iter().any(|it| object::name(it) == name) {
            continue;
        }
        let mut labels = of.labels(ROUTER);
        labels[POSTGRES_LABEL] = service.into();
        labels["kubernetes.io/service-name"] = json!(name);
        labels["endpointslice.kubernetes.io/managed-by"] = "router.regent.example.org".into();
        let slice = json!({
            "metadata": { "name": name, "labels": labels, "ownerReferences": [owner] },
            "addressType": if link.endpoints.iter().any(|it| it.starts_with('[')) { "IPv6" } else { "IPv4" },
            "ports": [{ "name": "postgres", "port": 5432 }],
            "endpoints": [],
        });
        kube.create(ENDPOINT_SLICE, slice).await?;
    }
    kube.apply(ROLE, role(of, &kube.cached(ENDPOINT_SLICE).await?)).await.map(drop)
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
