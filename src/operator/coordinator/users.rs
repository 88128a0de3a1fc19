//! Deploys idle pods in which users run the `regent` CLI and its console, each pod with one user's
//! TLS certificate.
//!
//! Port forwarding is not enough, because the CLI follows redirects to the Raft leader's ClusterIP.

use serde_json::{Value, json};

use super::{Coordinator, manifests};
use crate::api::{DEPLOYMENT, KubeClient};
use crate::certificates::{self, CertificateRequest, TLS_MOUNT_DIR};
use crate::error::Result;
use crate::object;

/// Component label of the CLI pods.
pub const CLI_COMPONENT: &str = "cli";

pub async fn deploy(
    kube: &KubeClient,
    of: &Coordinator,
    image: &str,
    endpoints: &[String],
) -> Result<()> {
    let mut desired = vec![(of.object_name(CLI_COMPONENT), format!("operator/{CLI_COMPONENT}"))];
    for user in &of.spec.users {
        desired.push((
            of.object_name(&format!("{CLI_COMPONENT}-{}", user.name)),
            format!("{}/{}", user.role, user.name),
        ));
    }
    for present in kube.list_cached(DEPLOYMENT).await?.iter() {
        let name = object::name(present);
        if of.is_component(CLI_COMPONENT, present) && desired.iter().all(|it| it.0 != name) {
            certificates::remove(kube, of, &certificates::secret_name(name)).await?;
            kube.delete(DEPLOYMENT, present).await?;
        }
    }
    for (name, identity) in &desired {
        certificates::ensure_certificate(
            kube,
            of,
            &CertificateRequest::for_workload(name, identity),
            &of.owner_reference(),
        )
        .await?;
        kube.apply(DEPLOYMENT, deployment(of, name, image, endpoints)).await?;
    }
    Ok(())
}

fn deployment(of: &Coordinator, name: &str, image: &str, endpoints: &[String]) -> Value {
    let mut labels = of.labels(CLI_COMPONENT);
    labels["regent.example.org/cli"] = name.into();
    let spec = json!({
        "containers": [{
            "name": CLI_COMPONENT,
            "image": image,
            "command": ["tini", "-e", "143", "--", "sleep", "infinity"],
            "workingDir": "/tmp",
            "env": [
                { "name": "REGENT_ENDPOINTS", "value": endpoints.join(",") },
                { "name": "REGENT_CERT", "value": format!("{TLS_MOUNT_DIR}/tls.crt") },
                { "name": "REGENT_KEY", "value": format!("{TLS_MOUNT_DIR}/tls.key") },
                { "name": "REGENT_CA", "value": format!("{TLS_MOUNT_DIR}/ca.crt") },
            ],
            "resources": { "requests": { "cpu": "20m", "memory": "16Mi" } },
            "volumeMounts": [{ "name": "tmp", "mountPath": "/tmp" }],
        }],
        "volumes": [{ "name": "tmp", "emptyDir": { "medium": "Memory" } }],
    });
    manifests::deployment(
        of.owned_metadata(CLI_COMPONENT, name),
        labels.clone(),
        1,
        manifests::complete_pod_template(of, name, labels, spec),
    )
}
