//! TLS between instances: each server's certificate, and the certificate authorities that the
//! others trust.
//!
//! The only supported mode is `verify-full`: each server has a certificate for its host name, and a
//! connecting instance checks both the authority and the name. The agent connects to its own server
//! over loopback, which needs no TLS.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream as Wrapped;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::error::DiskError;

/// The TLS files of one instance, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostgresTlsFiles {
    /// The server's certificate chain. It must be valid for the instance's declared host.
    pub cert: PathBuf,
    /// The server's private key, readable only by PostgreSQL's OS user.
    pub key: PathBuf,
    /// The certificate authorities that signed the other instances' certificates.
    pub ca: PathBuf,
}

impl PostgresTlsFiles {
    /// Returns the TLS parameters for a libpq connection string, with a leading space.
    pub(crate) fn conninfo_params(&self) -> String {
        verify_full_params(&self.ca)
    }

    /// Returns a connector that trusts the authorities in `ca`. The file is read on each call,
    /// because it may be replaced.
    pub(crate) fn connector(&self) -> Result<VerifyingConnector, DiskError> {
        VerifyingConnector::trusting(&self.ca)
    }
}

/// Returns the libpq connection parameters that verify a server against the authorities in `ca`,
/// with a leading space.
pub(crate) fn verify_full_params(ca: &Path) -> String {
    let ca = crate::postgres::config::quoting::conn_value(&ca.to_string_lossy());
    format!(" sslmode=verify-full sslrootcert={ca}")
}

/// A TLS connector for `tokio_postgres` that verifies the server's certificate.
#[derive(Clone)]
pub(crate) struct VerifyingConnector(TlsConnector);

impl VerifyingConnector {
    /// Creates a connector that trusts the certificate authorities in the file `ca`.
    pub(crate) fn trusting(ca: &Path) -> Result<Self, DiskError> {
        let bad = |what: &str| DiskError::Unreadable { what: what.to_owned(), path: ca.to_owned() };
        let mut roots = RootCertStore::empty();
        let pem = std::fs::read(ca).map_err(|source| DiskError::Io {
            what: "read the CA certificates in",
            path: ca.to_owned(),
            source,
        })?;
        for certificate in CertificateDer::pem_slice_iter(&pem) {
            let certificate = certificate.map_err(|_| bad("a CA certificate"))?;
            roots.add(certificate).map_err(|_| bad("a CA certificate"))?;
        }
        if roots.is_empty() {
            return Err(bad("any CA certificate"));
        }
        let provider = super::unchecked::crypto_provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|_| bad("a TLS protocol version for the CA"))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self(TlsConnector::from(Arc::new(config))))
    }
}

/// The TLS stream of a PostgreSQL connection.
pub(crate) struct PgTlsStream<S>(Wrapped<S>);

/// A pending TLS handshake with one server.
pub(crate) struct PgTlsHandshake(TlsConnector, ServerName<'static>);

type HandshakeFuture<S> = Pin<Box<dyn Future<Output = io::Result<PgTlsStream<S>>> + Send>>;

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> MakeTlsConnect<S> for VerifyingConnector {
    type Stream = PgTlsStream<S>;
    type TlsConnect = PgTlsHandshake;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<PgTlsHandshake> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(PgTlsHandshake(self.0.clone(), name))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> TlsConnect<S> for PgTlsHandshake {
    type Stream = PgTlsStream<S>;
    type Error = io::Error;
    type Future = HandshakeFuture<S>;

    fn connect(self, stream: S) -> HandshakeFuture<S> {
        Box::pin(async move { Ok(PgTlsStream(self.0.connect(self.1, stream).await?)) })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for PgTlsStream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        // Channel binding is not used, because the certificate's name and authority are verified.
        ChannelBinding::none()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PgTlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PgTlsStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
