//! Renews all TLS certificates of a `Coordinator` resource, and advances a CA rotation once every
//! pod reports that it has loaded the current trust bundle.

use futures::future::join_all;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::authority::{OperatorCa, RotationStep};
use super::secrets::{
    CA_COMPONENT, CertificateFiles, LEAF_CERT_COMPONENT, REQUEST_ANNOTATION, ensure_certificate,
    parse_seconds,
};
use super::x509;
use crate::api::{KubeClient, POD, SECRET};
use crate::coordinator::Coordinator;
use crate::error::{Error, Result};
use crate::object::{self, annotation, array_at, name, string_at};
use crate::scrape;

/// Pod annotation with the version of the pod's certificate Secret.
const SECRET_VERSION_ANNOTATION: &str = "regent.example.org/certificate";

/// The state of the CA rotation, for `status.authority` and `status.rotation`.
#[derive(Default)]
pub struct RotationStatus {
    pub completed_number: Option<i64>,
    pub step: Option<String>,
}

/// Returns the line that a process shows in `/metrics` once it has loaded the trust bundle with
/// this digest.
pub fn trust_bundle_metric_line(sha256: &str) -> String {
    format!("regent_tls_bundle_info{{sha256=\"{sha256}\"}} 1\n")
}

pub async fn renew_and_rotate(
    kube: &KubeClient,
    of: &Coordinator,
    about: &Value,
) -> Result<RotationStatus> {
    if of.spec.issuer_ref.is_some() {
        return Ok(RotationStatus::default());
    }
    let secrets = kube.list_cached(SECRET).await?;
    let leaves: Vec<_> =
        secrets.iter().filter(|it| of.is_component(LEAF_CERT_COMPONENT, it)).collect();
    let mut secret = match secrets.iter().find(|it| name(it) == of.object_name(CA_COMPONENT)) {
        Some(secret) => secret.clone(),
        None => {
            create_authority(
                kube,
                of,
                about,
                leaves.iter().copied().find_map(CertificateFiles::read),
            )
            .await?
        }
    };
    let damaged = || {
        Error::other(format!(
            "spec.certificates: the Secret {} is damaged; restore or delete it (if it is \
             deleted, the operator rotates to a new CA)",
            name(&secret)
        ))
    };
    let mut authority = OperatorCa::read(&secret).ok_or_else(damaged)?;
    let pods = renew(kube, of, &leaves).await?;

    let behind = match authority.progress.step {
        RotationStep::Idle => None,
        _ => first_without_bundle(&pods, &leaves, &authority.trust_bundle()).await,
    };
    let (desired, now) = (&of.spec.certificates, jiff::Timestamp::now().as_second());
    if authority.may_advance_rotation(
        desired.authority,
        behind.is_none(),
        parse_seconds(&desired.rotation_pause)?,
        now,
    ) {
        authority.advance_rotation(&of.trust_domain(), desired.authority, now)?;
        secret["data"] = authority.to_secret_data();
        kube.replace(SECRET, secret).await?;
        kube.record_event(about, false, "AuthorityRotation", describe(authority.progress.step))
            .await?;
    }
    let awaited = behind.unwrap_or("certificates.rotationPause");
    Ok(match authority.progress.step {
        RotationStep::Idle => {
            RotationStatus { completed_number: Some(authority.progress.number), step: None }
        }
        step => RotationStatus {
            completed_number: of.status.as_ref().and_then(|it| it.authority),
            step: Some(format!("{}; waiting for {awaited}", describe(step))),
        },
    })
}

fn describe(step: RotationStep) -> &'static str {
    match step {
        RotationStep::Begin => "step 1 of 3: adding the new CA to ca.crt",
        RotationStep::Switch => "step 2 of 3: reissuing all certificates from the new CA",
        RotationStep::Finish => "step 3 of 3: removing the old CA from ca.crt",
        RotationStep::Idle => "the CA rotation is complete",
    }
}

/// Creates the CA and its Secret. The Secret has no owner, so that databases and applications still
/// trust a `Coordinator` that is deleted and recreated.
async fn create_authority(
    kube: &KubeClient,
    of: &Coordinator,
    about: &Value,
    in_use: Option<CertificateFiles>,
) -> Result<Value> {
    let now = jiff::Timestamp::now().as_second();
    let fresh = x509::generate_ca(&of.trust_domain(), now).map_err(Error::other)?;
    let authority =
        OperatorCa::new(fresh, in_use.map(|it| it.ca), of.spec.certificates.authority, now);
    let metadata =
        json!({ "name": of.object_name(CA_COMPONENT), "labels": of.labels(CA_COMPONENT) });
    let secret = kube
        .create(SECRET, json!({ "metadata": metadata, "data": authority.to_secret_data() }))
        .await?;
    if authority.progress.step != RotationStep::Idle {
        kube.record_event(
            about,
            true,
            "AuthorityLost",
            "the Secret of the certificate authority is missing; rotating to a new CA",
        )
        .await?;
    }
    Ok(secret)
}

/// Renews the certificates in `leaves` where needed, and returns the running pods that mount one of
/// those Secrets.
async fn renew(kube: &KubeClient, of: &Coordinator, leaves: &[&Value]) -> Result<Vec<Value>> {
    for leaf in leaves {
        if let Ok(request) = serde_json::from_str(annotation(leaf, REQUEST_ANNOTATION))
            && let Some(owner) = array_at(leaf, "/metadata/ownerReferences").first()
        {
            ensure_certificate(kube, of, &request, owner).await?;
        }
    }
    let mut running = Vec::new();
    for pod in kube.list_cached(POD).await?.iter() {
        let mounted: Vec<_> = array_at(pod, "/spec/volumes")
            .iter()
            .map(|it| string_at(it, "/secret/secretName"))
            .collect();
        let Some(leaf) = leaves.iter().find(|it| mounted.contains(&name(it))) else { continue };
        if pod["status"]["phase"] != "Running" || object::is_deleted(pod) {
            continue;
        }
        // `leaf` has the Secret's version from before the renewal above, which the kubelet may not
        // have seen yet.
        kube.refresh_mounted_secret(pod, SECRET_VERSION_ANNOTATION, leaf).await;
        running.push(pod.clone());
    }
    Ok(running)
}

/// Returns the name of the first Secret or pod that is not known to have the trust bundle.
async fn first_without_bundle<'a>(
    pods: &'a [Value],
    leaves: &[&'a Value],
    bundle: &str,
) -> Option<&'a str> {
    if let Some(leaf) =
        leaves.iter().find(|it| CertificateFiles::read(it).is_none_or(|it| it.ca != bundle))
    {
        return Some(name(leaf));
    }
    let sha256: String = Sha256::digest(bundle).iter().map(|byte| format!("{byte:02x}")).collect();
    let line = trust_bundle_metric_line(&sha256);
    let answers = join_all(pods.iter().map(|pod| reports_bundle(pod, &line))).await;
    pods.iter().zip(answers).find(|it| !it.1).map(|it| name(it.0))
}

/// Returns true if the pod's metrics contain `line`, or if the pod has no metrics port and so
/// cannot be waited for.
async fn reports_bundle(pod: &Value, line: &str) -> bool {
    scrape::metrics_port(pod).is_none()
        || scrape::metrics(pod).await.is_some_and(|it| it.contains(line))
}
