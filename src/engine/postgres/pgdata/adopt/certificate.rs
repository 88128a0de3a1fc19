//! Checks the TLS certificate that a server will present after its adoption.
//!
//! Clients that verify the server's certificate would reject another one, and the other instances
//! cannot stream from a server whose certificate they reject.

use std::path::Path;
use std::sync::Arc;

use regent_core::spec::Parameters;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::{AdoptionReport, AdoptionService};
use crate::postgres::auth::ssl::PostgresTlsFiles;
use crate::postgres::auth::unchecked::crypto_provider;
use crate::postgres::options::PostgresOptions;

/// The self-signed certificate that Debian gives every new cluster. No authority vouches for it.
const PLACEHOLDER_CERTIFICATE: &str = "ssl-cert-snakeoil.pem";

fn read_certificates(path: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(path).into_iter().flatten().flatten().collect()
}

/// Returns the reason why an instance with the same authorities would reject the certificate of
/// `host`. Unreadable files are left to the review of the configuration.
fn rejection(files: &PostgresTlsFiles, host: &str) -> Option<String> {
    let chain = read_certificates(&files.cert);
    let (own, intermediates) = chain.split_first()?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read_certificates(&files.ca));
    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
    let (verifier, name) = (builder.build().ok()?, ServerName::try_from(host).ok()?);
    let verified = verifier.verify_server_cert(own, intermediates, &name, &[], UnixTime::now());
    verified.err().map(|error| error.to_string())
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
            && let Some(why) = rejection(files, host)
        {
            self.obstacles.push(format!(
                "the other instances could not stream from this one, because they would reject \
                 {} ({why}): the certificate must be valid for {host}, and signed by an authority \
                 in {}",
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
            rejection(&PostgresTlsFiles { key: cert.clone(), cert, ca }, host).is_some()
        };
        let found = [("own", "db1"), ("own", "10.0.0.1"), ("other", "db1")]
            .map(|(ca, host)| is_rejected(ca, host));
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(found, [false, true, true]);
    }
}
