//! Verifies a server's certificate: it must chain to a trusted CA and carry a coordinator's
//! identity.
//!
//! Only the SPIFFE URI determines the identity, and host names and addresses are ignored. A test
//! cluster on loopback therefore works like one that spans regions, and a client certificate from
//! the same CA can never impersonate a coordinator.

use std::sync::Arc;

use regent_core::authz::AccessRole;
use regent_core::id::NodeId;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

use super::deny::DenyList;
use super::identity::CertificateInfo;
use super::parse_certificate;

/// The identity that a server must present.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectPeer {
    /// Any coordinator in the trust domain. Used by clients, which know only addresses.
    AnyNode,
    /// Exactly this coordinator. Used between coordinators, where a response from the wrong one
    /// would be a false Raft vote.
    Node(NodeId),
}

/// The requirements that both clients and servers apply to a peer's certificate.
#[derive(Debug)]
pub(super) struct PeerRules {
    pub roots: Arc<RootCertStore>,
    pub algorithms: WebPkiSupportedAlgorithms,
    pub denied: DenyList,
    pub trust: Arc<str>,
}

impl PeerRules {
    /// Checks that neither the certificate nor any CA in its chain is on the deny list.
    pub fn check_deny_list(
        &self,
        own: &CertificateInfo,
        authorities: &[CertificateDer<'_>],
    ) -> Result<(), String> {
        let above = || {
            authorities
                .iter()
                .find_map(|der| self.denied.denies_authority(&parse_certificate(der).ok()?))
        };
        match self.denied.denies(own).or_else(above) {
            Some(line) => Err(format!("it is revoked by {line:?}")),
            None => Ok(()),
        }
    }
}

/// Verifies a coordinator's certificate by its CA and SPIFFE URI.
#[derive(Debug)]
pub(super) struct CoordinatorCertVerifier {
    rules: Arc<PeerRules>,
    expect: ExpectPeer,
}

impl CoordinatorCertVerifier {
    pub fn new(rules: Arc<PeerRules>, expect: ExpectPeer) -> Self {
        Self { rules, expect }
    }

    fn check_identity(&self, der: &[u8], authorities: &[CertificateDer<'_>]) -> Result<(), String> {
        let facts = parse_certificate(der).map_err(|e| e.to_string())?;
        self.rules.check_deny_list(&facts, authorities)?;
        let principal = facts.principal(&self.rules.trust).map_err(|e| e.to_string())?;
        if principal.role != AccessRole::Node {
            return Err(format!("{principal} is not a coordinator's identity"));
        }
        match &self.expect {
            ExpectPeer::AnyNode => Ok(()),
            ExpectPeer::Node(id) if principal.name == id.to_string() => Ok(()),
            ExpectPeer::Node(id) => Err(format!(
                "expected the certificate of node/{id}, but the server presented {principal}"
            )),
        }
    }
}

impl ServerCertVerifier for CoordinatorCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let cert = ParsedCertificate::try_from(end_entity)?;
        let roots = &self.rules.roots;
        let algorithms = self.rules.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&cert, roots, intermediates, now, algorithms)?;
        self.check_identity(end_entity, intermediates).map_err(|problem| {
            tracing::warn!(problem, "a server's certificate is not accepted; refusing to connect");
            Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
        })?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.rules.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.rules.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.rules.algorithms.supported_schemes()
    }
}
