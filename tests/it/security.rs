//! Tests mTLS, permissions and CA rotation with real processes and certificates.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use regent_core::command::Expect;
use regent_core::id::Locality;
use regent_lab::process::ProcessSignal;
use regent_rpc::client::{CampaignOptions, Seen, Session, SessionOptions};
use regent_rpc::convert::common::{Freshness, From};
use regent_rpc::convert::election::ObserveScope;
use regent_rpc::tls::Tls;

use crate::cluster::{Cluster, PATIENCE, REGENT, election, until};
use crate::follow::Follow;
use crate::writers::Writers;

#[tokio::test(flavor = "multi_thread")]
async fn what_a_role_may_not_do_is_refused_and_kept_in_the_audit_chain() {
    let cluster = Cluster::up("rights", 3).await;
    let client = cluster.client("client");
    let refused = client
        .put_election(&election("x"), &Locality::default(), Expect::Any)
        .await
        .expect_err("a client must not set preferences");
    assert!(refused.to_string().contains("elections.write"), "{refused}");
    until("the refusal in the audit chain", async || {
        let list = cluster.json(&["audit", "list"]);
        list.to_string().contains("elections.write") && list.to_string().contains("refused")
    })
    .await;
    let out = cluster.verb(&["audit", "verify"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_in_order_records_its_last_refusals() {
    let mut cluster = Cluster::up("last-refusals", 3).await;
    for id in 1..=3 {
        let (node, name) = (cluster.lab.coordinator(id).unwrap(), format!("refused-at-{id}"));
        let refused = cluster
            .client_of("client", std::slice::from_ref(&node.grpc))
            .put_election(&election(&name), &Locality::default(), Expect::Any)
            .await
            .expect_err("a client must not set preferences");
        assert!(refused.to_string().contains("elections.write"), "{refused}");
        cluster.signal(id, ProcessSignal::Terminate);
        assert!(node.process.as_ref().unwrap().wait_for_exit(PATIENCE).await);
        cluster.restart(id);
        cluster.ready().await;
        until(&name, async || {
            String::from_utf8_lossy(&cluster.verb(&["audit", "list"]).stdout).contains(&name)
        })
        .await;
    }
}

/// Files below `dir` that others than their owner can reach and read.
fn readable_by_others(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let open = std::fs::metadata(&path).unwrap().permissions().mode() & 0o077 != 0;
        match path.is_dir() {
            true if open => readable_by_others(&path, found),
            false if open => found.push(path),
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_keeps_and_what_it_hands_over_is_for_its_owner_alone() {
    let cluster = Cluster::up("private", 1).await;
    let dir = cluster.scratch.path();
    for (verb, name) in [(&["backup"][..], "all.backup"), (&["audit", "export"], "audit.jsonl")] {
        let file = dir.join(name);
        let args = [verb, &["--file", file.to_str().unwrap()]].concat();
        let out = cluster.verb(&args);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600, "{name}");
    }
    let mut found = Vec::new();
    readable_by_others(&cluster.lab.nodes[0].data_dir, &mut found);
    assert!(found.is_empty(), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_that_fails_leaves_the_earlier_one() {
    let cluster = Cluster::up("export", 1).await;
    let file = cluster.scratch.path().join("audit.jsonl");
    let export = ["audit", "export", "--file", file.to_str().unwrap()];
    assert!(cluster.verb(&export).status.success());
    let earlier = std::fs::read_to_string(&file).unwrap();
    assert!(!earlier.is_empty());
    cluster.kill(1).await;
    let failed = cluster.verb(&[&export[..], &["--timeout", "200ms"]].concat());
    let said = String::from_utf8_lossy(&failed.stderr);
    assert!(!failed.status.success() && said.contains("audit log"), "{said}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), earlier);

    // A shell's `>` leaves an empty file instead.
    for (text, code) in [(format!("\u{feff}{earlier}\n"), 0), (String::new(), 1)] {
        std::fs::write(&file, text).unwrap();
        let out = cluster.verb(&["audit", "verify", "--file", file.to_str().unwrap()]);
        assert_eq!(out.status.code(), Some(code), "{}", String::from_utf8_lossy(&out.stderr));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_that_denies_no_certificate_fails_the_check_and_no_start() {
    let mut cluster = Cluster::up("idle-line", 1).await;
    let node = cluster.lab.nodes[0].clone();
    let list = regent_node::config::NodeConfig::load(&node.config).unwrap().tls.revoked.unwrap();
    std::fs::write(list, "spiffe://elsewhere/operator/bob\n").unwrap();
    let check = cluster.verb(&["server", "--check", "--config", node.config.to_str().unwrap()]);
    let said = String::from_utf8_lossy(&check.stderr);
    assert!(check.status.code() == Some(2) && said.contains("line 1 cannot match any"), "{said}");
    cluster.kill(node.id).await;
    let _own = crate::own::Own::instead(&mut cluster, node.id);
    crate::cluster::until("the warning", async || {
        String::from_utf8_lossy(&cluster.verb(&["status"]).stdout)
            .contains("line 1 cannot match any")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn can_says_no_for_an_identity_on_the_deny_list() {
    let cluster = Cluster::up("can-denied", 1).await;
    let tls = regent_node::config::NodeConfig::load(&cluster.lab.nodes[0].config).unwrap().tls;
    let can =
        || cluster.verb(&["can", "pause", "orders", "--identity", "operator/bob"]).status.code();
    assert_eq!(can(), Some(0));
    std::fs::write(tls.revoked.unwrap(), "spiffe://lab.regent/operator/bob\n").unwrap();
    crate::cluster::until("the answer no", async || can() == Some(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_is_rotated_under_load_without_a_failed_call_or_a_lost_lease() {
    let cluster = Cluster::up("rotate", 3).await;
    let endpoints = cluster.lab.endpoints();
    // Four writers with files of their own, as four processes have them.
    let files: Vec<_> = (0..4).map(|_| cluster.tls("admin")).collect();
    let open = |tls: &Arc<Tls>| cluster.client_with(Arc::clone(tls), &endpoints);
    let writers = Writers::of(files.iter().map(open));
    // A lease of a library's client, one of a verb, and a watch that sees both.
    let holder = cluster.tls("client");
    let session = Session::open(&open(&holder), SessionOptions::default()).await.unwrap();
    let lease = session.campaign(&election("held"), b"", CampaignOptions::default()).await.unwrap();
    let watcher = cluster.tls("auditor");
    let mut watch = open(&watcher).observe(ObserveScope::All, From::Snapshot);
    let log = cluster.scratch.path().join("campaign.log");
    let campaign = ["election", "campaign", "verb", "--hold"];
    let mut verb = Follow::logged(&cluster, &campaign, &log);
    let held = verb.line(|line| line["event"] == "held");

    let read_again = |log: &Path| {
        let text = std::fs::read_to_string(log).unwrap();
        u64::try_from(text.matches("certificates were reloaded").count()).unwrap()
    };
    let pki = cluster.lab.pki_dir();
    let check =
        |dir: &Path| cluster.json(&["pki", "rotate", "check", "--dir", dir.to_str().unwrap()]);
    // The bundle of this copy reaches no node.
    let copy = cluster.scratch.path().join("authority");
    assert!(
        std::process::Command::new("cp").arg("-r").args([&pki, &copy]).status().unwrap().success()
    );
    let rotate = |step| cluster.verb(&["pki", "rotate", step, "--dir", copy.to_str().unwrap()]);
    assert!(rotate("begin").status.success());
    for (step, code) in [("check", 1), ("switch", 0)] {
        let out = rotate(step);
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(
            out.status.code() == Some(code) && said.contains("node 1, node 2, node 3"),
            "{said}"
        );
    }
    for (steps, step) in (1..).zip(["begin", "switch", "finish"]) {
        let out = std::process::Command::new(REGENT)
            .args(["pki", "rotate", step, "--dir", pki.to_str().unwrap()])
            .output()
            .unwrap();
        assert!(out.status.success(), "{step}: {}", String::from_utf8_lossy(&out.stderr));
        // A step is done when every process has read its files again, which each does by itself.
        until("every process to read its files again", async || {
            let here = files.iter().chain([&holder, &watcher]);
            here.map(|tls| tls.stats().reloads()).all(|count| count >= steps)
                && cluster.lab.nodes.iter().all(|node| read_again(&node.log) >= steps)
                && read_again(&log) >= steps
        })
        .await;
        assert_eq!(check(&pki)["loaded"].as_array().unwrap().len(), 3, "{step}");
        writers.progress(80).await;
        assert!(lease.is_held(), "{step}: {:?}", session.over());
    }
    let failed = writers.failures().await;
    assert!(failed.is_empty(), "{} calls failed: {:?}", failed.len(), &failed[..1]);
    // Both leases are the ones of the beginning, renewed over connections of the new authority.
    lease.proclaim(b"after").await.unwrap();
    assert!(lease.is_held());
    let shown = cluster.json(&["election", "show", "verb"]);
    assert_eq!(shown["election"]["holder"]["epoch"]["text"], held["epoch"]["text"], "{shown}");
    verb.terminate();
    verb.line(|line| line["event"] == "resigned");
    // The watch went on from one connection to the next, and never began anew.
    let mut restarts = 0;
    loop {
        let next = tokio::time::timeout(PATIENCE, watch.next()).await.unwrap().unwrap();
        restarts += usize::from(next == Seen::Restart);
        if let Seen::Change(change) = next
            && let Some(holder) = change.election.and_then(|row| row.holder)
            && holder.value.as_ref() == b"after"
        {
            break;
        }
    }
    assert_eq!(restarts, 1, "the watch lost its place");
    // A fresh connection works with the new files alone.
    let fresh = cluster.client("admin").with_timeout(PATIENCE);
    fresh.list_elections("mark/", Freshness::Linearizable).await.unwrap();
}
