//! Extracts a peer's identity from its certificate: the SPIFFE URI, serial number and validity
//! period.
//!
//! A certificate with no URI, several URIs, or a URI from another trust domain yields no principal,
//! so that an identity is never guessed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use regent_core::authz::{Principal, SpiffeError};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The identity of the peer at the other end of a connection. Every request has it in its
/// extensions.
#[derive(Clone, Debug)]
pub struct PeerIdentity {
    /// The peer's principal, or the reason why its certificate has none. A peer without a principal
    /// has no permissions, and its attempts are recorded.
    pub principal: Result<Principal, IdentityError>,
    /// The SPIFFE URI; empty when there is not exactly one.
    pub spiffe: Arc<str>,
    /// Serial number of the certificate, lower-case hex.
    pub serial: Arc<str>,
    /// SHA-256 of the certificate, lower-case hex.
    pub fingerprint: Arc<str>,
    /// The peer's network address.
    pub addr: SocketAddr,
}

/// The reason why a certificate yields no principal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The certificate cannot be read.
    #[error("the certificate cannot be read: {0}")]
    Unreadable(String),
    /// The certificate has no SPIFFE URI among its subject alternative names.
    #[error("the certificate has no SPIFFE URI among its subject alternative names")]
    NoSpiffe,
    /// The certificate has several URIs, so its identity is ambiguous.
    #[error("the certificate has {0} URIs among its subject alternative names; one is allowed")]
    ManySpiffe(usize),
    /// The URI is not a valid identity in this cluster.
    #[error("SPIFFE URI {uri:?} is refused: {problem}")]
    Spiffe { uri: String, problem: SpiffeError },
}

/// The parsed attributes of a certificate.
#[derive(Clone, Debug)]
pub(super) struct CertificateInfo {
    /// All URIs among the subject alternative names.
    pub uris: Vec<String>,
    pub serial: String,
    pub fingerprint: String,
    /// The SHA-1 fingerprint. Only the deny list uses it, because openssl prints it by default.
    pub sha1: String,
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    pub not_after: i64,
}

impl CertificateInfo {
    pub fn read(der: &[u8]) -> Result<Self, IdentityError> {
        let unreadable = |e: &dyn std::fmt::Display| IdentityError::Unreadable(e.to_string());
        let (_, cert) = X509Certificate::from_der(der).map_err(|e| unreadable(&e))?;
        let san = cert.subject_alternative_name().map_err(|e| unreadable(&e))?;
        let uris = san
            .iter()
            .flat_map(|san| &san.value.general_names)
            .filter_map(|name| match name {
                GeneralName::URI(uri) => Some((*uri).to_owned()),
                _ => None,
            })
            .collect();
        Ok(Self {
            uris,
            serial: serial_hex(cert.raw_serial()),
            fingerprint: hex(&Sha256::digest(der)),
            sha1: hex(ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, der).as_ref()),
            not_before: cert.validity().not_before.timestamp(),
            not_after: cert.validity().not_after.timestamp(),
        })
    }

    /// Returns the total length of the validity period.
    pub fn lifetime(&self) -> Duration {
        let seconds = self.not_after.saturating_sub(self.not_before);
        Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
    }

    /// Returns the SPIFFE URI, or an error unless there is exactly one URI.
    pub fn spiffe(&self) -> Result<&str, IdentityError> {
        match self.uris.as_slice() {
            [] => Err(IdentityError::NoSpiffe),
            [uri] => Ok(uri),
            many => Err(IdentityError::ManySpiffe(many.len())),
        }
    }

    /// Returns the certificate's principal in the trust domain `trust`.
    pub fn principal(&self, trust: &str) -> Result<Principal, IdentityError> {
        let uri = self.spiffe()?;
        Principal::from_spiffe(uri, trust)
            .map_err(|problem| IdentityError::Spiffe { uri: uri.to_owned(), problem })
    }

    /// Builds the peer identity that request handlers receive.
    pub fn peer(&self, trust: &str, addr: SocketAddr) -> PeerIdentity {
        PeerIdentity {
            principal: self.principal(trust),
            spiffe: Arc::from(self.spiffe().unwrap_or_default()),
            serial: Arc::from(self.serial.as_str()),
            fingerprint: Arc::from(self.fingerprint.as_str()),
            addr,
        }
    }
}

/// Formats a serial number as hex, without separators or leading zeros.
fn serial_hex(raw: &[u8]) -> String {
    hex(raw).trim_start_matches('0').to_owned()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Returns the seconds since the Unix epoch. Certificate validity is defined in wall-clock time, so
/// this check cannot use a monotonic clock. A clock that is wrong by days makes this process refuse
/// peers, but grants no lease.
pub(super) fn wall_seconds() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
}

/// Time left until `not_after`; zero when it is past.
pub(super) fn time_until(not_after: i64) -> Duration {
    Duration::from_secs(u64::try_from(not_after.saturating_sub(wall_seconds())).unwrap_or(0))
}
