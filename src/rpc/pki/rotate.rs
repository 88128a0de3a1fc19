//! Replaces a CA without refusing any connection: trust both CAs, switch to the new one, and then
//! trust only the new one.
//!
//! Each step can be repeated after a crash, and refuses to run out of order. Between steps, every
//! process must have loaded the new files, which it checks every few seconds.

use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::authority::{self, SigningAuthority};
use super::files::{self, move_over, read_text, write_new, write_over};
use super::{CA_VALIDITY_DAYS, PkiError};

/// One step of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaRotationStep {
    /// Creates `next.*` and trusts both CAs. Afterwards, distribute `bundle.crt` to every process.
    Begin,
    /// Signs with the new CA from now on, and reissues every leaf certificate in the directory.
    /// Afterwards, give every process its new certificate and key.
    Switch,
    /// Trusts the new CA only. Then give `bundle.crt` to every process.
    Finish,
}

/// The result of a CA rotation step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaRotationResult {
    /// Files that were written and must reach the processes.
    pub written: Vec<PathBuf>,
    /// Instructions for the operator's next step.
    pub next: &'static str,
}

/// Runs one step of a CA rotation in `dir`.
///
/// # Errors
/// [`PkiError::Order`] if the step is out of order. After any other error, running the step again
/// resumes it.
pub fn rotate(dir: &Path, step: CaRotationStep) -> Result<CaRotationResult, PkiError> {
    match step {
        CaRotationStep::Begin => begin(dir),
        CaRotationStep::Switch => switch(dir),
        CaRotationStep::Finish => finish(dir),
    }
}

fn begin(dir: &Path) -> Result<CaRotationResult, PkiError> {
    let (next_crt, next_key) = (dir.join("next.crt"), dir.join("next.key"));
    let bundle = dir.join("bundle.crt");
    if next_crt.exists() && !next_key.exists() {
        return Err(PkiError::Order(
            "the switch to the new CA was interrupted: run `regent pki rotate switch` again",
        ));
    }
    let ca = SigningAuthority::read(dir, "ca")?;
    let current = read_text(&dir.join("ca.crt"))?;
    if !next_crt.exists() && count_certificates(&read_text(&bundle)?) > 1 {
        return Err(PkiError::Order(
            "a CA rotation is in progress: run `regent pki rotate finish` first",
        ));
    }
    if !next_crt.exists() {
        let pair = authority::generate_ca(&ca.trust, CA_VALIDITY_DAYS)?;
        // A crash here can leave a key without its certificate. It is safe to remove, because
        // nothing was signed with it.
        let _ = std::fs::remove_file(&next_key);
        write_new(&next_key, &pair.key_pem, files::KEY_FILE_MODE)?;
        write_new(&next_crt, &pair.cert_pem, files::CERT_FILE_MODE)?;
    }
    let next = read_text(&next_crt)?;
    write_over(&bundle, &format!("{}\n{next}", current.trim_end()), files::CERT_FILE_MODE)?;
    Ok(CaRotationResult {
        written: vec![bundle],
        next: "distribute bundle.crt to every process, wait until all have loaded it, then run \
            `regent pki rotate switch`",
    })
}

fn switch(dir: &Path) -> Result<CaRotationResult, PkiError> {
    let (next_crt, next_key) = (dir.join("next.crt"), dir.join("next.key"));
    if next_key.exists() && !next_crt.exists() {
        return Err(PkiError::Order(
            "no new CA has been created yet: run `regent pki rotate begin` first",
        ));
    }
    if !next_crt.exists() && count_certificates(&read_text(&dir.join("bundle.crt"))?) < 2 {
        return Err(PkiError::Order(
            "no new CA has been created yet: run `regent pki rotate begin` first",
        ));
    }
    // Rename the key first, so that after a crash between the renames a lone `next.crt` shows where
    // to resume.
    if next_key.exists() {
        move_over(&next_key, &dir.join("ca.key"))?;
    }
    if next_crt.exists() {
        move_over(&next_crt, &dir.join("ca.crt"))?;
    }
    let ca = SigningAuthority::read(dir, "ca")?;
    let mut written = Vec::new();
    for cert in leaves(dir)? {
        let key = cert.with_extension("key");
        let Some(old) = LeafAttributes::read(&cert)? else { continue };
        let pair = ca.issue(&old.spiffe, &old.names, super::days_to_duration(old.days))?;
        write_over(&key, &pair.key_pem, files::KEY_FILE_MODE)?;
        write_over(&cert, &pair.cert_pem, files::CERT_FILE_MODE)?;
        written.extend([cert, key]);
    }
    Ok(CaRotationResult {
        written,
        next: "give every process its new certificate and key, wait until all have loaded them, \
            then run `regent pki rotate finish`",
    })
}

fn finish(dir: &Path) -> Result<CaRotationResult, PkiError> {
    if dir.join("next.crt").exists() || dir.join("next.key").exists() {
        return Err(PkiError::Order(
            "certificates are still signed by the old CA: run `regent pki rotate switch` first",
        ));
    }
    let current = read_text(&dir.join("ca.crt"))?;
    let bundle = dir.join("bundle.crt");
    write_over(&bundle, &current, files::CERT_FILE_MODE)?;
    Ok(CaRotationResult {
        written: vec![bundle],
        next: "distribute bundle.crt to every process; connections that use certificates of the \
               old CA are then closed",
    })
}

fn count_certificates(pem: &str) -> usize {
    CertificateDer::pem_slice_iter(pem.as_bytes()).filter(Result::is_ok).count()
}

/// Lists the leaf certificates in `dir` that have a key file next to them.
fn leaves(dir: &Path) -> Result<Vec<PathBuf>, PkiError> {
    let fail = |source| PkiError::File { what: "list", path: dir.to_owned(), source };
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(fail)? {
        let path = entry.map_err(fail)?.path();
        let stem = path.file_stem().and_then(|s| s.to_str()).unwrap_or_default();
        let leaf = path.extension().is_some_and(|e| e == "crt")
            && !["ca", "bundle", "next"].contains(&stem)
            && path.with_extension("key").exists();
        if leaf {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// The attributes that a reissued certificate inherits from its predecessor.
struct LeafAttributes {
    spiffe: String,
    names: Vec<String>,
    days: u32,
}

impl LeafAttributes {
    /// Reads a certificate's attributes. Returns `None` if it has no SPIFFE URI, and so is not one
    /// of Regent's.
    fn read(path: &Path) -> Result<Option<Self>, PkiError> {
        let bad = |problem: String| PkiError::Content { path: path.to_owned(), problem };
        let pem = read_text(path)?;
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|e| bad(format!("it is not a PEM certificate: {e}")))?;
        let (_, cert) = X509Certificate::from_der(&der)
            .map_err(|e| bad(format!("it is not a valid certificate: {e}")))?;
        let san = cert
            .subject_alternative_name()
            .map_err(|e| bad(format!("its names cannot be read: {e}")))?;
        let (mut spiffe, mut names) = (None, Vec::new());
        for name in san.iter().flat_map(|san| &san.value.general_names) {
            match name {
                GeneralName::URI(uri) => spiffe = Some((*uri).to_owned()),
                GeneralName::DNSName(dns) => names.push((*dns).to_owned()),
                GeneralName::IPAddress(ip) => names.extend(address(ip)),
                _ => {}
            }
        }
        let validity = cert.validity();
        let seconds = validity.not_after.timestamp() - validity.not_before.timestamp();
        let days =
            u32::try_from(seconds / 86_400).unwrap_or(super::DEFAULT_LEAF_VALIDITY_DAYS).max(1);
        Ok(spiffe.map(|spiffe| Self { spiffe, names, days }))
    }
}

fn address(bytes: &[u8]) -> Option<String> {
    use std::net::IpAddr;
    let ip: IpAddr = match bytes.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
        16 => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        _ => return None,
    };
    Some(ip.to_string())
}
