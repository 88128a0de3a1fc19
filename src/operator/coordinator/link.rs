//! Caches the operator's RPC clients for the coordinators. A client is reused until its TLS
//! certificate or its endpoints change.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_rpc::client::{Client, ClientOptions};
use tempfile::TempDir;

use super::Coordinator;
use crate::api::{COORDINATOR, KubeClient};
use crate::certificates::{self, CertificateFiles, CertificateRequest};
use crate::controller::OperatorContext;
use crate::error::{Error, Result};
use crate::{guards, object};

/// A client that is unused for this long is dropped, for example after its `Coordinator` resource
/// was deleted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to the coordinators of a `Coordinator` resource whose cluster has formed.
pub struct CoordinatorLink {
    /// A client with the role `operator`, which can neither grant approvals nor change the Raft
    /// membership.
    pub client: Client,
    pub endpoints: Vec<String>,
    pub trust_domain: String,
    pub coordinator: Coordinator,
}

/// The cached RPC clients, keyed by their SPIFFE URIs.
#[derive(Default)]
pub struct ClientCache(Mutex<BTreeMap<String, CachedClient>>);

struct CachedClient {
    client: Client,
    files: CertificateFiles,
    endpoints: Vec<String>,
    used_at: Instant,
    _directory: TempDir,
}

pub async fn connect(
    context: &OperatorContext,
    kube: &KubeClient,
    name: &str,
) -> Result<CoordinatorLink> {
    let all = kube.list_cached(COORDINATOR).await?;
    let found =
        all.iter().find(|it| object::name(it) == name && !guards::is_deleted_and_unused(it));
    let missing = || {
        Error::other(format!("spec.coordinator: create the Coordinator {name} in this namespace"))
    };
    let coordinator = Coordinator::read(found.ok_or_else(missing)?)?;
    let formed = coordinator.status.as_ref().filter(|it| it.cluster_id.is_some());
    let Some(endpoints) = formed.and_then(|it| it.endpoints.clone()) else {
        return Err(Error::other(format!("waiting for the pods of the Coordinator {name}")));
    };
    let client = context.clients.client(kube, &coordinator, "operator", &endpoints).await?;
    Ok(CoordinatorLink { client, endpoints, trust_domain: coordinator.trust_domain(), coordinator })
}

impl ClientCache {
    pub(super) async fn client(
        &self,
        kube: &KubeClient,
        of: &Coordinator,
        role: &str,
        endpoints: &[String],
    ) -> Result<Client> {
        let request =
            CertificateRequest::for_workload(&of.object_name(role), &format!("{role}/kubernetes"));
        let Some(files) =
            certificates::ensure_certificate(kube, of, &request, &of.owner_reference()).await?
        else {
            return Err(Error::other(format!(
                "waiting for the issuer's tls.crt and ca.crt; see `kubectl describe certificate {}`",
                request.secret
            )));
        };
        let (mut all, uri) = (self.0.lock(), of.spiffe_uri(&request.identity));
        all.retain(|_, it| it.used_at.elapsed() < IDLE_TIMEOUT);
        let kept = match all.remove(&uri) {
            Some(kept) if kept.files == files && kept.endpoints == endpoints => kept,
            _ => open(files, endpoints)?,
        };
        let client = kept.client.clone();
        all.insert(uri, CachedClient { used_at: Instant::now(), ..kept });
        Ok(client)
    }
}

fn open(files: CertificateFiles, endpoints: &[String]) -> Result<CachedClient> {
    let failed = |error| Error::other(format!("cannot write the operator's certificate: {error}"));
    let directory = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .map_err(failed)?;
    for (name, text) in files.entries() {
        std::fs::write(directory.path().join(name), text).map_err(failed)?;
    }
    let tls = certificates::load_mounted_tls(directory.path())?;
    let client = Client::new(endpoints, tls, ClientOptions::default()).map_err(Error::other)?;
    Ok(CachedClient {
        client,
        files,
        endpoints: endpoints.to_vec(),
        used_at: Instant::now(),
        _directory: directory,
    })
}
