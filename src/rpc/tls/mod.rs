//! Mutual TLS on every port. A peer's identity comes only from its certificate.
//!
//! An identity is one SPIFFE URI (`spiffe://<trust>/<role>/<name>`). Host names and addresses in
//! certificates are ignored, so a coordinator keeps its identity when its address changes, and a
//! certificate for an address cannot impersonate a coordinator. Both sides use only TLS 1.3 and
//! ALPN `h2`. The *ring* provider is selected explicitly, because rustls has no default when two
//! are linked.
//!
//! [`Tls`] swaps the certificate, key, CA bundle and deny list as one value, so that no connection
//! sees a partial reload. Session resumption is disabled, because it would skip the certificate
//! check. A reload also closes open connections whose certificate is no longer accepted (see
//! `registry`). Otherwise a revoked identity would keep its access as long as its TCP connection
//! lasts.

mod accept;
mod connection;
mod connection_slots;
mod deny;
mod expiry;
mod identity;
mod material;
mod public;
mod registry;
#[cfg(test)]
mod tests;
mod verify;
mod write_coalescing;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use regent_core::authz::Principal;
use tokio::task::JoinHandle;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use accept::{AcceptLimits, TlsStats, max_pending_handshakes};
pub use connection::Connection;
pub use connection_slots::{NoPlace, Shares};
pub use deny::DenyList;
pub use expiry::{expiry_of_der, expiry_of_file};
pub(crate) use identity::hex;
pub use identity::{IdentityError, PeerIdentity};
pub use material::{plain_pem, sha256_of_bundle};
pub use public::{PublicTls, client_trusting};
pub use verify::ExpectPeer;

use identity::CertificateInfo;
use material::{TlsFileContents, TlsMaterial};
use registry::TlsConnectionRegistry;

/// How often [`Tls::watch_files`] checks the files. A revoked identity must lose its connections
/// within a minute, and this interval allows for a few failed checks.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the cryptography for TLS connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but aws-lc would add a large C library to the build"
)]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Paths of the TLS files. All are in PEM format, except for `revoked`.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// Certificate chain, leaf first.
    pub cert: PathBuf,
    /// Private key of the leaf.
    pub key: PathBuf,
    /// The certificates trusted to sign peers; more than one while a CA is being replaced.
    pub ca: PathBuf,
    /// The deny list (docs/security.md). A file that does not exist denies no peer. If the file goes away
    /// while the process runs, its last content stays in force until the process ends.
    pub revoked: Option<PathBuf>,
    /// The trust domain that peers must belong to. `None` means the domain of this process's
    /// certificate.
    pub trust: Option<String>,
}

/// Why certificates could not be loaded. The message names the file and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read.
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{}: {problem}", path.display())]
    Content { path: PathBuf, problem: String },
    /// The key does not match the certificate, or rustls rejects them.
    #[error("certificate {} and key {} cannot be used together", cert.display(), key.display())]
    Unusable {
        /// The certificate file.
        cert: PathBuf,
        /// The key file.
        key: PathBuf,
        #[source]
        source: tokio_rustls::rustls::Error,
    },
}

/// A defect in TLS files that nevertheless load. A configuration check fails on a certain defect,
/// whereas a running process only warns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsDefect {
    /// False if the files can still work, provided that the peers are configured for them.
    pub is_certain: bool,
    /// A message with the file, the defect and its fix.
    pub text: String,
}

/// How long certificates are still valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Remaining validity of this process's certificate.
    pub leaf: Duration,
    /// Remaining validity of the CA in the bundle that expires first.
    pub ca: Duration,
}

/// A process's TLS certificates, and the open connections that were authenticated with them.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    material: ArcSwap<TlsMaterial>,
    /// The problem that the last reload found in the files, if any.
    problem: Mutex<Option<String>>,
    registry: TlsConnectionRegistry,
    stats: TlsStats,
    /// The task of [`Tls::keep_fresh`], while a handle on it exists.
    watching: Mutex<Weak<Watching>>,
    /// Serializes reloads. Otherwise two tasks could apply the same change, or older files could
    /// replace newer ones.
    reloading: Mutex<()>,
}

/// A handle on the task that watches the files. The task ends with the last handle: see
/// [`Tls::keep_fresh`].
#[derive(Debug)]
pub struct Watching {
    task: JoinHandle<()>,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`] names the file and what is wrong with it.
    pub fn load(files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        let material = TlsMaterial::read(&files, None)?;
        Ok(Arc::new(Self {
            files,
            material: ArcSwap::from_pointee(material),
            problem: Mutex::default(),
            registry: TlsConnectionRegistry::default(),
            stats: TlsStats::default(),
            watching: Mutex::default(),
            reloading: Mutex::default(),
        }))
    }

    /// Reloads the files, and returns true if they changed and are usable. New connections then use
    /// them, and open connections that they no longer accept are closed. It also closes connections
    /// whose certificate has expired. Blocks on file I/O and signature checks.
    ///
    /// # Errors
    /// The files are unusable. The previous ones stay in effect.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let _turn = self.reloading.lock().unwrap_or_else(PoisonError::into_inner);
        let in_force = self.material.load_full();
        let mut warning = None;
        let read = TlsFileContents::read(&self.files, Some(&in_force)).and_then(|contents| {
            warning.clone_from(&contents.warning);
            let is_new = contents.digest != in_force.digest;
            is_new.then(|| TlsMaterial::from_contents(&self.files, contents)).transpose()
        });
        let problem = match &read {
            Ok(_) => warning,
            Err(error) => Some(format!(
                "the new certificate files are not usable, so the old ones remain in use: {}",
                format_error_chain(error)
            )),
        };
        *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = problem;
        let outcome = self.apply_reload(read);
        self.stats.count_reload(&outcome);
        outcome
    }

    /// Returns a description of a problem with the TLS files, or `None` if there is none.
    pub fn problem(&self) -> Option<String> {
        let last_problem = self.problem.lock().unwrap_or_else(PoisonError::into_inner).clone();
        last_problem.or_else(|| self.material.load().deny_list_warnings().first().cloned())
    }

    /// Returns the defects of the loaded files, found with the same verifiers that real connections
    /// use.
    #[doc(hidden)]
    pub fn defects(&self) -> Vec<TlsDefect> {
        self.material.load().defects(&self.files)
    }

    #[deprecated(note = "use Tls::defects")]
    #[doc(hidden)]
    pub fn flaws(&self) -> Vec<TlsDefect> {
        self.defects()
    }

    /// Returns the SHA-256 of the loaded CA bundle, in hex. A CA rotation waits until every process
    /// reports the new value.
    #[doc(hidden)]
    pub fn bundle_sha256(&self) -> String {
        self.material.load().ca_sha256.clone()
    }

    /// True if the deny list contains this identity itself, as opposed to one of its certificates.
    #[doc(hidden)]
    pub fn denies_identity(&self, who: &Principal) -> bool {
        self.material.load().denies_identity(who)
    }

    /// Applies the result of a reload. `Ok(None)` means that the files are unchanged.
    fn apply_reload(&self, read: Result<Option<TlsMaterial>, TlsError>) -> Result<bool, TlsError> {
        if let Ok(Some(new)) = read {
            let before = self.material.swap(Arc::new(new));
            // Peers keep the identity from the handshake for the whole connection, so a new
            // identity needs new connections.
            if before.principal != self.principal() {
                let (was, is) = (&before.principal, self.principal());
                tracing::warn!(
                    %was,
                    %is,
                    "the reloaded certificate has a different identity; closing all connections"
                );
                self.registry.end_all();
            }
            let ended = self.registry.end_unaccepted(&self.material.load());
            self.stats.count_revoked(ended);
            let left = self.expires_in();
            tracing::info!(
                leaf_days = left.leaf.as_secs() / 86_400,
                ca_days = left.ca.as_secs() / 86_400,
                "certificates were reloaded"
            );
            return Ok(true);
        }
        let ended = self.registry.end_expired();
        self.stats.count_revoked(ended);
        read.map(|_| false)
    }

    /// Reloads the files at the interval `every`, until the task is aborted. Each problem is logged
    /// only once.
    #[doc(hidden)]
    pub async fn watch_files(self: Arc<Self>, every: Duration) {
        let mut logged = None;
        loop {
            tokio::time::sleep(every).await;
            let this = Arc::clone(&self);
            if let Err(error) = tokio::task::spawn_blocking(move || this.reload()).await {
                tracing::error!(
                    %error,
                    "internal error while checking the certificate files for changes; the current \
                     certificates stay in use"
                );
            }
            let problem = self.problem();
            if let Some(problem) = problem.as_ref().filter(|_| problem != logged) {
                tracing::error!(
                    problem,
                    "the certificate files have a problem that an administrator must fix"
                );
            }
            logged = problem;
        }
    }

    /// Reads the files again whenever they change, until the last handle is dropped. All callers
    /// that share these certificates share one task. Must be called in a tokio runtime.
    #[doc(hidden)]
    pub fn keep_fresh(self: &Arc<Self>) -> Arc<Watching> {
        let mut watching = self.watching.lock().unwrap_or_else(PoisonError::into_inner);
        // A task whose runtime has shut down no longer watches the files, so it must be replaced.
        if let Some(running) = watching.upgrade().filter(|running| !running.task.is_finished()) {
            return running;
        }
        let task = tokio::spawn(Arc::clone(self).watch_files(WATCH_INTERVAL));
        let started = Arc::new(Watching { task });
        *watching = Arc::downgrade(&started);
        started
    }

    /// Returns the remaining validity of the loaded certificates, which is zero once they have
    /// expired.
    pub fn expires_in(&self) -> Expiry {
        let material = self.material.load();
        Expiry {
            leaf: identity::time_until(material.own_certificate.not_after),
            ca: identity::time_until(material.ca_not_after),
        }
    }

    /// When the certificate of this process expires.
    #[doc(hidden)]
    pub fn valid_until(&self) -> regent_core::time::WallMs {
        let seconds = u64::try_from(self.material.load().own_certificate.not_after).unwrap_or(0);
        regent_core::time::WallMs(seconds.saturating_mul(1_000))
    }

    /// Returns the trust domain that peers must belong to.
    pub fn trust(&self) -> String {
        self.material.load().trust.to_string()
    }

    /// Returns this process's identity, according to its certificate.
    pub fn principal(&self) -> Principal {
        self.material.load().principal.clone()
    }

    /// Returns a hash of [`Tls::principal`], for use within this process only.
    pub(crate) fn principal_hash(&self) -> u64 {
        let principal = &self.material.load().principal;
        BuildHasherDefault::<DefaultHasher>::default().hash_one(principal)
    }

    /// Returns the number of open connections, both inbound and outbound.
    #[doc(hidden)]
    pub fn open_connections(&self) -> usize {
        self.registry.len()
    }

    /// Counters of accepting and reloading, for metrics.
    #[doc(hidden)]
    pub fn stats(&self) -> &TlsStats {
        &self.stats
    }

    fn current(&self) -> Arc<TlsMaterial> {
        self.material.load_full()
    }
}

/// Formats an error and its sources on one line.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(source) = next {
        text.push_str(": ");
        text.push_str(&source.to_string());
        next = source.source();
    }
    text
}

/// Parses the identity, serial number, fingerprints and validity of a DER certificate.
fn parse_certificate(der: &[u8]) -> Result<CertificateInfo, IdentityError> {
    CertificateInfo::read(der)
}
