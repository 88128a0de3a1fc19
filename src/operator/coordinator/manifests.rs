//! Builds the Kubernetes objects of a coordinator, and the pod template that coordinators, routers
//! and CLI pods share.

use std::net::SocketAddr;

use regent_core::id::Locality;
use serde_json::{Value, json};

use super::Coordinator;
use super::facts::{
    BOOTSTRAP_ID, CoordinatorSlot, CoordinatorVolumeClaim, INPUTS_DIGEST_ANNOTATION, SLOT_LABEL,
};
use crate::certificates::{self, TLS_MOUNT_DIR};
use crate::error::{Error, Result};
use crate::{object, workload};

/// Component label of coordinator pods and their objects.
pub const COORDINATOR_COMPONENT: &str = "node";
const GRPC_PORT: u16 = 7400;
/// Plain HTTP, for probes and metrics.
pub const MONITOR_PORT: u16 = 7402;
/// User id of `regent` in the container image.
const USER_ID: u32 = 7400;

/// Returns the digest of the settings whose change restarts a coordinator's pod. It covers only
/// fields of the resource, so upgrading the operator restarts no pod.
pub fn restart_settings_digest(of: &Coordinator, image: &str) -> String {
    object::short_json_digest(&object::without_nulls(json!([
        image,
        of.spec.resources,
        of.spec.pod_template
    ])))
}

pub fn address(service: &Value) -> String {
    let ip = object::string_at(service, "/spec/clusterIP").parse();
    ip.map(|ip| SocketAddr::new(ip, GRPC_PORT).to_string()).unwrap_or_default()
}

pub fn ip(address: &str) -> Option<String> {
    address.parse::<SocketAddr>().ok().map(|it| it.ip().to_string())
}

/// Returns the listen address for all interfaces, in the IP family of `address`.
pub fn wildcard_address(address: &str, port: u16) -> String {
    format!("{}:{port}", if address.starts_with('[') { "[::]" } else { "0.0.0.0" })
}

fn labels(of: &Coordinator, slot: &CoordinatorSlot) -> Value {
    let mut labels = of.labels(COORDINATOR_COMPONENT);
    labels[SLOT_LABEL] = json!(slot.name);
    labels
}

/// Builds a slot's Service. It has no owner and so outlives the resource, because the Raft log on
/// the retained volumes refers to its ClusterIP.
pub fn service(of: &Coordinator, slot: &CoordinatorSlot, address: &str) -> Value {
    json!({
        "metadata": { "name": slot.name, "labels": labels(of, slot) },
        "spec": {
            "clusterIP": ip(address),
            "publishNotReadyAddresses": true,
            "selector": labels(of, slot),
            "ports": [{ "name": "grpc", "port": GRPC_PORT }],
        },
    })
}

pub fn volume_claim(of: &Coordinator, slot: &CoordinatorSlot, existing: &[Value]) -> Value {
    let mut names =
        std::iter::once(slot.name.clone()).chain((2..).map(|n| format!("{}-{n}", slot.name)));
    let name = names.find(|name| existing.iter().all(|it| object::name(it) != name));
    workload::volume_claim(json!({ "name": name, "labels": labels(of, slot) }), &of.spec.storage)
}

/// Returns the slot's region and zone without the host, because a member's locality is fixed while
/// its pod may move to another host in the volume's zone.
pub fn locality(slot: &CoordinatorSlot) -> Locality {
    Locality { host: String::new(), ..slot.locality().cloned().unwrap_or_default() }
}

/// Builds a coordinator's ConfigMap. The claim owns it, so a restored claim with the same name
/// finds no configuration, even while the operator is down.
pub fn config_map(
    of: &Coordinator,
    slot: &CoordinatorSlot,
    claim: &CoordinatorVolumeClaim,
) -> Result<Value> {
    let mut node = json!({
        "node_id": claim.id,
        "cluster": of.name(),
        "data_dir": "/var/lib/regent/node",
        "volume_id": object::uid(&claim.object),
        "profile": of.spec.profile,
        "listen": {
            "grpc": wildcard_address(&slot.address, GRPC_PORT),
            "http": "127.0.0.1:7401",
            "monitor": wildcard_address(&slot.address, MONITOR_PORT),
        },
        "tls": {
            "cert": format!("{TLS_MOUNT_DIR}/tls.crt"),
            "key": format!("{TLS_MOUNT_DIR}/tls.key"),
            "ca": format!("{TLS_MOUNT_DIR}/ca.crt"),
            "revoked": "/etc/regent/config/revoked",
            "trust_domain": of.trust_domain(),
        },
    });
    // `initial_members` is dropped once the first coordinator has joined. Otherwise an emptied
    // volume would bootstrap a second cluster.
    if claim.id == Some(BOOTSTRAP_ID) && !claim.has_joined {
        let Locality { region, zone, .. } = locality(slot);
        node["initial_members"] = json!([{
            "id": BOOTSTRAP_ID, "address": slot.address, "label": slot.name,
            "locality": { "region": region, "zone": zone },
        }]);
    } else {
        node["join"] = true.into();
    }
    let revoked: String =
        of.spec.certificates.revoked.iter().map(|it| of.spiffe_uri(it) + "\n").collect();
    let mut owner = object::owner_reference(&claim.object);
    owner["blockOwnerDeletion"] = Value::Null;
    Ok(json!({
        "metadata": { "name": slot.name, "labels": labels(of, slot), "ownerReferences": [owner] },
        "data": { "node.toml": toml::to_string(&node).map_err(Error::other)?, "revoked": revoked },
    }))
}

pub fn stateful_set(
    of: &Coordinator,
    slot: &CoordinatorSlot,
    claim: &CoordinatorVolumeClaim,
    image: &str,
) -> Value {
    let probe = |path: &str, period: u32, failures: u32| {
        json!({
            "httpGet": { "path": path, "port": "monitor" },
            "periodSeconds": period, "timeoutSeconds": 5, "failureThreshold": failures,
        })
    };
    let usual = json!({ "requests": { "cpu": "250m", "memory": "256Mi" } });
    let spec = json!({
        "affinity": workload::anti_affinity(of.labels(COORDINATOR_COMPONENT)),
        "tolerations": workload::unreachable_node_tolerations(),
        "containers": [{
            "name": COORDINATOR_COMPONENT,
            "image": image,
            "command": ["regent", "server", "--config", "/etc/regent/config/node.toml"],
            "ports": [
                { "name": "grpc", "containerPort": GRPC_PORT },
                { "name": "monitor", "containerPort": MONITOR_PORT },
            ],
            "resources": of.spec.resources.as_ref().map_or(usual, |it| json!(it)),
            "startupProbe": probe("/livez", 1, 300),
            "livenessProbe": probe("/livez", 10, 6),
            "readinessProbe": probe("/readyz", 3, 3),
            "volumeMounts": [
                { "name": "data", "mountPath": "/var/lib/regent" },
                { "name": "config", "mountPath": "/etc/regent/config" },
            ],
        }],
        "volumes": [
            { "name": "data", "persistentVolumeClaim": { "claimName": claim.name() } },
            { "name": "config", "configMap": { "name": slot.name } },
        ],
    });
    let mut template = complete_pod_template(of, &slot.name, labels(of, slot), spec);
    template["metadata"]["annotations"][INPUTS_DIGEST_ANNOTATION] =
        restart_settings_digest(of, image).into();
    let mut metadata = of.owned_metadata(COORDINATOR_COMPONENT, &slot.name);
    metadata["labels"] = labels(of, slot);
    workload::stateful_set(metadata, labels(of, slot), template)
}

/// Completes the template of a single-container pod with the TLS certificate of the workload
/// `name`, the `restricted` security settings, and the resource's `podTemplate`.
pub fn complete_pod_template(
    of: &Coordinator,
    name: &str,
    labels: Value,
    mut spec: Value,
) -> Value {
    let push =
        |list: &mut Value, item| *list = [object::array_at(list, ""), &[item]].concat().into();
    let secret = json!({ "secretName": certificates::secret_name(name), "defaultMode": 0o440 });
    push(&mut spec["volumes"], json!({ "name": "tls", "secret": secret }));
    push(
        &mut spec["containers"][0]["volumeMounts"],
        json!({ "name": "tls", "mountPath": TLS_MOUNT_DIR }),
    );
    spec["containers"][0]["securityContext"] = workload::container_security();
    spec["securityContext"] = workload::pod_security(USER_ID);
    spec["automountServiceAccountToken"] = false.into();
    spec["enableServiceLinks"] = false.into();
    let mut template = json!({ "metadata": { "labels": labels }, "spec": spec });
    if let Some(additions) = &of.spec.pod_template {
        additions.merge_into(&mut template);
    }
    template
}

/// Builds a Deployment for pods without a persistent volume. Pods on an unreachable Kubernetes node
/// are replaced after 10 s instead of the default five minutes.
pub fn deployment(metadata: Value, selector: Value, replicas: u32, mut template: Value) -> Value {
    let mut tolerations = object::array_at(&workload::unreachable_node_tolerations(), "").to_vec();
    tolerations.iter_mut().for_each(|it| it["tolerationSeconds"] = 10.into());
    tolerations.extend_from_slice(object::array_at(&template, "/spec/tolerations"));
    template["spec"]["tolerations"] = tolerations.into();
    json!({ "metadata": metadata, "spec": {
        "replicas": replicas,
        "strategy": { "rollingUpdate": { "maxSurge": 0, "maxUnavailable": 1 } },
        "selector": { "matchLabels": selector },
        "template": template,
    }})
}

pub fn disruption_budget(of: &Coordinator, component: &str, min_available: usize) -> Value {
    json!({
        "metadata": of.owned_metadata(component, &of.object_name(component)),
        "spec": { "minAvailable": min_available, "selector": { "matchLabels": of.labels(component) } },
    })
}
