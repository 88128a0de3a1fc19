//! Creates, renews and removes the Secret that holds one workload's TLS certificate.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use regent_rpc::tls::{Tls, TlsFiles};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::authority::OperatorCa;
use super::x509::{self, CertificateSummary};
use crate::api::{KubeClient, ResourceKind, SECRET};
use crate::coordinator::Coordinator;
use crate::error::{Error, Result};
use crate::object::{self, secret_text};

/// Directory at which pods mount the Secret. The whole Secret is mounted, because a `subPath` mount
/// would miss renewals.
pub const TLS_MOUNT_DIR: &str = "/etc/regent/tls";
/// Component label of the Secrets that hold a workload's certificate, as opposed to the CA.
pub const LEAF_CERT_COMPONENT: &str = "certificate";
pub const CA_COMPONENT: &str = "authority";
/// Secret annotation that stores the certificate request, so that the certificates of a paused or
/// stalled database are renewed too.
pub const REQUEST_ANNOTATION: &str = "regent.example.org/request";
const CERTIFICATE: ResourceKind =
    ResourceKind::new("cert-manager.io/v1", "Certificate", "certificates");

#[derive(Serialize, Deserialize)]
pub struct CertificateRequest {
    pub secret: String,
    /// Role and name, such as `agent/orders/orders-1`.
    pub identity: String,
    /// DNS names and IP addresses.
    pub names: Vec<String>,
}

impl CertificateRequest {
    pub fn for_workload(workload: &str, identity: &str) -> Self {
        Self { secret: secret_name(workload), identity: identity.to_owned(), names: Vec::new() }
    }
}

pub fn secret_name(workload: &str) -> String {
    format!("{workload}-tls")
}

/// The certificate, private key and CA bundle of a Secret, in PEM format.
#[derive(Clone, PartialEq)]
pub struct CertificateFiles {
    pub cert: String,
    pub key: String,
    pub ca: String,
}

impl CertificateFiles {
    pub fn read(secret: &Value) -> Option<Self> {
        let text = |key| secret_text(secret, key).filter(|it| !it.is_empty());
        Some(Self { cert: text("tls.crt")?, key: text("tls.key")?, ca: text("ca.crt")? })
    }

    pub fn entries(&self) -> [(&str, &str); 3] {
        [("tls.crt", &self.cert), ("tls.key", &self.key), ("ca.crt", &self.ca)]
    }
}

/// Loads the TLS configuration from the directory of a mounted Secret.
pub fn load_mounted_tls(directory: &Path) -> Result<Arc<Tls>> {
    let [cert, key, ca] = ["tls.crt", "tls.key", "ca.crt"].map(|name| directory.join(name));
    Tls::load(TlsFiles { cert, key, ca, revoked: None, trust: None }).map_err(Error::other)
}

/// Issues or renews a certificate as needed, and returns its files. Returns `None` if cert-manager
/// has not issued it yet.
pub async fn ensure_certificate(
    kube: &KubeClient,
    of: &Coordinator,
    request: &CertificateRequest,
    owner: &Value,
) -> Result<Option<CertificateFiles>> {
    let secrets = kube.list_cached(SECRET).await?;
    let present = secrets
        .iter()
        .find(|it| object::name(it) == request.secret)
        .and_then(CertificateFiles::read);
    let uri = of.spiffe_uri(&request.identity);
    let mut metadata = json!({
        "name": request.secret,
        "labels": of.labels(LEAF_CERT_COMPONENT),
        "ownerReferences": [owner],
    });
    if of.spec.issuer_ref.is_some() {
        let desired = json!({ "metadata": metadata, "spec": certificate_spec(of, request) });
        kube.apply(CERTIFICATE, desired).await.map_err(|error| match error.code() {
            Some(404) => Error::other("spec.issuerRef requires cert-manager; install it"),
            _ => error,
        })?;
        return Ok(present.filter(|it| {
            CertificateSummary::read(&it.cert).is_some_and(|it| it.covers(&uri, &request.names))
        }));
    }
    let authority = secrets
        .iter()
        .find(|it| object::name(it) == of.object_name(CA_COMPONENT))
        .and_then(OperatorCa::read);
    let Some(authority) = authority else {
        let waits =
            || Error::other(format!("waiting for the Secret {}", of.object_name(CA_COMPONENT)));
        return present.map(Some).ok_or_else(waits);
    };
    let (lifetime, now) =
        (parse_seconds(&of.spec.certificates.lifetime)?, jiff::Timestamp::now().as_second());
    let files =
        authority.issue_or_keep_certificate(present, &uri, &request.names, lifetime, now)?;
    metadata["annotations"][REQUEST_ANNOTATION] = json!(request).to_string().into();
    let data = object::secret_data(&files.entries());
    kube.apply(SECRET, json!({ "metadata": metadata, "type": "kubernetes.io/tls", "data": data }))
        .await?;
    Ok(Some(files))
}

pub async fn remove(kube: &KubeClient, of: &Coordinator, secret: &str) -> Result<()> {
    let kinds: &[ResourceKind] =
        if of.spec.issuer_ref.is_some() { &[CERTIFICATE, SECRET] } else { &[SECRET] };
    for &kind in kinds {
        let all = kube.list_cached(kind).await?;
        if let Some(found) = all
            .iter()
            .find(|it| of.is_component(LEAF_CERT_COMPONENT, it) && object::name(it) == secret)
        {
            kube.delete(kind, found).await?;
        }
    }
    Ok(())
}

/// Builds the spec of a cert-manager `Certificate`. By default, cert-manager renews it after two
/// thirds of its lifetime.
pub fn certificate_spec(of: &Coordinator, request: &CertificateRequest) -> Value {
    let uri = of.spiffe_uri(&request.identity);
    let addresses: Vec<_> =
        request.names.iter().filter(|it| it.parse::<IpAddr>().is_ok()).collect();
    json!({
        "secretName": request.secret,
        "secretTemplate": { "labels": of.labels(LEAF_CERT_COMPONENT) },
        "issuerRef": of.spec.issuer_ref,
        "commonName": x509::common_name(&uri),
        "uris": [uri],
        "dnsNames": request.names,
        "ipAddresses": addresses,
        "duration": of.spec.certificates.lifetime,
        "usages": ["digital signature", "server auth", "client auth"],
        "privateKey": { "algorithm": "ECDSA", "size": 256, "encoding": "PKCS8", "rotationPolicy": "Always" },
    })
}

pub fn parse_seconds(duration: &str) -> Result<i64> {
    Ok(duration.parse::<jiff::SignedDuration>().map_err(Error::other)?.as_secs())
}
