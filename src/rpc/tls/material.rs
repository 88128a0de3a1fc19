//! Loads the TLS files into an immutable set of certificates and rustls configurations, which is
//! rebuilt whenever the files change.

use std::path::Path;
use std::sync::Arc;

use regent_core::authz::{AccessRole, Principal};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use sha2::{Digest, Sha256};
use tokio_rustls::rustls::client::{
    ClientConfig, Resumption, verify_server_cert_signed_by_trust_anchor,
};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{
    NoServerSessionStorage, ParsedCertificate, ServerConfig, WebPkiClientVerifier,
};
use tokio_rustls::rustls::{CertificateError, Error, RootCertStore, version};

use super::deny::DenyList;
use super::identity::CertificateInfo;
use super::verify::{CoordinatorCertVerifier, ExpectPeer, PeerRules};
use super::{TlsDefect, TlsError, TlsFiles, parse_certificate};

/// Maximum size of a TLS file, which is enough for a bundle of a few hundred certificates.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// One consistent set of certificates and the rustls configurations made of it.
#[derive(Debug)]
pub(super) struct TlsMaterial {
    pub server: Arc<ServerConfig>,
    client: ClientConfig,
    client_verifier: Arc<dyn ClientCertVerifier>,
    rules: Arc<PeerRules>,
    chain: Vec<CertificateDer<'static>>,
    pub own_certificate: CertificateInfo,
    pub principal: Principal,
    pub trust: Arc<str>,
    /// Earliest expiry among the CAs in the bundle, in seconds since the Unix epoch.
    pub ca_not_after: i64,
    /// The SHA-256 of the CA bundle file, in hex.
    pub ca_sha256: String,
    /// The content of the deny list, or `None` if its file has never existed.
    denied_text: Option<Vec<u8>>,
    /// Hash of all the files' contents, which shows whether a reload changed anything.
    pub digest: [u8; 32],
}

/// The raw contents of the TLS files, which are much cheaper to read than to turn into
/// configurations.
pub(super) struct TlsFileContents {
    cert_pem: Vec<u8>,
    key_pem: Vec<u8>,
    ca_pem: Vec<u8>,
    denied_text: Option<Vec<u8>>,
    /// A warning for the operator about files that are nevertheless usable.
    pub warning: Option<String>,
    pub digest: [u8; 32],
}

impl TlsFileContents {
    /// Reads the files. If the deny list's file has disappeared, its content is taken from
    /// `before`.
    pub fn read(files: &TlsFiles, before: Option<&TlsMaterial>) -> Result<Self, TlsError> {
        let (cert_pem, key_pem) = (read(&files.cert)?, read(&files.key)?);
        let ca_pem = read(&files.ca)?;
        let (denied_text, warning) = deny_list(files, before)?;
        let mut digest = Sha256::new();
        for part in [&cert_pem[..], &key_pem, &ca_pem, denied_text.as_deref().unwrap_or_default()] {
            digest.update((part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        let digest = digest.finalize().into();
        Ok(Self { cert_pem, key_pem, ca_pem, denied_text, warning, digest })
    }
}

impl TlsMaterial {
    /// Reads and parses the files. `before` is the set in effect, whose deny list is kept if that
    /// file has disappeared, so that deleting it cannot lift a revocation.
    pub fn read(files: &TlsFiles, before: Option<&Self>) -> Result<Self, TlsError> {
        Self::from_contents(files, TlsFileContents::read(files, before)?)
    }

    /// Parses the files' contents and builds the rustls configurations.
    pub fn from_contents(files: &TlsFiles, contents: TlsFileContents) -> Result<Self, TlsError> {
        let TlsFileContents { cert_pem, key_pem, ca_pem, denied_text, digest, .. } = contents;
        let denied_bytes = denied_text.clone().unwrap_or_default();
        let chain = certificates(&files.cert, &cert_pem)?;
        let key = private_key(&files.key, &key_pem)?;
        let authorities = certificates(&files.ca, &ca_pem)?;
        let own_certificate =
            parse_certificate(&chain[0]).map_err(|e| content_error(&files.cert, e.to_string()))?;
        let trust = trust_domain(files, &own_certificate)?;
        let principal = own_certificate
            .principal(&trust)
            .map_err(|e| content_error(&files.cert, e.to_string()))?;
        let (roots, ca_not_after) = build_root_store(&files.ca, &authorities)?;
        let denied = match &files.revoked {
            Some(path) => {
                // Decode lossily, because a comment may use another encoding. Entries are always
                // ASCII.
                let text = String::from_utf8_lossy(&denied_bytes);
                let mut list = DenyList::parse(text.trim_start_matches('\u{feff}'), &trust)
                    .map_err(|problem| content_error(path, problem))?;
                let trusted = authorities
                    .iter()
                    .find_map(|der| list.denies_authority(&parse_certificate(der).ok()?));
                list.idle.extend(trusted.map(|line| {
                    format!(
                        "{line} matches a CA certificate in {}; to distrust that CA, remove it \
                         from that file",
                        files.ca.display()
                    )
                }));
                list.idle.iter_mut().for_each(|why| *why = format!("{}: {why}", path.display()));
                list
            }
            None => DenyList::default(),
        };

        let provider = crate::tls::crypto_provider();
        let rules = Arc::new(PeerRules {
            roots: Arc::clone(&roots),
            algorithms: provider.signature_verification_algorithms,
            denied,
            trust: Arc::clone(&trust),
        });
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|e| content_error(&files.ca, e.to_string()))?;
        let unusable = |source| TlsError::Unusable {
            cert: files.cert.clone(),
            key: files.key.clone(),
            source,
        };
        let server = server_config(&provider, &client_verifier, &chain, &key).map_err(unusable)?;
        let client = client_config(&provider, &rules, chain.clone(), key).map_err(unusable)?;
        Ok(Self {
            server: Arc::new(server),
            client,
            client_verifier,
            rules,
            chain,
            own_certificate,
            principal,
            trust,
            ca_not_after,
            ca_sha256: sha256_of_bundle(&ca_pem),
            denied_text,
            digest,
        })
    }

    /// The configuration for dialling a peer that must be `expect`.
    pub fn client(&self, expect: &ExpectPeer) -> Arc<ClientConfig> {
        let mut config = self.client.clone();
        let verifier = CoordinatorCertVerifier::new(Arc::clone(&self.rules), expect.clone());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        Arc::new(config)
    }

    /// Returns one warning for each line of the deny list that cannot match any certificate.
    pub fn deny_list_warnings(&self) -> &[String] {
        &self.rules.denied.idle
    }

    /// Returns the defects that a peer with the same files would find in this process's
    /// certificate. A coordinator's certificate is also checked as a server certificate.
    pub fn defects(&self, files: &TlsFiles) -> Vec<TlsDefect> {
        let (leaf, rest, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        let mut verdict = self.client_verifier.verify_client_cert(leaf, rest, now).map(drop);
        if self.principal.role == AccessRole::Node {
            let (roots, algorithms) = (&self.rules.roots, self.rules.algorithms.all);
            verdict = verdict.and_then(|()| {
                let leaf = ParsedCertificate::try_from(leaf)?;
                verify_server_cert_signed_by_trust_anchor(&leaf, roots, rest, now, algorithms)
            });
        }
        let defect = |is_certain, why| TlsDefect {
            is_certain,
            text: format!("{}: {why}", files.cert.display()),
        };
        let chain = verdict.err().map(|error| match error {
            // For a client this is not certain to fail, because the coordinators may trust more CAs
            // than it does.
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => {
                let ca = files.ca.display();
                let why = format!(
                    "it is not signed by any CA in {ca}, or an intermediate certificate is \
                     missing from its file"
                );
                defect(self.principal.role == AccessRole::Node, why)
            }
            error => defect(true, error.to_string()),
        });
        let denied = self
            .rules
            .check_deny_list(&self.own_certificate, rest)
            .err()
            .map(|why| defect(true, why));
        let idle = self
            .deny_list_warnings()
            .iter()
            .map(|text| TlsDefect { is_certain: true, text: text.clone() });
        // A deny list that does not exist yet is normal, but a missing directory suggests a
        // mistyped path.
        let is_missing = |dir: &&std::path::Path| !dir.as_os_str().is_empty() && !dir.is_dir();
        let lost =
            files.revoked.as_ref().and_then(|list| list.parent()).filter(is_missing).map(|dir| {
                let text = format!(
                    "tls.revoked: the directory {} does not exist, so no certificate is denied; \
                     correct the path of the deny list",
                    dir.display()
                );
                TlsDefect { is_certain: false, text }
            });
        chain.into_iter().chain(denied).chain(idle).chain(lost).collect()
    }

    pub fn denies_identity(&self, who: &Principal) -> bool {
        self.rules.denied.denies_identity(format!("spiffe://{}/{who}", self.trust))
    }

    /// Checks whether the peer of an open connection would still be accepted.
    pub fn accepts(
        &self,
        chain: &[CertificateDer<'_>],
        facts: &CertificateInfo,
    ) -> Result<(), String> {
        let (leaf, rest) = chain.split_first().ok_or("it presented no certificate")?;
        self.rules.check_deny_list(facts, rest)?;
        self.client_verifier
            .verify_client_cert(leaf, rest, UnixTime::now())
            .map(|_| ())
            .map_err(|e| e.to_string())
    }
}

/// Reads the deny list. If its file has disappeared, returns the previous content and a warning.
fn deny_list(
    files: &TlsFiles,
    before: Option<&TlsMaterial>,
) -> Result<(Option<Vec<u8>>, Option<String>), TlsError> {
    let Some(path) = &files.revoked else { return Ok((None, None)) };
    match read(path) {
        Ok(text) => Ok((Some(text), None)),
        Err(TlsError::Read { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            let kept = before.and_then(|before| before.denied_text.clone());
            let warning = kept.is_some().then(|| {
                format!(
                    "the deny list {} is gone; its last contents stay in effect until the process \
                     exits. Create the file again (leave it empty to deny nobody)",
                    path.display()
                )
            });
            Ok((kept, warning))
        }
        Err(error) => Err(error),
    }
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    clients: &Arc<dyn ClientCertVerifier>,
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(Arc::clone(clients))
        .with_single_cert(chain.to_vec(), key.clone_key())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    rules: &Arc<PeerRules>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, Error> {
    let verifier = CoordinatorCertVerifier::new(Arc::clone(rules), ExpectPeer::AnyNode);
    let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let fail = |source| TlsError::Read { path: path.to_owned(), source };
    let size = std::fs::metadata(path).map_err(fail)?.len();
    if size > MAX_FILE_BYTES {
        return Err(content_error(
            path,
            format!("it is {size} bytes long, and the maximum is {MAX_FILE_BYTES}"),
        ));
    }
    std::fs::read(path).map_err(fail)
}

/// The certificates of a PEM file.
pub(super) fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    certificates(path, &read(path)?)
}

/// Returns the hash by which coordinators and agents report the CA bundle that they have loaded.
pub fn sha256_of_bundle(pem: &[u8]) -> String {
    super::hex(&Sha256::digest(pem))
}

/// Removes byte order marks, and restores the line break between PEM files that `cat` has joined.
/// The parser would otherwise skip the section that follows either one.
pub fn plain_pem(pem: &[u8]) -> String {
    String::from_utf8_lossy(pem)
        .replace('\u{feff}', "")
        .replace("----------BEGIN", "-----\n-----BEGIN")
}

pub(super) fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let pem = plain_pem(pem);
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| {
        let problem = match pem.contains("ENCRYPTED") {
            true => "the key is encrypted; decrypt it with `openssl pkey -in FILE -out PLAIN`"
                .to_owned(),
            false => format!("cannot read a private key: {error}"),
        };
        content_error(path, problem)
    })
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(plain_pem(pem).as_bytes()).collect();
    let all = all.map_err(|e| content_error(path, format!("it is not in PEM format: {e}")))?;
    if all.is_empty() {
        return Err(content_error(path, "it contains no certificate".to_owned()));
    }
    Ok(all)
}

fn build_root_store(
    path: &Path,
    authorities: &[CertificateDer<'static>],
) -> Result<(Arc<RootCertStore>, i64), TlsError> {
    let mut roots = RootCertStore::empty();
    let mut first_end = i64::MAX;
    for authority in authorities {
        let bad = |e: String| content_error(path, format!("a certificate cannot be trusted: {e}"));
        let facts = parse_certificate(authority).map_err(|e| bad(e.to_string()))?;
        first_end = first_end.min(facts.not_after);
        roots.add(authority.clone()).map_err(|e| bad(e.to_string()))?;
    }
    Ok((Arc::new(roots), first_end))
}

fn trust_domain(files: &TlsFiles, own: &CertificateInfo) -> Result<Arc<str>, TlsError> {
    if let Some(trust) = &files.trust {
        return Ok(Arc::from(trust.as_str()));
    }
    let uri = own.spiffe().map_err(|e| content_error(&files.cert, e.to_string()))?;
    let domain = uri.strip_prefix("spiffe://").and_then(|rest| rest.split('/').next());
    match domain {
        Some(domain) if !domain.is_empty() => Ok(Arc::from(domain)),
        _ => Err(content_error(&files.cert, format!("{uri:?} contains no trust domain"))),
    }
}

fn content_error(path: &Path, problem: String) -> TlsError {
    TlsError::Content { path: path.to_owned(), problem }
}
