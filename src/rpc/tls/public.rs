//! TLS for a port without client authentication: the server presents a certificate and requests
//! none.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::material::{chain, private_key, read};
use super::{TlsError, WATCH_INTERVAL};

/// A server certificate from any CA, with its key.
pub struct PublicTls {
    cert: PathBuf,
    key: PathBuf,
    /// The last usable configuration, and when the files were last read.
    loaded: Mutex<(Option<Arc<ServerConfig>>, Option<Instant>)>,
}

/// Returns a client configuration that trusts the CAs in the PEM text `bundle` and presents no
/// certificate.
pub fn client_trusting(bundle: &str) -> Option<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten());
    let config = ClientConfig::builder_with_provider(crate::tls::crypto_provider());
    let config = config.with_safe_default_protocol_versions().ok()?;
    Some(config.with_root_certificates(roots).with_no_client_auth())
}

fn configure(cert: &Path, key: &Path) -> Result<Arc<ServerConfig>, TlsError> {
    let (chain, secret) = (chain(cert)?, private_key(key, &read(key)?)?);
    // Allow TLS 1.2, which load balancers and monitors on older distributions still use.
    ServerConfig::builder_with_provider(crate::tls::crypto_provider())
        .with_safe_default_protocol_versions()
        .and_then(|it| it.with_no_client_auth().with_single_cert(chain, secret))
        .map(Arc::new)
        .map_err(|source| TlsError::Unusable { cert: cert.into(), key: key.into(), source })
}

impl PublicTls {
    /// Reads the files. If they are unusable, handshakes fail but the program keeps running.
    pub fn new(cert: &Path, key: &Path) -> Self {
        let it = Self { cert: cert.into(), key: key.into(), loaded: Mutex::default() };
        it.current_config();
        it
    }

    /// Returns the reason why these files are unusable, or `None` if they are usable.
    pub fn config_error(cert: &Path, key: &Path) -> Option<TlsError> {
        configure(cert, key).err()
    }

    /// Performs the TLS handshake with a client. Renewed files take effect within
    /// [`WATCH_INTERVAL`].
    ///
    /// # Errors
    /// The handshake failed, or there is no usable certificate.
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
