//! Tests recovering the coordinators of a lease-mode service whose primary does not report to the
//! recovered coordinators.

use std::process::Command;
use std::time::Instant;

use regent_core::spec::{ReplicationMode, SurvivalTarget};
use regent_lab::databases::start_agent;
use regent_lab::network::Cut;

use super::cut::{can_cut, last_ack, network};
use super::load::Load;
use super::release::release;
use super::rig::Rig;
use super::timeouts::ttl;
use super::witnesses::holds;
use crate::cluster::{PATIENCE, REGENT, until, within};

fn said(rig: &Rig, words: &[&str]) -> String {
    let out = rig.cluster.verb(words);
    let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    Vec::from_iter(text.split_whitespace()).join(" ")
}

async fn kill_coordinators(rig: &Rig) {
    for node in 1..=3 {
        rig.cluster.kill(node).await;
    }
}

/// Starts the first coordinator again, as the only member of its cluster.
fn recover_quorum(rig: &mut Rig) {
    let mut recover = Command::new(REGENT);
    recover.args(["recover-quorum", "--yes", "--config"]).arg(&rig.cluster.lab.nodes[0].config);
    let recovered = recover.output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    rig.cluster.restart(1);
}

/// Waits for an approval request that is not `earlier`, and returns its number.
async fn next_request(rig: &Rig, earlier: Option<u64>) -> u64 {
    let mut asked = None;
    within(2 * PATIENCE, "an approval request", async || {
        asked = rig.questions().await.pop().and_then(|it| it.approval).map(|it| it.id);
        asked.is_some() && asked != earlier
    })
    .await;
    asked.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_primary_that_holds_is_replaced_only_after_it_has_stopped_and_by_an_approval() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("recovered", ReplicationMode::Lease).await;
    let old = rig.redundant().await;
    rig.declare(|policy| policy.survive = SurvivalTarget::Instance).await;
    holds(&rig, 2).await;
    let load = Load::start(&rig).await;
    let from = Vec::from_iter((1..=3).map(|id| format!("node-{id}")));
    network(&rig)
        .create_partitions(&[Cut { who: rig.name(old).to_string(), from, one_way: false }])
        .unwrap();
    let refuses_deletion =
        async || said(&rig, &["services", "delete", "orders", "--yes"]).contains("still running");
    until("the refusal to delete a service whose primary holds", refuses_deletion).await;

    kill_coordinators(&rig).await;
    recover_quorum(&mut rig);
    let explains = |rig: &Rig, what: &str| said(rig, &["explain", "orders"]).contains(what);
    until("the warning", async || explains(&rig, "instead of removing it")).await;
    let removed = said(&rig, &["instances", "remove", "orders", rig.name(old).as_str(), "--yes"]);
    assert!(removed.contains("is removed"), "{removed}");

    // Release 0.3.0 promoted a standby at the end of this wait.
    let is_over = async || !said(&rig, &["status"]).contains("grant no lease");
    within(2 * PATIENCE, "the end of the wait after the recovery", is_over).await;
    let waited = Instant::now();
    until("more rows", async || last_ack(&load.writer.ledger()) > waited).await;
    assert!(explains(&rig, "is not declared, but it is still running"));
    assert_eq!(rig.role().await.holder, "");

    rig.kill_host(old);
    let fault = Instant::now();
    let asked = next_request(&rig, None).await;
    let screen = said(&rig, &["approvals", "show", "orders"]);
    assert!(screen.contains("no bound is known"), "{screen}");
    rig.cluster.json(&["approve", "orders", &asked.to_string(), "--reason", "off"]);
    assert_ne!(load.resumed(fault, Some(old)).await.host, old);
    load.kept_until_kill(&rig, ttl(), old, fault).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_standby_that_returns_under_the_fence_does_not_pass_for_the_newest_copy() {
    let mut rig = Rig::up("returns", ReplicationMode::Lease).await;
    let old = rig.redundant().await;
    let (ahead, behind) = ((old + 1) % 3, (old + 2) % 3);
    rig.declare(|policy| policy.survive = SurvivalTarget::Instance).await;
    let load = Load::start(&rig).await;
    rig.kill_host(behind);
    let stopped = Instant::now();
    let is_past_the_bound = async || last_ack(&load.writer.ledger()) > stopped + 2 * ttl();
    until("rows that only one standby has", is_past_the_bound).await;

    kill_coordinators(&rig).await;
    rig.kill_host(old);
    let fault = Instant::now();
    recover_quorum(&mut rig);
    until("a leader", async || rig.cluster.verb(&["services", "list"]).status.success()).await;
    let (said, _) = release(&rig, old, &[]);
    assert!(said["obstacles"].to_string().contains("do not know the primary"), "{said}");
    let mut removed = Vec::new();
    rig.declare_all(|spec| {
        removed.extend(spec.instances.extract_if(.., |it| it.name != rig.name(ahead)));
    })
    .await;
    let first = next_request(&rig, None).await;

    // The agent of a stopped server reports its WAL with the epoch of the fence, which is the highest.
    removed.retain(|it| it.name == rig.name(behind));
    rig.declare_all(|spec| spec.instances.extend(removed)).await;
    start_agent(&mut rig.cluster.lab, behind).unwrap();
    let second = next_request(&rig, Some(first)).await;
    rig.cluster.json(&["approve", "orders", &second.to_string(), "--reason", "off"]);
    assert_eq!(load.resumed(fault, Some(old)).await.host, ahead);
    load.kept_until_kill(&rig, ttl(), old, fault).await;
}
