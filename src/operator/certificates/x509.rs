//! Creates and parses X.509 certificates in memory, with the same profile as `regent pki`. Times
//! are in seconds since 1970.

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use x509_parser::extensions::GeneralName;

/// A certificate's validity starts this long before it is issued, because the clocks of other hosts
/// may be behind.
const BACKDATE_SECONDS: i64 = 300;
const AUTHORITY_LIFETIME: i64 = regent_rpc::pki::CA_VALIDITY_DAYS as i64 * 86_400;

/// A certificate and its key, in PEM.
#[derive(Clone, Default, PartialEq)]
pub struct CertificateAndKey {
    pub cert: String,
    pub key: String,
}

/// The fields of a certificate that determine whether it must be reissued.
pub struct CertificateSummary {
    pub subject: String,
    pub issuer: String,
    /// Subject alternative names: URIs and DNS names. Each IP address also appears as a DNS name.
    pub names: Vec<String>,
    pub issued_at: i64,
    pub lifetime: i64,
}

impl CertificateSummary {
    /// Parses the first certificate in the PEM text.
    pub fn read(pem: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
        let cert = pem.parse_x509().ok()?;
        let names = &cert.subject_alternative_name().ok()??.value.general_names;
        let names = names.iter().filter_map(|name| match name {
            GeneralName::URI(name) | GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        let issued_at = cert.validity().not_before.timestamp() + BACKDATE_SECONDS;
        Some(Self {
            subject: cert.subject().to_string(),
            issuer: cert.issuer().to_string(),
            names: names.collect(),
            issued_at,
            lifetime: cert.validity().not_after.timestamp() - issued_at,
        })
    }

    pub fn is_renewal_due(&self, now: i64) -> bool {
        now >= self.issued_at + self.lifetime * 2 / 3 || now < self.issued_at - BACKDATE_SECONDS
    }

    pub fn covers(&self, uri: &str, names: &[String]) -> bool {
        self.names.iter().any(|it| it == uri) && names.iter().all(|it| self.names.contains(it))
    }
}

pub fn generate_ca(trust_domain: &str, now: i64) -> Result<CertificateAndKey, rcgen::Error> {
    // Two CAs in one bundle need different names, or a verifier may try the wrong one.
    let name = format!("Regent CA {:016x}", rand::random::<u64>());
    let mut params = params(&name, &format!("spiffe://{trust_domain}"), now, AUTHORITY_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    Ok(CertificateAndKey { cert: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

pub fn issue_leaf(
    signer: &CertificateAndKey,
    uri: &str,
    names: &[String],
    now: i64,
    lifetime: i64,
) -> Result<CertificateAndKey, rcgen::Error> {
    let mut params = params(&common_name(uri), uri, now, lifetime)?;
    for name in names {
        // IP addresses are added as DNS names too, because libpq before version 15 checks only DNS
        // names.
        params.subject_alt_names.push(SanType::DnsName(name.as_str().try_into()?));
        params.subject_alt_names.extend(name.parse::<IpAddr>().map(SanType::IpAddress));
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let issuer = Issuer::from_ca_cert_pem(&signer.cert, KeyPair::from_pem(&signer.key)?)?;
    let key = KeyPair::generate()?;
    Ok(CertificateAndKey { cert: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
}

/// Returns the path of the URI, truncated to the 64 characters that X.509 allows in a common name.
pub fn common_name(uri: &str) -> String {
    uri.splitn(4, '/').last().unwrap_or(uri).chars().take(64).collect()
}

fn params(
    name: &str,
    uri: &str,
    now: i64,
    lifetime: i64,
) -> Result<CertificateParams, rcgen::Error> {
    let at = |seconds: i64| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.unsigned_abs())
    };
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names.push(SanType::URI(uri.try_into()?));
    (params.not_before, params.not_after) = (at(now - BACKDATE_SECONDS), at(now + lifetime));
    Ok(params)
}
