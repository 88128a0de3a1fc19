//! Checks the TLS certificate that a server will present after its adoption.
//!
//! Clients that verify the server's certificate would reject another one, and the other instances
//! cannot stream from a server whose certificate they reject.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use regent_core::spec::Parameters;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::extensions::GeneralName;

use super::{AdoptionReport, AdoptionService};
use crate::postgres::auth::ssl::PostgresTlsFiles;
use crate::postgres::auth::unchecked::crypto_provider;
use crate::postgres::options::PostgresOptions;

/// The self-signed certificate that Debian gives every new cluster. No authority vouches for it.
const PLACEHOLDER_CERTIFICATE: &str = "ssl-cert-snakeoil.pem";
/// The first PostgreSQL version whose libpq reads the IP addresses in a certificate.
const IP_ADDRESS_SAN_VERSION: u32 = 15;

fn read_certificates(path: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(path).into_iter().flatten().flatten().collect()
}

/// True if an old libpq finds `address` in the certificate. It compares the address with the DNS
/// names, or with the common name if there are none.
fn has_address_as_name(certificate: &[u8], address: &str) -> bool {
    let Ok((_, read)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let alternatives = read.subject_alternative_name().ok().flatten();
    let all = alternatives.iter().flat_map(|it| &it.value.general_names);
    let mut names = Vec::from_iter(all.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    }));
    if names.is_empty() {
        names.extend(read.subject().iter_common_name().next().and_then(|it| it.as_str().ok()));
    }
    names.iter().any(|name| name.eq_ignore_ascii_case(address))
}

/// Returns the reason why an instance of this PostgreSQL `version` with the same authorities would
/// reject the certificate of `host`. Unreadable files are left to the review of the configuration.
fn rejection(files: &PostgresTlsFiles, host: &str, version: u32) -> Option<String> {
    let chain = read_certificates(&files.cert);
    let (own, intermediates) = chain.split_first()?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read_certificates(&files.ca));
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
    let (verifier, name) = (builder.build().ok()?, ServerName::try_from(host).ok()?);
    let verified = verifier.verify_server_cert(own, intermediates, &name, &[], UnixTime::now());
    if let Err(error) = verified {
        return Some(error.to_string());
    }
    let needs_name = version < IP_ADDRESS_SAN_VERSION && host.parse::<IpAddr>().is_ok();
    (needs_name && !has_address_as_name(own, host)).then(|| {
        format!("the libpq of PostgreSQL {version} accepts an IP address only as a DNS name")
    })
}

impl AdoptionReport {
    /// Records whether `[postgres.tls]` replaces the certificate in the server's `settings`, and
    /// whether the other instances would accept it.
    pub(super) fn check_certificate(
        &mut self,
        options: &PostgresOptions,
        service: &AdoptionService,
        settings: &Parameters,
    ) {
        let Some(files) = &options.tls else { return };
        let is_on = |it: &String| ["on", "true", "yes", "1"].contains(&&*it.to_ascii_lowercase());
        let name = settings.get("ssl_cert_file").map_or("server.crt", String::as_str);
        let own = options.data_dir.join(name);
        if settings.get("ssl").is_some_and(is_on)
            && !own.ends_with(PLACEHOLDER_CERTIFICATE)
            && read_certificates(&own).first() != read_certificates(&files.cert).first()
        {
            self.replaced_certificate = Some(own);
        }
        if let Some(host) = service.host.as_deref().filter(|_| !service.peers.is_empty())
            && let Some(why) = rejection(files, host, self.version)
        {
            self.obstacles.push(format!(
                "the other instances could not stream from this one, because they would reject \
                 {} ({why}): the certificate must be valid for {host}, and signed by an authority \
                 in {}; to keep the certificate without verification between the instances, remove \
                 [postgres.tls] from the agent's configuration on every host",
                files.cert.display(),
                files.ca.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_certificate_for_another_host_or_from_another_authority_is_rejected() {
        let dir = std::env::temp_dir().join(format!("regent-tls-{}", rand::random::<u64>()));
        std::fs::create_dir_all(&dir).unwrap();
        for name in ["own", "other"] {
            let made = rcgen::generate_simple_self_signed(["db1".to_owned()]).unwrap();
            std::fs::write(dir.join(name), made.cert.pem()).unwrap();
        }
        let is_rejected = |ca: &str, host: &str| {
            let (cert, ca) = (dir.join("own"), dir.join(ca));
            rejection(&PostgresTlsFiles { key: cert.clone(), cert, ca }, host, 15).is_some()
        };
        let found = [("own", "db1"), ("own", "10.0.0.1"), ("other", "db1")]
            .map(|(ca, host)| is_rejected(ca, host));
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(found, [false, true, true]);
    }

    #[test]
    fn before_version_15_an_address_must_also_be_a_dns_name() {
        let path = std::env::temp_dir().join(format!("regent-tls-{}", rand::random::<u64>()));
        let files = PostgresTlsFiles { key: path.clone(), cert: path.clone(), ca: path.clone() };
        let is_rejected = |(name, version): (&str, u32)| {
            let mut params = rcgen::CertificateParams::new(["10.0.0.1".to_owned()]).unwrap();
            params.subject_alt_names.push(rcgen::SanType::DnsName(name.try_into().unwrap()));
            let made = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            std::fs::write(&path, made.pem()).unwrap();
            rejection(&files, "10.0.0.1", version).is_some()
        };
        let found = [("db1", 15), ("db1", 14), ("10.0.0.1", 14)].map(is_rejected);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(found, [false, true, false]);
    }
}
