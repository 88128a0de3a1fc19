//! Mutual TLS on every port. The identity of a peer comes from its certificate and from nowhere
//! else.
//!
//! An identity is one SPIFFE URI (`spiffe://<trust>/<role>/<name>`); host names and addresses in
//! certificates are not asked for, so a node keeps its identity when its address changes, and a
//! certificate for an address cannot speak as a node. TLS 1.3 only, provider *ring* named
//! explicitly (rustls has no default when two are linked), ALPN `h2` on both sides.
//!
//! [`Tls`] holds leaf, key, CA bundle and deny list as one value that is swapped whole, so no
//! connection ever sees half of a reload. Session resumption is off: a resumed session would skip
//! the check of the certificate.
//!
//! A reload must also reach connections that are open (`registry`): one whose certificate is no
//! longer accepted is ended. Otherwise a revoked identity would live as long as its TCP connection.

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

/// How often [`Tls::watch_files`] looks at the files. A revoked identity must lose its open
/// connections within a minute, so this leaves room for a few failed looks.
pub const WATCH_INTERVAL: Duration = Duration::from_secs(3);

/// Where the files are. All PEM, but for `revoked`.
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
    /// The trust domain peers must be of; `None`: the one of the own certificate.
    pub trust: Option<String>,
}

/// Why certificates could not be loaded. The message names the file and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file could not be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// Which file.
        path: PathBuf,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// A file's content is not what it should be.
    #[error("{}: {problem}", path.display())]
    Content {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// Key and certificate do not go together, or rustls refuses them.
    #[error("certificate {} and key {} cannot be used together", cert.display(), key.display())]
    Unusable {
        /// The certificate file.
        cert: PathBuf,
        /// The key file.
        key: PathBuf,
        /// Why.
        #[source]
        source: tokio_rustls::rustls::Error,
    },
}

/// A fault of files that load. A check refuses them for a certain one; a process warns, and runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsDefect {
    /// False: the files work if the peers are set up for them.
    pub is_certain: bool,
    /// The file, the fault and its fix.
    pub text: String,
}

/// How long certificates are still valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The own leaf.
    pub leaf: Duration,
    /// The CA of the bundle that ends first.
    pub ca: Duration,
}

/// One process's certificates and everything that was authenticated with them.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    material: ArcSwap<TlsMaterial>,
    /// What was wrong with the files at the last look.
    problem: Mutex<Option<String>>,
    registry: TlsConnectionRegistry,
    stats: TlsStats,
    /// The task of [`Tls::keep_fresh`], while a handle on it exists.
    watching: Mutex<Weak<Watching>>,
    /// Several tasks reload. Without turns, two would take the same change, or the older files would win.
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

    /// Reads the files again. When they changed and are good, connections from now on use them and
    /// open ones that they no longer accept are ended; the answer is then `true`. Also ends open
    /// connections whose certificate ran out. Blocks on files and signatures.
    ///
    /// # Errors
    /// The files are not usable now; everything stays as it was.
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

    /// What is wrong with the files; `None` when they are as they should be. For people.
    pub fn problem(&self) -> Option<String> {
        let last_problem = self.problem.lock().unwrap_or_else(PoisonError::into_inner).clone();
        last_problem.or_else(|| self.material.load().deny_list_warnings().first().cloned())
    }

    /// What keeps the files in force from working, by the verifiers of real connections.
    pub fn flaws(&self) -> Vec<TlsDefect> {
        self.material.load().defects(&self.files)
    }

    /// The SHA-256 of the loaded file of authorities, in hex. A rotation waits until each process shows it.
    pub fn bundle_sha256(&self) -> String {
        self.material.load().ca_sha256.clone()
    }

    /// Whether the deny list names this identity itself, and not only one of its certificates.
    pub fn denies_identity(&self, who: &Principal) -> bool {
        self.material.load().denies_identity(who)
    }

    /// `None`: the files say what is in force.
    fn apply_reload(&self, read: Result<Option<TlsMaterial>, TlsError>) -> Result<bool, TlsError> {
        if let Ok(Some(new)) = read {
            let before = self.material.swap(Arc::new(new));
            // A peer knows this process by the certificate of their handshake, for as long as they talk.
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

    /// Looks at the files every `every`, for ever: spawn it, abort it to stop. Problems are logged
    /// once, not at every look.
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
    pub fn keep_fresh(self: &Arc<Self>) -> Arc<Watching> {
        let mut watching = self.watching.lock().unwrap_or_else(PoisonError::into_inner);
        // One whose runtime has ended looks at nothing any more.
        if let Some(running) = watching.upgrade().filter(|running| !running.task.is_finished()) {
            return running;
        }
        let task = tokio::spawn(Arc::clone(self).watch_files(WATCH_INTERVAL));
        let started = Arc::new(Watching { task });
        *watching = Arc::downgrade(&started);
        started
    }

    /// How long the certificates in force are still valid; zero when they ran out.
    pub fn expires_in(&self) -> Expiry {
        let material = self.material.load();
        Expiry {
            leaf: identity::time_until(material.own_certificate.not_after),
            ca: identity::time_until(material.ca_not_after),
        }
    }

    /// When the certificate of this process expires.
    pub fn valid_until(&self) -> regent_core::time::WallMs {
        let seconds = u64::try_from(self.material.load().own_certificate.not_after).unwrap_or(0);
        regent_core::time::WallMs(seconds.saturating_mul(1_000))
    }

    /// The trust domain peers must be of.
    pub fn trust(&self) -> String {
        self.material.load().trust.to_string()
    }

    /// The principal that this process is, by its own certificate.
    pub fn principal(&self) -> Principal {
        self.material.load().principal.clone()
    }

    /// A hash of [`Tls::principal`], within this process.
    pub(crate) fn principal_hash(&self) -> u64 {
        let principal = &self.material.load().principal;
        BuildHasherDefault::<DefaultHasher>::default().hash_one(principal)
    }

    /// Open connections, in and out.
    pub fn open_connections(&self) -> usize {
        self.registry.len()
    }

    /// Counters of accepting and reloading, for metrics.
    pub fn stats(&self) -> &TlsStats {
        &self.stats
    }

    fn current(&self) -> Arc<TlsMaterial> {
        self.material.load_full()
    }
}

/// An error and its sources in one line.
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

/// What a certificate says that outlives its bytes.
fn parse_certificate(der: &[u8]) -> Result<CertificateInfo, IdentityError> {
    CertificateInfo::read(der)
}
