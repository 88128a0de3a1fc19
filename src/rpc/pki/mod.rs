//! A minimal certificate authority for installations that have none, stored as a directory of PEM
//! files.
//!
//! ```text
//! ca.crt ca.key          the signing CA; keep ca.key off the coordinators
//! bundle.crt             the CAs that every process trusts (`tls.ca`)
//! next.crt next.key      the new CA, during a rotation
//! node-1.crt node-1.key  one certificate and key per identity, here spiffe://<trust>/node/1
//! ```
//!
//! [`rotate`] replaces a CA in three steps, and every process must load the files between them:
//! `Begin` (trust both CAs), `Switch` (sign with the new CA and reissue every leaf) and `Finish`
//! (trust only the new CA). Files are written atomically. Keys have mode 0600, and are overwritten
//! only at the caller's request.

mod authority;
mod files;
mod rotate;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::authz::{AccessRole, Principal};

pub use rotate::{CaRotationResult, CaRotationStep, rotate};

use authority::SigningAuthority;
use files::{read_text, write_new, write_over};

/// Validity of a CA certificate in days (ten years).
pub const CA_VALIDITY_DAYS: u32 = 3_650;
/// Default validity of a leaf certificate in days.
pub const DEFAULT_LEAF_VALIDITY_DAYS: u32 = 365;

/// An error from a certificate authority command. The message explains how to resolve it.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file could not be read or written.
    #[error("cannot {what} {}", path.display())]
    File {
        /// The action that failed, such as "read" or "write".
        what: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The file exists, and the caller did not ask to replace it.
    #[error("{} already exists; use --overwrite to replace it", path.display())]
    Exists { path: PathBuf },
    /// A file has invalid content.
    #[error("{}: {problem}", path.display())]
    Content { path: PathBuf, problem: String },
    /// The request is invalid, for example because of a malformed name.
    #[error("{0}")]
    Request(String),
    /// The certificate could not be generated.
    #[error("the certificate cannot be created")]
    Make(#[from] rcgen::Error),
    /// A CA rotation step was run out of order.
    #[error("{0}")]
    Order(&'static str),
}

/// A newly issued certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The certificate's SPIFFE URI. For a CA it is `spiffe://<trust>`.
    pub spiffe: String,
    /// Time until the certificate expires.
    pub valid_for: Duration,
}

/// Creates a CA for the trust domain `trust` in `dir`, creating the directory if necessary.
///
/// # Errors
/// [`PkiError::Exists`] if a CA exists and `force` is not set. Replacing a CA invalidates every
/// certificate that it signed.
pub fn create_ca(
    dir: &Path,
    trust: &str,
    days: u32,
    force: bool,
) -> Result<IssuedCertificate, PkiError> {
    check_trust(trust)?;
    files::make_dir(dir)?;
    let ca = authority::generate_ca(trust, days)?;
    let (cert, key) = (dir.join("ca.crt"), dir.join("ca.key"));
    if force {
        write_over(&key, &ca.key_pem, files::KEY_FILE_MODE)?;
        write_over(&cert, &ca.cert_pem, files::CERT_FILE_MODE)?;
    } else {
        write_new(&key, &ca.key_pem, files::KEY_FILE_MODE)?;
        write_over(&cert, &ca.cert_pem, files::CERT_FILE_MODE)?;
    }
    write_over(&dir.join("bundle.crt"), &ca.cert_pem, files::CERT_FILE_MODE)?;
    Ok(IssuedCertificate {
        cert,
        key,
        spiffe: format!("spiffe://{trust}"),
        valid_for: days_to_duration(days),
    })
}

/// A request to issue a leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRequest {
    pub role: AccessRole,
    /// The identity's name: a coordinator's id, an agent's `<service>/<instance>`, or a user name.
    pub name: String,
    /// DNS names and IP addresses, for clients in other languages that check them.
    pub names: Vec<String>,
    /// Validity in days. The certificate never outlives the CA.
    pub days: u32,
    /// Replace an existing certificate and key.
    pub force: bool,
}

impl CertificateRequest {
    /// A request with the defaults.
    pub fn new(role: AccessRole, name: impl Into<String>) -> Self {
        Self {
            role,
            name: name.into(),
            names: Vec::new(),
            days: DEFAULT_LEAF_VALIDITY_DAYS,
            force: false,
        }
    }
}

/// Issues a certificate and key as `<role>-<name>.crt` and `.key` in `dir`. A `/` in the name
/// becomes `+`.
///
/// # Errors
/// [`PkiError::Exists`] if the files exist and `force` is not set. Also fails if the name is
/// invalid, or the CA is missing or expired.
pub fn issue(dir: &Path, request: &CertificateRequest) -> Result<IssuedCertificate, PkiError> {
    issue_with_lifetime(dir, request, days_to_duration(request.days))
}

/// Like [`issue`], but the certificate is valid for `life` instead of the request's `days`.
///
/// # Errors
/// As [`issue`].
pub fn issue_with_lifetime(
    dir: &Path,
    request: &CertificateRequest,
    life: Duration,
) -> Result<IssuedCertificate, PkiError> {
    let ca = SigningAuthority::read(dir, "ca")?;
    let spiffe = format!("spiffe://{}/{}/{}", ca.trust, request.role, request.name);
    check_name(&request.name)?;
    if let Err(problem) = Principal::from_spiffe(&spiffe, &ca.trust) {
        return Err(PkiError::Request(format!("{spiffe:?} is not a valid identity: {problem}")));
    }
    let stem = format!("{}-{}", request.role, request.name.replace('/', "+"));
    let (cert, key) = (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
    let leaf = ca.issue(&spiffe, &request.names, life)?;
    if request.force {
        write_over(&key, &leaf.key_pem, files::KEY_FILE_MODE)?;
    } else {
        if cert.exists() {
            return Err(PkiError::Exists { path: cert });
        }
        write_new(&key, &leaf.key_pem, files::KEY_FILE_MODE)?;
    }
    // A process that reloads between the two writes finds a mismatched key, keeps its current
    // certificate, and retries later.
    write_over(&cert, &leaf.cert_pem, files::CERT_FILE_MODE)?;
    Ok(IssuedCertificate { cert, key, spiffe, valid_for: leaf.valid_for })
}

fn days_to_duration(days: u32) -> Duration {
    Duration::from_secs(u64::from(days) * 86_400)
}

fn check_trust(trust: &str) -> Result<(), PkiError> {
    let good = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-_".contains(c);
    if trust.is_empty() || trust.len() > 255 || !trust.chars().all(good) {
        return Err(PkiError::Request(format!(
            "{trust:?} is not a valid trust domain; use a-z, 0-9, '.', '-' and '_', like \
             regent.example"
        )));
    }
    Ok(())
}

/// Checks `name` with the rules for service names, because it becomes part of a file name and a
/// URI.
fn check_name(name: &str) -> Result<(), PkiError> {
    regent_core::id::ServiceName::parse(name)
        .map(|_| ())
        .map_err(|problem| PkiError::Request(format!("{name:?} is not a valid name: {problem}")))
}
