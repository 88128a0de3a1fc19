//! Tests the audit records that are older than the window kept in the replicated state: lost
//! history files, backups and retention.

use std::path::{Path, PathBuf};
use std::process::Output;

use futures::StreamExt as _;
use futures::stream;
use regent_core::authz::{Permission, Principal};
use regent_core::command::{ClusterCommand, CommandEntry, StateCommand};
use regent_core::limits::MAX_AUDIT_RECORDS_IN_MEMORY;
use regent_core::state::ReplicatedState;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::WallMs;
use regent_rpc::client::Client;
use serde_json::{Value, json};

use crate::cluster::{Cluster, mark, until};
use crate::exhausted::{fill_the_log, newest_snapshot};
use crate::restore::{both, new_config, run, start};

/// Makes `count` audit records.
async fn add_records(admin: &Client, count: usize) {
    let marks = stream::iter(0..count).map(|n| {
        let admin = admin.clone();
        async move { mark(&admin, &format!("mark/{n}")).await }
    });
    let done = marks.buffer_unordered(200).filter(|done| std::future::ready(done.is_ok())).count();
    // Each call has its deadline. One for all of them would measure the machine.
    assert_eq!(done.await, count);
}

/// Fills the window of a backup that is a bare snapshot. That is much faster than calls to a node.
fn fill_the_window(backup: &Path) {
    let mut state = ReplicatedState::decode_snapshot(&std::fs::read(backup).unwrap()).unwrap();
    let act = StateCommand::Cluster(ClusterCommand::RecordAct {
        verb: Permission::MembersWrite,
        resource: "cluster".into(),
        outcome: "done".into(),
        reason: "a test".into(),
    });
    let entry = CommandEntry::new(WallMs(1), Principal::cluster_identity(), None, &act).encode();
    for _ in state.recent_audit_log().head().number..MAX_AUDIT_RECORDS_IN_MEMORY as u64 {
        state.apply(state.revision().next(), &entry);
    }
    assert_eq!(state.recent_audit_log().head().number, MAX_AUDIT_RECORDS_IN_MEMORY as u64);
    std::fs::write(backup, state.encode_snapshot()).unwrap();
}

/// Runs a verb against one node. `lab exec` would ask all nodes of the lab.
fn verb_at(cluster: &Cluster, endpoint: &str, args: &[&str]) -> Output {
    let all = cluster.lab.certificates();
    let [cert, key, ca] = [&all.admin.cert, &all.admin.key, &all.ca].map(|it| it.to_str().unwrap());
    run(&[args, &["--endpoints", endpoint, "--cert", cert, "--key", key, "--ca", ca]].concat())
}

fn json_at(cluster: &Cluster, endpoint: &str, args: &[&str]) -> Value {
    let out = verb_at(cluster, endpoint, &[args, &["-o", "json"]].concat());
    assert!(out.status.success(), "{args:?}: {}", both(&out));
    serde_json::from_slice(&out.stdout).unwrap()
}

/// Takes a backup from one node. Returns the file, and the report of its audit records.
fn back_up(cluster: &Cluster, endpoint: &str, name: &str) -> (PathBuf, Value) {
    let file = cluster.scratch.path().join(name);
    let mut report = json_at(cluster, endpoint, &["backup-state", "-f", file.to_str().unwrap()]);
    (file, report["audit"].take())
}

fn restore(config: &Path, backup: &Path, more: &[&str]) -> (Option<i32>, String) {
    let (config, backup) = (config.to_str().unwrap(), backup.to_str().unwrap());
    let out = run(&[&["restore-state", "--config", config, "--from", backup], more].concat());
    (out.status.code(), both(&out))
}

/// Ends a node, takes its history away, and starts it again.
async fn lose_history(cluster: &mut Cluster, id: u64) {
    cluster.kill(id).await;
    std::fs::remove_dir_all(cluster.lab.coordinator(id).unwrap().data_dir.join("history")).unwrap();
    cluster.restart(id);
}

/// What `audit verify` says, asked of one node.
fn verify(cluster: &Cluster, id: u64, more: &[&str]) -> (Option<i32>, String) {
    let node = &cluster.lab.coordinator(id).unwrap().grpc;
    let out = verb_at(cluster, node, &[&["audit", "verify"], more].concat());
    let text = [out.stdout, out.stderr].concat();
    (out.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_history_is_fetched_from_others_and_what_nobody_has_is_named() {
    let mut cluster = Cluster::up("history", 3).await;
    add_records(&cluster.client("admin"), MAX_AUDIT_RECORDS_IN_MEMORY + 100).await;

    lose_history(&mut cluster, 1).await;
    cluster.ready().await;
    let (_, audit) = back_up(&cluster, &cluster.lab.coordinator(1).unwrap().grpc, "whole");
    assert_eq!((&audit["complete"], &audit["kept_from"]), (&json!(true), &json!(1)), "{audit}");
    let (code, text) = verify(&cluster, 1, &[]);
    assert!(code == Some(0) && text.contains(", 1 to "), "{code:?} {text}");

    // Once there is a snapshot, no node reads the log from its beginning again. Records that are in
    // no history are lost then.
    fill_the_log(&cluster, "large").await;
    until("a snapshot on each node", async || {
        (1..=3).all(|id| !newest_snapshot(&cluster, id).is_empty())
    })
    .await;
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.lab.coordinator(id).unwrap().data_dir.join("history"))
            .unwrap();
        cluster.restart(id);
    }
    cluster.ready().await;
    let mut said = (None, String::new());
    until("an answer", async || {
        said = verify(&cluster, 2, &[]);
        said.0 != Some(3)
    })
    .await;
    let (code, text) = said;
    assert!(code == Some(1) && text.contains("missing: records 1 to "), "{code:?} {text}");
    let last = text.split("records 1 to ").nth(1).unwrap();
    let last: u64 =
        last.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap();
    let (code, text) = verify(&cluster, 2, &["--from", &(last + 1).to_string()]);
    assert_eq!(code, Some(0), "{text}");

    // The state is still saved, and both commands name the records that the file lacks.
    let file = cluster.scratch.path().join("partial");
    let taken = cluster.verb(&["backup-state", "-f", file.to_str().unwrap()]);
    let warning = "warning: the backup is missing records 1 to ";
    assert!(taken.status.success() && both(&taken).contains(warning), "{}", both(&taken));
    let (code, text) = restore(&new_config(&cluster, 9).0, &file, &[]);
    assert!(code == Some(0) && text.contains("INCOMPLETE"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chain_outlives_restores_and_verifies_from_the_anchor_of_a_retention() {
    let cluster = Cluster::up("chain", 1).await;
    // A snapshot of a new cluster's first level has no codes in its records.
    until("the feature level", async || {
        cluster.connections.status(1).await.is_some_and(|it| it.feature_level == FEATURE_LEVEL)
    })
    .await;
    let (bare, _) = back_up(&cluster, &cluster.lab.coordinator(1).unwrap().grpc, "bare");
    let first = cluster.json(&["audit", "list", "--from", "1", "--limit", "1"]);
    cluster.kill(1).await;
    fill_the_window(&bare);
    let (config, endpoint) = new_config(&cluster, 7);
    assert_eq!(restore(&config, &bare, &["--yes"]).0, Some(0));
    let node = start(&cluster, &config, endpoint.clone()).await;
    add_records(&node.client, 150).await;
    let (backup, audit) = back_up(&cluster, &endpoint, "first");
    assert_eq!(audit["complete"], true, "{audit}");
    drop(node);

    let (config, endpoint) = new_config(&cluster, 8);
    let (cut, bytes) = (backup.with_extension("cut"), std::fs::read(&backup).unwrap());
    std::fs::write(&cut, &bytes[..bytes.len() - 1_000]).unwrap();
    let (code, text) = restore(&config, &cut, &["--yes"]);
    assert!(code == Some(2) && text.contains("truncated"), "{text}");
    assert_eq!(restore(&config, &cut, &["--state-only"]).0, Some(0));
    let (code, text) = restore(&config, &backup, &["--yes"]);
    assert_eq!(code, Some(0), "the refused restore has left files: {text}");

    let node = start(&cluster, &config, endpoint.clone()).await;
    let ask = |at: &str, args: &[&str]| json_at(&cluster, at, args);
    assert_eq!(ask(&endpoint, &["audit", "verify"])["first"], 1);
    assert_eq!(ask(&endpoint, &["audit", "list", "--from", "1", "--limit", "1"]), first);
    drop(node);

    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        format!("audit.keep_records = {}\n{text}", MAX_AUDIT_RECORDS_IN_MEMORY + 50),
    )
    .unwrap();
    let node = start(&cluster, &config, endpoint.clone()).await;
    let demanded = verb_at(&cluster, &endpoint, &["audit", "verify", "--from", "1"]);
    let is_explained = both(&demanded).contains("audit.keep_records");
    assert!(demanded.status.code() == Some(1) && is_explained, "{}", both(&demanded));
    let (backup, audit) = back_up(&cluster, &endpoint, "second");
    let kept_from = audit["kept_from"].as_u64().unwrap();
    assert!(audit["complete"] == true && kept_from > 50, "{audit}");
    drop(node);

    // This node has no retention, and must not take the deleted records for lost ones.
    let (config, endpoint) = new_config(&cluster, 9);
    assert_eq!(restore(&config, &backup, &["--yes"]).0, Some(0));
    let _node = start(&cluster, &config, endpoint.clone()).await;
    let verified = ask(&endpoint, &["audit", "verify"]);
    assert_eq!(verified["anchor"]["number"], kept_from - 1, "{verified}");
    let export = cluster.scratch.path().join("export");
    let exported = ask(&endpoint, &["audit", "export", "--file", export.to_str().unwrap()]);
    assert_eq!((&exported["missing"], &exported["kept_from"]), (&json!([]), &json!(kept_from)));
}
