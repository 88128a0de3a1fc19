//! TLS for a port without logins: the server shows a certificate, and asks for none.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::material::{chain, private_key, read};
use super::{TlsError, WATCH_INTERVAL};

/// A certificate of any authority, with its key.
pub struct PublicTls {
    cert: PathBuf,
    key: PathBuf,
    /// The last usable pair, and when the files were read.
    loaded: Mutex<(Option<Arc<ServerConfig>>, Option<Instant>)>,
}

/// For a client of such a port that trusts the authorities in this PEM text.
pub fn client_trusting(bundle: &str) -> Option<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten());
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().ok()?;
    Some(config.with_root_certificates(roots).with_no_client_auth())
}

fn configure(cert: &Path, key: &Path) -> Result<Arc<ServerConfig>, TlsError> {
    let (chain, secret) = (chain(cert)?, private_key(key, &read(key)?)?);
    // Load balancers and monitors of older distributions speak TLS 1.2.
    ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|it| it.with_no_client_auth().with_single_cert(chain, secret))
        .map(Arc::new)
        .map_err(|source| TlsError::Unusable { cert: cert.into(), key: key.into(), source })
}

impl PublicTls {
    /// Reads the files. Unusable ones fail only the handshakes, and stop no program.
    pub fn new(cert: &Path, key: &Path) -> Self {
        let it = Self { cert: cert.into(), key: key.into(), loaded: Mutex::default() };
        it.current_config();
        it
    }

    /// Why these files are unusable.
    pub fn config_error(cert: &Path, key: &Path) -> Option<TlsError> {
        configure(cert, key).err()
    }

    /// Shakes hands with a client. Renewed files count after [`WATCH_INTERVAL`].
    ///
    /// # Errors
    /// The handshake's.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + use<S>> {
        let config = self
            .current_config()
            .ok_or_else(|| io::Error::other("this port has no usable TLS certificate"))?;
        TlsAcceptor::from(config).accept(stream).await
    }

    fn current_config(&self) -> Option<Arc<ServerConfig>> {
        let (config, read_at) = &mut *self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if read_at.is_none_or(|at| at.elapsed() >= WATCH_INTERVAL) {
            *read_at = Some(Instant::now());
            match configure(&self.cert, &self.key) {
                Ok(new) => *config = Some(new),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "the new TLS certificate for this port is unusable; the last good \
                         certificate stays in use"
                    );
                }
            }
        }
        config.clone()
    }
}
