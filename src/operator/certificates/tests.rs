//! Tests certificate renewal and CA rotation, using the same TLS verifier as real connections.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::authority::{OperatorCa, RotationStep};
use super::secrets::{certificate_spec, parse_seconds};
use super::{CertificateFiles, CertificateRequest, load_mounted_tls, x509};
use crate::coordinator::Coordinator;

const URI: &str = "spiffe://regent.shop/node/1";

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

fn authority(in_use: Option<String>) -> OperatorCa {
    OperatorCa::new(x509::generate_ca("regent.shop", now()).unwrap(), in_use, 1, now())
}

fn files(authority: &OperatorCa, present: Option<&CertificateFiles>) -> CertificateFiles {
    authority
        .issue_or_keep_certificate(present.cloned(), URI, &["10.0.0.1".into()], 900, now())
        .unwrap()
}

fn trusts(verifier: &CertificateFiles, peer: &CertificateFiles) -> bool {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in (CertificateFiles { ca: verifier.ca.clone(), ..peer.clone() }).entries() {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    load_mounted_tls(directory.path()).unwrap().defects().is_empty()
}

/// Runs a rotation from its first step, through the stored form.
fn rotate(mut authority: OperatorCa, first: &CertificateFiles) {
    let mut before = first.clone();
    for step in [RotationStep::Begin, RotationStep::Switch, RotationStep::Finish] {
        authority = OperatorCa::read(&json!({ "data": authority.to_secret_data() })).unwrap();
        assert_eq!(authority.progress.step, step);
        let after = files(&authority, Some(&before));
        assert!(trusts(&before, &after) && trusts(&after, &before), "{step:?}");
        assert_ne!(before.ca, after.ca, "a report must tell the steps apart");
        authority.advance_rotation("regent.shop", 2, now()).unwrap();
        before = after;
    }
    assert!(!trusts(&before, first));
}

#[test]
fn a_certificate_is_issued_again_after_two_thirds_or_for_another_request() {
    let (authority, start) = (authority(None), now());
    let first = authority.issue_or_keep_certificate(None, URI, &[], 900, start).unwrap();
    let stays = |uri, names: &[String], lifetime, age| {
        authority
            .issue_or_keep_certificate(Some(first.clone()), uri, names, lifetime, start + age)
            .unwrap()
            == first
    };
    assert!(stays(URI, &[], 900, 599));
    assert!(!stays(URI, &[], 900, 600));
    assert!(!stays(URI, &[], 180, 0));
    assert!(!stays(URI, &["10.0.0.2".into()], 900, 0));
    assert!(!stays("spiffe://regent.shop/node/57", &[], 900, 0));
}

#[test]
fn pods_that_are_one_step_apart_trust_each_other() {
    let mut authority = authority(None);
    let first = files(&authority, None);
    authority.advance_rotation("regent.shop", 2, now()).unwrap();
    rotate(authority, &first);
}

#[test]
fn a_lost_authority_is_replaced_by_a_rotation() {
    let first = files(&authority(None), None);
    rotate(authority(Some(first.ca.clone())), &first);
}

#[test]
fn a_rotation_begins_on_request_or_by_age_and_waits_for_pods_and_the_pause() {
    let (mut authority, start) = (authority(None), now());
    assert!(!authority.may_advance_rotation(1, true, 60, start));
    assert!(authority.may_advance_rotation(
        1,
        true,
        60,
        start + 7 * parse_seconds("8760h").unwrap()
    ));
    assert!(authority.may_advance_rotation(2, true, 60, start));
    authority.advance_rotation("regent.shop", 2, start).unwrap();
    assert!(!authority.may_advance_rotation(2, true, 60, start + 59));
    assert!(!authority.may_advance_rotation(2, false, 60, start + 600));
    assert!(authority.may_advance_rotation(2, true, 60, start + 60));
}

#[test]
fn cert_manager_is_asked_for_one_uri_and_for_addresses_as_such() {
    let of = Coordinator::example(json!({ "issuerRef": { "name": "own" } }));
    let names = vec!["regent-1".into(), "10.0.0.1".into()];
    let spec = certificate_spec(
        &of,
        &CertificateRequest { names, ..CertificateRequest::for_workload("regent-1", "node/1") },
    );
    assert_eq!((&spec["uris"], &spec["ipAddresses"]), (&json!([URI]), &json!(["10.0.0.1"])));
}
