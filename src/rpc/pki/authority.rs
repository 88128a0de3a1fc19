//! Creates and loads a CA, and signs leaf certificates. All keys use P-256, which every TLS library
//! verifies quickly.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::{PkiError, read_text};
use crate::tls::hex;

/// A certificate's validity starts this long before it is issued, because the peers' clocks may be
/// behind.
const BACKDATE: Duration = Duration::from_secs(5 * 60);

/// A certificate and its private key in PEM format.
pub(super) struct PemKeyPair {
    pub cert_pem: String,
    pub key_pem: String,
    pub valid_for: Duration,
}

/// A CA with its signing key.
pub(super) struct SigningAuthority {
    pub trust: String,
    issuer: Issuer<'static, KeyPair>,
    not_after: Timestamp,
}

/// Generates a self-signed CA for the trust domain `trust`.
pub(super) fn generate_ca(trust: &str, days: u32) -> Result<PemKeyPair, PkiError> {
    let mut params = CertificateParams::default();
    // Two CAs of one trust domain must have different names, or a verifier may try the wrong one.
    let (key, serial) = (KeyPair::generate()?, serial());
    let name = format!("{trust} CA {}", &hex(&serial)[..8]);
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names.push(uri(&format!("spiffe://{trust}"))?);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    set_validity(&mut params, super::days_to_duration(days), Timestamp::MAX);
    let cert = params.self_signed(&key)?;
    Ok(PemKeyPair {
        cert_pem: cert.pem(),
        key_pem: key.serialize_pem(),
        valid_for: super::days_to_duration(days),
    })
}

impl SigningAuthority {
    /// Reads `<stem>.crt` and `<stem>.key` of `dir`.
    pub fn read(dir: &Path, stem: &str) -> Result<Self, PkiError> {
        let (cert_path, key_path) =
            (dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")));
        let (cert_pem, key_pem) = (read_text(&cert_path)?, read_text(&key_path)?);
        let bad =
            |path: &Path, problem: String| PkiError::Content { path: path.to_owned(), problem };
        let der = CertificateDer::from_pem_slice(cert_pem.as_bytes())
            .map_err(|e| bad(&cert_path, format!("it is not a PEM certificate: {e}")))?;
        let (_, cert) = X509Certificate::from_der(&der)
            .map_err(|e| bad(&cert_path, format!("it is not a valid certificate: {e}")))?;
        let key = KeyPair::from_pem(&key_pem)
            .map_err(|e| bad(&key_path, format!("it is not a valid private key: {e}")))?;
        if cert.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            let problem = format!(
                "the key does not match {}; a CA rotation may have been interrupted: run its last \
                 step again",
                cert_path.display()
            );
            return Err(bad(&key_path, problem));
        }
        let not_after = cert.validity().not_after.timestamp();
        let not_after = Timestamp::from_second(not_after).unwrap_or(Timestamp::MAX);
        if not_after <= Timestamp::now() {
            return Err(bad(
                &cert_path,
                format!("the CA certificate expired at {not_after}; rotate it"),
            ));
        }
        let trust = trust_of(&cert).ok_or_else(|| {
            bad(&cert_path, "it has no SPIFFE URI; create the CA with `regent pki init`".to_owned())
        })?;
        let issuer = Issuer::from_ca_cert_der(&der, key)?;
        Ok(Self { trust, issuer, not_after })
    }

    /// Signs a leaf certificate for `spiffe`. It is valid for `life`, but never outlives the CA.
    pub fn issue(
        &self,
        spiffe: &str,
        names: &[String],
        life: Duration,
    ) -> Result<PemKeyPair, PkiError> {
        // Remove duplicates: a renewed certificate lists each IP address twice (see
        // `addresses_as_names`).
        let names: BTreeSet<String> = names.iter().cloned().collect();
        let mut params = CertificateParams::new(names.into_iter().collect::<Vec<_>>())?;
        params.subject_alt_names.extend(addresses_as_names(&params.subject_alt_names)?);
        params.distinguished_name.push(DnType::CommonName, common_name(spiffe));
        params.subject_alt_names.push(uri(spiffe)?);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&serial()));
        let valid_for = set_validity(&mut params, life, self.not_after);
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;
        Ok(PemKeyPair { cert_pem: cert.pem(), key_pem: key.serialize_pem(), valid_for })
    }
}

/// Makes a certificate valid for `life` from now, but not after `latest`. Returns the time that it has left.
fn set_validity(params: &mut CertificateParams, life: Duration, latest: Timestamp) -> Duration {
    let left = |from: Timestamp, to: Timestamp| {
        Duration::try_from(to.duration_since(from)).unwrap_or_default()
    };
    let now = Timestamp::now();
    let life = life.min(left(now, latest));
    let now = rcgen::date_time_ymd(1970, 1, 1) + left(Timestamp::UNIX_EPOCH, now);
    (params.not_before, params.not_after) = (now - BACKDATE, now + life);
    life
}

/// Repeats each IP address as a DNS name, because libpq before 15 compares the host only with DNS
/// names. Other verifiers ignore these entries, since no real DNS name ends in a number.
fn addresses_as_names(names: &[SanType]) -> Result<Vec<SanType>, PkiError> {
    let addresses = names.iter().filter_map(|name| match name {
        SanType::IpAddress(address) => Some(address.to_string()),
        _ => None,
    });
    addresses.map(|address| Ok(SanType::DnsName(address.try_into()?))).collect()
}

/// Returns the URI's path, truncated to the 64 characters that X.509 allows. Only the SPIFFE URI
/// determines the identity.
fn common_name(spiffe: &str) -> String {
    let path = spiffe.splitn(4, '/').nth(3).unwrap_or(spiffe);
    path.chars().take(64).collect()
}

fn trust_of(cert: &X509Certificate<'_>) -> Option<String> {
    let san = cert.subject_alternative_name().ok()??;
    san.value.general_names.iter().find_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix("spiffe://").map(str::to_owned),
        _ => None,
    })
}

fn uri(text: &str) -> Result<SanType, PkiError> {
    Ok(SanType::URI(text.try_into()?))
}

/// Returns a random 16-byte serial number that is positive in DER encoding.
fn serial() -> [u8; 16] {
    let mut serial: [u8; 16] = rand::random();
    serial[0] = serial[0] & 0x7f | 0x40;
    serial
}
