//! Tests Rust, Python and JavaScript clients: the election calls (campaign, proclaim and observe)
//! and the error details of a refused call.

use std::process::Command;

use regent_core::id::Revision;
use regent_core::lease::EpochGuard;
use regent_rpc::client::{CampaignOptions, Seen, Session, SessionOptions};
use regent_rpc::convert::common::{Freshness, From};
use regent_rpc::convert::election::ObserveScope;

use crate::cluster::{Cluster, election};

#[path = "../../docs/examples/client.rs"]
mod example;

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_in_rust_run_as_their_page_prints_them() {
    for block in include_str!("../../docs/rust.md").split("```rust\n").skip(1) {
        let code = block.split("```").next().unwrap();
        assert!(include_str!("../../docs/examples/client.rs").contains(code), "{code}");
    }
    let cluster = Cluster::up("rust-page", 3).await;
    let (endpoints, pki) = (cluster.lab.endpoints(), cluster.lab.certificates());
    let client = example::connect(&endpoints, pki.ca, pki.admin.cert, pki.admin.key).unwrap();
    let mut resource = EpochGuard::new();
    example::lead(&client, &mut resource).await.unwrap();
    assert_ne!(resource, EpochGuard::new());
    let orders = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/orders.toml");
    assert!(cluster.verb(&["services", "apply", "-f", orders]).status.success());
    let has_none = async || matches!(example::primary(&client, "orders").await, Ok(None));
    crate::cluster::until("a service without agents has no primary", has_none).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rust_client_campaigns_proclaims_and_observes() {
    let cluster = Cluster::up("rust-client", 3).await;
    let job = election("job");
    let one = Session::open(&cluster.client("client"), SessionOptions::default()).await.unwrap();
    let lease = one.campaign(&job, b"one", CampaignOptions::default()).await.unwrap();
    assert!(lease.is_held());

    let watching = cluster.client("client");
    let mut watch = watching.observe(ObserveScope::One(job.clone()), From::Snapshot);
    let two = Session::open(&cluster.client("client"), SessionOptions::default()).await.unwrap();
    let waiting = {
        let (two, job) = (two.clone(), job.clone());
        tokio::spawn(async move { two.campaign(&job, b"two", CampaignOptions::default()).await })
    };
    lease.proclaim(b"one again").await.unwrap();
    let first = lease.epoch();
    let mut values: Vec<Vec<u8>> = Vec::new();
    let mut last = Revision(0);
    let mut resigning = Some(lease);
    while values.last().is_none_or(|v| v != b"two") {
        let seen = tokio::time::timeout(crate::cluster::PATIENCE, watch.next()).await;
        if let Seen::Change(change) = seen.expect("no change came").unwrap() {
            assert!(change.revision >= last.0, "S12: {} after {last}", change.revision);
            last = Revision(change.revision);
            let row = change.election.unwrap();
            let queued = !row.queue.is_empty();
            if let Some(holder) = row.holder {
                values.push(holder.value.to_vec());
            }
            if queued
                && values.last().is_some_and(|v| v == b"one again")
                && let Some(lease) = resigning.take()
            {
                lease.resign().await.unwrap();
            }
        }
    }
    let won = waiting.await.unwrap().unwrap();
    assert!(won.epoch() > first, "S3");
    assert!(won.is_held());
    let seen = watching.leader(&job, Freshness::Linearizable).await.unwrap();
    assert_eq!(&seen.election.unwrap().holder.unwrap().value[..], b"two");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_python_client_campaigns_proclaims_and_observes_over_mtls() {
    let cluster = Cluster::up("python-client", 3).await;
    let root = env!("CARGO_MANIFEST_DIR");
    let python = format!("{root}/target/tools/venv/bin/python");
    let certificates = cluster.lab.certificates();
    let endpoint = cluster.lab.nodes[1].grpc.clone();
    let out = tokio::task::spawn_blocking(move || {
        Command::new(&python)
            .arg(format!("{root}/tests/it/python/election.py"))
            .arg(format!("{root}/proto"))
            .arg(endpoint)
            .arg(certificates.ca)
            .arg(certificates.client.cert)
            .arg(certificates.client.key)
            .arg("localhost")
            .arg("python/job")
            .output()
            .unwrap_or_else(|e| panic!("{python}: {e}; run `make setup` first"))
    })
    .await
    .unwrap();
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(out.status.success(), "{text}{}", String::from_utf8_lossy(&out.stderr));
    let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    let services = last["services"].as_array().unwrap();
    for public in ["Election", "Topology", "Cluster", "Audit"] {
        assert!(services.contains(&format!("regent.v1.{public}Service").into()), "{last}");
    }
    let serving = last["serving"].as_object().unwrap();
    assert_eq!(serving.len(), 3, "{last}");
    assert!(serving.values().all(|status| status == "SERVING"), "{last}");
    assert_eq!(last["leader_value"], "second");
    assert!(last["seen"].to_string().contains("second"));
    assert_eq!(last["after_resign"], "FAILED_PRECONDITION", "a stale epoch was not refused");
}

/// It leads an election, works for five seconds, and resigns.
#[tokio::test(flavor = "multi_thread")]
async fn the_example_in_javascript_campaigns_holds_and_resigns() {
    let cluster = Cluster::up("examples", 3).await;
    let root = env!("CARGO_MANIFEST_DIR");
    let pki = cluster.lab.certificates();
    let mut node = Command::new("node");
    node.env("NODE_PATH", format!("{root}/target/tools/node/node_modules"))
        .args([format!("{root}/docs/examples/campaign.js"), format!("{root}/proto")])
        .arg("js/job")
        .args([&pki.ca, &pki.client.cert, &pki.client.key])
        .args(cluster.lab.endpoints());
    let out = tokio::task::spawn_blocking(move || node.output()).await.unwrap();
    let out = out.unwrap_or_else(|e| panic!("node: {e}; run `make setup` first"));
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(out.status.success(), "{text}{}", String::from_utf8_lossy(&out.stderr));
    let epochs: Vec<_> =
        text.lines().filter_map(|line| line.split("under epoch ").nth(1)).collect();
    assert!(epochs.len() == 10 && epochs.iter().all(|one| *one == epochs[0]), "{text}");
    let reader = cluster.client("client");
    let left = reader.leader(&election("js/job"), Freshness::Linearizable).await.unwrap();
    assert!(left.election.unwrap().holder.is_none(), "it has resigned");
}

/// Details that are no `google.rpc.Status` with the code of the call make a client in Go see INTERNAL, and
/// `grpc_status` in Python raise.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_other_languages_read_why_a_call_was_refused_and_where_the_leader_is() {
    let cluster = Cluster::up("refusals", 3).await;
    let root = env!("CARGO_MANIFEST_DIR");
    let tools = format!("{root}/target/tools");
    let leader = cluster.leader().await;
    let other = &cluster.lab.nodes.iter().find(|node| node.id != leader).unwrap().grpc;
    let pki = cluster.lab.certificates();
    for (program, script) in [
        (format!("{tools}/venv/bin/python"), "python/refusal.py"),
        ("node".to_owned(), "node/refusal.js"),
    ] {
        let out = Command::new(&program)
            .env("NODE_PATH", format!("{tools}/node/node_modules"))
            .arg(format!("{root}/tests/it/{script}"))
            .arg(format!("{root}/proto"))
            .arg(other)
            .args([&pki.ca, &pki.admin.cert, &pki.admin.key])
            .arg("localhost")
            .output()
            .unwrap_or_else(|e| panic!("{program}: {e}; run `make setup` first"));
        let text = String::from_utf8_lossy(&out.stdout).into_owned();
        assert!(out.status.success(), "{script}: {text}{}", String::from_utf8_lossy(&out.stderr));
        let said: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(said["code"], "UNAVAILABLE", "{script}: {said}");
        assert_eq!(said["reason"], "NOT_LEADER", "{script}: {said}");
        let address = cluster.lab.coordinator(leader).unwrap().grpc.as_str();
        assert_eq!(said["leader"], address, "{script}: {said}");
    }
}
