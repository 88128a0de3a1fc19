//! Tests which TLS peers are accepted and which are rejected, using real certificates and
//! connections.

#![allow(clippy::unwrap_used)]

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use futures::StreamExt;
use rcgen::{CertificateParams, Issuer, KeyPair, SanType};
use regent_core::authz::AccessRole;
use regent_core::id::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::*;
use crate::pki::{CaRotationStep, CertificateRequest, issue, rotate};
use crate::testing::{Pki, TRUST, eventually};

/// An echo server behind `tls`. It sends the identity of each peer that got in.
async fn serve(tls: &Arc<Tls>, limits: AcceptLimits) -> (SocketAddr, mpsc::Receiver<PeerIdentity>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let mut incoming = Box::pin(tls.incoming(listener, limits));
    let (tx, rx) = mpsc::channel(64);
    tokio::spawn(async move {
        while let Some(Ok(mut connection)) = incoming.next().await {
            let _ = tx.send(connection.peer().clone()).await;
            tokio::spawn(async move {
                let mut byte = [0];
                while connection.read_exact(&mut byte).await.is_ok() {
                    if connection.write_all(&byte).await.is_err() {
                        return;
                    }
                    let _ = connection.flush().await;
                }
            });
        }
    });
    (addr, rx)
}

async fn echo(connection: &mut Connection) -> io::Result<()> {
    connection.write_all(b"x").await?;
    connection.flush().await?;
    let mut byte = [0];
    connection.read_exact(&mut byte).await?;
    Ok(())
}

async fn talk(tls: &Tls, addr: SocketAddr, expect: &ExpectPeer) -> io::Result<Connection> {
    let mut connection = tls.dial(&addr.to_string(), expect).await?;
    echo(&mut connection).await?;
    Ok(connection)
}

/// A leaf signed by the CA of `pki` with any names one likes.
fn forge(pki: &Pki, stem: &str, sans: &[&str]) -> TlsFiles {
    let read = |name: &str| std::fs::read_to_string(pki.dir().join(name)).unwrap();
    let ca_key = KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), ca_key).unwrap();
    let mut params = CertificateParams::default();
    for san in sans {
        params.subject_alt_names.push(SanType::URI((*san).try_into().unwrap()));
    }
    let key = KeyPair::generate().unwrap();
    let cert = params.signed_by(&key, &issuer).unwrap();
    let path = |ext: &str| pki.dir().join(format!("{stem}.{ext}"));
    std::fs::write(path("crt"), cert.pem()).unwrap();
    std::fs::write(path("key"), key.serialize_pem()).unwrap();
    TlsFiles {
        cert: path("crt"),
        key: path("key"),
        ca: pki.dir().join("bundle.crt"),
        revoked: None,
        trust: Some(TRUST.to_owned()),
    }
}

#[tokio::test]
async fn a_client_of_the_same_ca_is_let_in_and_named() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let (addr, mut peers) = serve(&node, AcceptLimits::default()).await;
    talk(&client, addr, &ExpectPeer::Node(NodeId(1))).await.unwrap();
    let peer = peers.recv().await.unwrap();
    assert_eq!(peer.principal, Ok(Principal::new(AccessRole::Client, "app")));
    assert_eq!(&*peer.spiffe, format!("spiffe://{TRUST}/client/app"));
    assert_eq!(peer.fingerprint.len(), 64);
    assert_eq!(node.stats().accepted(), 1);
    eventually("it is closed", || node.stats().open() == 0).await;
}

#[tokio::test]
async fn a_peer_of_another_ca_is_refused_by_either_side() {
    let (ours, theirs) = (Pki::new(), Pki::new());
    let node = ours.tls(AccessRole::Node, "1");
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let stranger = theirs.tls(AccessRole::Client, "app");
    assert!(talk(&stranger, addr, &ExpectPeer::AnyNode).await.is_err());
    // One that trusts our CA is stopped by the server.
    let mut files = theirs.files(AccessRole::Client, "app");
    files.ca = ours.dir().join("bundle.crt");
    let stranger = Tls::load(files).unwrap();
    assert!(talk(&stranger, addr, &ExpectPeer::AnyNode).await.is_err());
    eventually("both are counted", || node.stats().failed() == 2).await;
    assert_eq!(node.stats().accepted(), 0);
}

#[tokio::test]
async fn only_the_node_that_was_dialled_may_answer() {
    let pki = Pki::new();
    let client = pki.tls(AccessRole::Node, "2");
    let (addr, _peers) = serve(&pki.tls(AccessRole::Node, "1"), AcceptLimits::default()).await;
    assert!(talk(&client, addr, &ExpectPeer::Node(NodeId(1))).await.is_ok());
    assert!(talk(&client, addr, &ExpectPeer::Node(NodeId(3))).await.is_err());
    assert!(talk(&client, addr, &ExpectPeer::Node(NodeId(11))).await.is_err());
    // A client's certificate of the right CA is no node's.
    let (addr, _peers) = serve(&pki.tls(AccessRole::Client, "1"), AcceptLimits::default()).await;
    assert!(talk(&client, addr, &ExpectPeer::AnyNode).await.is_err());
}

#[tokio::test]
async fn a_certificate_with_no_or_two_or_a_foreign_spiffe_uri_is_no_principal() {
    let pki = Pki::new();
    let (one, two) = (format!("spiffe://{TRUST}/client/a"), format!("spiffe://{TRUST}/admin/b"));
    let cases: [(&str, &[&str]); 4] = [
        ("none", &[]),
        ("two", &[&one, &two]),
        ("foreign", &["spiffe://other.example/admin/x"]),
        ("role", &["spiffe://test.example/king/x"]),
    ];
    let mut request = CertificateRequest::new(AccessRole::Node, "1");
    request.names = vec!["localhost".to_owned()];
    issue(pki.dir(), &request).unwrap();
    let node = pki.tls(AccessRole::Node, "1");
    let (addr, mut peers) = serve(&node, AcceptLimits::default()).await;
    for (stem, sans) in cases {
        let files = forge(&pki, stem, sans);
        // Regent itself does not even load such a certificate, so the handshake is done by hand.
        assert!(matches!(Tls::load(files.clone()), Err(TlsError::Content { .. })), "{stem}");
        let mut stream = raw_client(&files, addr).await;
        stream.write_all(b"x").await.unwrap();
        let peer = peers.recv().await.unwrap();
        assert!(peer.principal.is_err(), "{stem}: {:?}", peer.principal);
    }
}

/// A TLS client that checks nothing of what Regent's own checks.
async fn raw_client(
    files: &TlsFiles,
    addr: SocketAddr,
) -> tokio_rustls::client::TlsStream<TcpStream> {
    use rustls_pki_types::pem::PemObject;
    use rustls_pki_types::{CertificateDer, PrivateKeyDer};
    use tokio_rustls::rustls::{ClientConfig, RootCertStore, version::TLS13};
    let mut roots = RootCertStore::empty();
    for ca in CertificateDer::pem_file_iter(&files.ca).unwrap() {
        roots.add(ca.unwrap()).unwrap();
    }
    let chain = CertificateDer::pem_file_iter(&files.cert).unwrap().map(|c| c.unwrap()).collect();
    let mut config = ClientConfig::builder_with_provider(crate::tls::crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&files.key).unwrap())
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tcp = TcpStream::connect(addr).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap()
}

#[tokio::test]
async fn without_a_client_certificate_nobody_gets_in() {
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;
    use tokio_rustls::rustls::{ClientConfig, RootCertStore, version::TLS13};
    let pki = Pki::new();
    let mut request = CertificateRequest::new(AccessRole::Node, "1");
    request.names = vec!["localhost".to_owned()];
    issue(pki.dir(), &request).unwrap();
    let node = pki.tls(AccessRole::Node, "1");
    let (addr, mut peers) = serve(&node, AcceptLimits::default()).await;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(pki.dir().join("bundle.crt")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(crate::tls::crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tcp = TcpStream::connect(addr).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    // TLS 1.3: the client is done before the server has looked; the refusal comes with the first
    // byte that is read.
    let mut stream = connector.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
    let _ = stream.write_all(b"x").await;
    let mut byte = [0];
    assert!(stream.read_exact(&mut byte).await.is_err());
    assert!(peers.try_recv().is_err());
}

#[tokio::test]
async fn no_handshake_is_computed_for_a_client_that_has_already_left() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let config = client.current().client(&ExpectPeer::AnyNode);
    let mut handshake =
        tokio_rustls::rustls::ClientConnection::new(config, addr.ip().into()).unwrap();
    // These calls block, so the server's task does not run until the client has left.
    let mut tcp = std::net::TcpStream::connect(addr).unwrap();
    handshake.write_tls(&mut tcp).unwrap();
    tcp.shutdown(std::net::Shutdown::Write).unwrap();
    tcp.set_nonblocking(true).unwrap();
    let answer = TcpStream::from_std(tcp).unwrap().read(&mut [0]).await;
    assert!(!matches!(answer, Ok(1..)), "the server sent its part of the handshake");
}

#[tokio::test]
async fn silent_peers_delay_nobody_and_are_dropped_at_the_deadline() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let deadline = Duration::from_secs(2);
    let limits = AcceptLimits { connections: 100, handshakes: 2, deadline };
    let (addr, _peers) = serve(&node, limits).await;
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(addr).await.unwrap());
    }
    let begun = Instant::now();
    talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    assert!(begun.elapsed() < deadline, "{:?}", begun.elapsed());
    for mut stream in silent {
        let end = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut [0])).await;
        assert!(!matches!(end.unwrap(), Ok(1..)));
    }
}

#[tokio::test]
async fn peers_that_begin_and_do_not_go_on_delay_nobody_for_long() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let deadline = Duration::from_secs(20);
    let limits = AcceptLimits { connections: 100, handshakes: 4, deadline };
    let (addr, _peers) = serve(&node, limits).await;
    let mut stuck = Vec::new();
    for _ in 0..16 {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        // The first byte of a handshake.
        stream.write_all(&[22]).await.unwrap();
        stuck.push(stream);
    }
    let begun = Instant::now();
    talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    assert!(begun.elapsed() < deadline / 2, "{:?}", begun.elapsed());
}

#[tokio::test]
async fn a_connection_above_the_limit_is_closed_at_once_and_counted() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let limits = AcceptLimits { connections: 1, ..AcceptLimits::default() };
    let (addr, _peers) = serve(&node, limits).await;
    let first = talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    assert!(talk(&client, addr, &ExpectPeer::AnyNode).await.is_err());
    assert_eq!(node.stats().over_limit(), 1);
    drop(first);
    eventually("the place is free again", || node.open_connections() == 0).await;
    talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
}

#[tokio::test]
async fn a_rotation_refuses_no_call_and_then_ends_connections_of_the_old_ca() {
    let pki = Pki::new();
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let mut old = talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    for step in [CaRotationStep::Begin, CaRotationStep::Switch] {
        rotate(pki.dir(), step).unwrap();
        // Either may see the files first.
        assert!(node.reload().unwrap());
        talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
        assert!(client.reload().unwrap());
        talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
        echo(&mut old).await.unwrap();
    }
    rotate(pki.dir(), CaRotationStep::Finish).unwrap();
    assert!(node.reload().unwrap());
    assert!(echo(&mut old).await.is_err(), "it was let in by a CA that is gone");
    talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    assert!(!node.reload().unwrap(), "nothing changed since");
    assert_eq!((node.stats().reloads(), node.stats().failed_reloads()), (3, 0));
}

#[tokio::test]
async fn a_revoked_identity_loses_its_open_connection_and_gets_no_new_one() {
    let pki = Pki::new();
    let node = pki.tls(AccessRole::Node, "1");
    let (eve, bob) = (pki.tls(AccessRole::Client, "eve"), pki.tls(AccessRole::Client, "bob"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let mut of_eve = talk(&eve, addr, &ExpectPeer::AnyNode).await.unwrap();
    let mut of_bob = talk(&bob, addr, &ExpectPeer::AnyNode).await.unwrap();
    // Nothing is read or written when it happens: the end must not wait for traffic.
    let waiting = tokio::spawn(async move { of_eve.read(&mut [0]).await });
    let watcher = tokio::spawn(Arc::clone(&node).watch_files(Duration::from_millis(10)));
    // Saved by an editor that puts a mark in front, with a comment in Latin-1.
    let entry = format!("\u{feff}spiffe://{TRUST}/client/eve # gone to M");
    let list = [entry.as_bytes(), b"\xfcnchen\n"].concat();
    std::fs::write(pki.dir().join("revoked"), list).unwrap();
    let end = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    assert!(!matches!(end, Ok(1..)), "{end:?}");
    echo(&mut of_bob).await.unwrap();
    assert!(talk(&eve, addr, &ExpectPeer::AnyNode).await.is_err());
    eventually("both are counted", || node.stats().revoked() == 2).await;
    watcher.abort();
}

#[tokio::test]
async fn the_dialling_side_ends_its_connection_to_a_revoked_node() {
    let pki = Pki::new();
    let (one, two) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Node, "2"));
    let (addr, _peers) = serve(&one, AcceptLimits::default()).await;
    let mut open = talk(&two, addr, &ExpectPeer::Node(NodeId(1))).await.unwrap();
    std::fs::write(pki.dir().join("revoked"), format!("spiffe://{TRUST}/node/1\n")).unwrap();
    assert!(two.reload().unwrap());
    assert!(echo(&mut open).await.is_err());
    assert!(talk(&two, addr, &ExpectPeer::Node(NodeId(1))).await.is_err());
}

#[tokio::test]
async fn a_corrected_identity_ends_open_connections_and_a_renewed_one_does_not() {
    let pki = Pki::new();
    let (node, eve) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "eve"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let mut open = talk(&eve, addr, &ExpectPeer::AnyNode).await.unwrap();
    let issue = |name: &str| {
        let request = crate::pki::CertificateRequest {
            force: true,
            ..crate::pki::CertificateRequest::new(AccessRole::Client, name)
        };
        crate::pki::issue(pki.dir(), &request).unwrap()
    };
    let own = issue("eve");
    assert!(eve.reload().unwrap());
    echo(&mut open).await.unwrap();
    let other = issue("bob");
    std::fs::rename(other.cert, own.cert).unwrap();
    std::fs::rename(other.key, own.key).unwrap();
    assert!(eve.reload().unwrap());
    assert!(echo(&mut open).await.is_err());
    talk(&eve, addr, &ExpectPeer::AnyNode).await.unwrap();
}

#[tokio::test]
async fn a_deny_list_that_goes_away_lifts_nothing_and_is_missed() {
    let pki = Pki::new();
    let (node, eve) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "eve"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    assert!(!node.reload().unwrap() && node.problem().is_none(), "it need not be there");
    let list = pki.dir().join("revoked");
    std::fs::write(&list, format!("spiffe://{TRUST}/client/eve\n")).unwrap();
    assert!(node.reload().unwrap() && node.problem().is_none());
    std::fs::remove_file(&list).unwrap();
    assert!(!node.reload().unwrap());
    assert!(node.problem().is_some_and(|why| why.contains("is gone")));
    assert!(talk(&eve, addr, &ExpectPeer::AnyNode).await.is_err());
    std::fs::write(&list, "nonsense\n").unwrap();
    node.reload().unwrap_err();
    assert!(node.problem().is_some_and(|why| why.contains("line 1")));
    assert!(talk(&eve, addr, &ExpectPeer::AnyNode).await.is_err());
    std::fs::write(&list, "").unwrap();
    assert!(node.reload().unwrap() && node.problem().is_none());
    talk(&eve, addr, &ExpectPeer::AnyNode).await.unwrap();
}

#[tokio::test]
async fn files_that_cannot_be_used_change_nothing() {
    let pki = Pki::new();
    let files = pki.files(AccessRole::Node, "1");
    let (node, client) = (pki.tls(AccessRole::Node, "1"), pki.tls(AccessRole::Client, "app"));
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    let mut open = talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    let good = |path: &Path| std::fs::read(path).unwrap();
    let revoked = files.revoked.clone().unwrap();
    std::fs::write(&revoked, "").unwrap();
    for path in [&files.cert, &files.key, &files.ca, &revoked] {
        let before = good(path);
        std::fs::write(path, "not a thing\n").unwrap();
        let problem = format_error_chain(&node.reload().unwrap_err());
        assert!(problem.contains(&path.display().to_string()), "{problem}");
        talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
        echo(&mut open).await.unwrap();
        std::fs::write(path, before).unwrap();
    }
    // A key that does not fit, as between the two writes of a reissue.
    let other = pki.files(AccessRole::Node, "2");
    let before = good(&files.key);
    std::fs::copy(&other.key, &files.key).unwrap();
    assert!(matches!(node.reload(), Err(TlsError::Unusable { .. })));
    std::fs::write(&files.key, before).unwrap();
    assert!(!node.reload().unwrap());
    assert_eq!((node.stats().reloads(), node.stats().failed_reloads()), (0, 5));
    std::fs::remove_file(&files.ca).unwrap();
    let problem = Tls::load(files).unwrap_err();
    assert!(problem.to_string().contains("bundle.crt"), "{problem}");
}

/// A client's files with an intermediate authority in the chain, and that authority's certificate.
fn below_intermediate(
    pki: &Pki,
    change: impl Fn(&mut CertificateParams),
) -> (TlsFiles, rcgen::Certificate) {
    let read = |name: &str| std::fs::read_to_string(pki.dir().join(name)).unwrap();
    let root =
        Issuer::from_ca_cert_pem(&read("ca.crt"), KeyPair::from_pem(&read("ca.key")).unwrap())
            .unwrap();
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "team");
    let middle = params.signed_by(&key, &root).unwrap();
    let (issuer, key) = (Issuer::new(params, key), KeyPair::generate().unwrap());
    let mut params = CertificateParams::default();
    params
        .subject_alt_names
        .push(SanType::URI(format!("spiffe://{TRUST}/client/x").try_into().unwrap()));
    change(&mut params);
    let files = pki.files(AccessRole::Client, "x");
    std::fs::write(&files.cert, params.signed_by(&key, &issuer).unwrap().pem() + &middle.pem())
        .unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    (files, middle)
}

#[tokio::test]
async fn a_denied_intermediate_authority_denies_the_certificates_below_it() {
    let pki = Pki::new();
    let (files, middle) = below_intermediate(&pki, |_| {});
    let (node, client) = (pki.tls(AccessRole::Node, "1"), Tls::load(files).unwrap());
    let (addr, _peers) = serve(&node, AcceptLimits::default()).await;
    talk(&client, addr, &ExpectPeer::AnyNode).await.unwrap();
    let root = parse_certificate(&material::chain(&pki.dir().join("ca.crt")).unwrap()[0]).unwrap();
    let list = format!(
        "serial={}\n{}\n",
        parse_certificate(middle.der()).unwrap().serial,
        root.fingerprint
    );
    std::fs::write(pki.dir().join("revoked"), list).unwrap();
    assert!(node.reload().unwrap());
    assert!(talk(&client, addr, &ExpectPeer::AnyNode).await.is_err());
    assert!(node.problem().unwrap().contains("matches a CA certificate in"));
}

#[test]
fn a_certificate_that_peers_would_refuse_is_reported_as_defective() {
    let pki = Pki::new();
    let defects = |files| Tls::load(files).unwrap().defects();
    let with = |change: fn(&mut CertificateParams)| defects(below_intermediate(&pki, change).0);
    assert_eq!((with(|_| {}), defects(pki.files(AccessRole::Node, "1"))), (vec![], vec![]));
    let expired = with(|it| it.not_after = rcgen::date_time_ymd(2020, 1, 1));
    assert!(expired[0].is_certain && expired[0].text.contains("expired"), "{expired:?}");
    let server =
        with(|it| it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth]);
    assert!(server[0].is_certain && server[0].text.contains("key usage"), "{server:?}");
    let other = Pki::new();
    for (role, is_certain) in [(AccessRole::Node, true), (AccessRole::Client, false)] {
        let foreign =
            defects(TlsFiles { ca: pki.dir().join("bundle.crt"), ..other.files(role, "1") });
        assert!(
            foreign[0].is_certain == is_certain && foreign[0].text.contains("not signed by any CA")
        );
    }
}

#[test]
fn pem_files_are_read_as_editors_save_them_and_an_encrypted_key_is_named() {
    let (pki, other) = (Pki::new(), Pki::new());
    let (files, read) =
        (pki.files(AccessRole::Node, "1"), |path: &Path| std::fs::read_to_string(path).unwrap());
    let joined = read(&other.dir().join("ca.crt")).trim_end().to_owned() + &read(&files.ca);
    std::fs::write(&files.ca, joined).unwrap();
    for path in [&files.cert, &files.key, &files.ca] {
        std::fs::write(path, format!("\u{feff}{}", read(path))).unwrap();
    }
    assert_eq!(material::chain(&files.ca).unwrap().len(), 2);
    assert_eq!(Tls::load(files.clone()).unwrap().defects(), []);
    std::fs::write(&files.key, read(&files.key).replace("PRIVATE", "ENCRYPTED PRIVATE")).unwrap();
    assert!(Tls::load(files).unwrap_err().to_string().contains("the key is encrypted"));
}

#[tokio::test]
async fn a_public_port_serves_a_certificate_that_comes_late_and_outlasts_a_broken_renewal() {
    let pki = Pki::new();
    let mut request = CertificateRequest::new(AccessRole::Node, "1");
    request.names = vec!["localhost".to_owned()];
    issue(pki.dir(), &request).unwrap();
    let (files, cert) = (pki.files(AccessRole::Node, "1"), pki.dir().join("late.crt"));
    let tls = PublicTls::new(&cert, &files.key);
    assert!(PublicTls::config_error(&cert, &files.key).is_some());
    assert!(tls.accept(tokio::io::duplex(64).0).await.is_err());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for text in [std::fs::read(&files.cert).unwrap(), b"half a file".to_vec()] {
        std::fs::write(&cert, text).unwrap();
        tokio::time::sleep(WATCH_INTERVAL).await;
        let accept = async { tls.accept(listener.accept().await.unwrap().0).await };
        let (served, _client) =
            tokio::join!(accept, raw_client(&files, listener.local_addr().unwrap()));
        assert!(served.is_ok());
    }
}
