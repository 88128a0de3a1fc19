//! The coordinators are recovered while a lease-mode primary holds, and its agent cannot reach them.

use std::process::Command;
use std::time::Instant;

use regent_core::spec::{Mode, Survive};
use regent_lab::network::Cut;

use super::cut::{can_cut, last_ack, network};
use super::load::Load;
use super::rig::Rig;
use super::witnesses::holds;
use crate::cluster::{PATIENCE, REGENT, until, within};

fn said(rig: &Rig, words: &[&str]) -> String {
    let out = rig.cluster.verb(words);
    let text = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_primary_that_holds_is_replaced_only_after_it_has_stopped_and_by_an_approval() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("recovered", Mode::Lease).await;
    let old = rig.redundant().await;
    rig.declare(|policy| policy.survive = Survive::Instance).await;
    holds(&rig, 2).await;
    let load = Load::start(&rig).await;
    let from = Vec::from_iter((1..=3).map(|id| format!("node-{id}")));
    network(&rig).cut(&[Cut { who: rig.name(old).to_string(), from, one_way: false }]).unwrap();
    let refuses_deletion =
        async || said(&rig, &["services", "delete", "orders", "--yes"]).contains("still running");
    until("the refusal to delete a service whose primary holds", refuses_deletion).await;

    for node in 1..=3 {
        rig.cluster.kill(node).await;
    }
    let mut recover = Command::new(REGENT);
    recover.args(["recover-quorum", "--yes", "--config"]).arg(&rig.cluster.lab.nodes[0].config);
    let recovered = recover.output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    rig.cluster.restart(1);
    let explains = |rig: &Rig, what: &str| said(rig, &["explain", "orders"]).contains(what);
    until("the warning", async || explains(&rig, "instead of removing it")).await;
    let removed = said(&rig, &["instances", "remove", "orders", rig.name(old).as_str(), "--yes"]);
    assert!(removed.contains("is removed"), "{removed}");

    // Release 0.3.0 promoted a standby at the end of this wait.
    let is_over = async || !said(&rig, &["status"]).contains("no lease is granted");
    within(2 * PATIENCE, "the end of the wait after the recovery", is_over).await;
    let waited = Instant::now();
    until("more rows", async || last_ack(&load.writer.ledger()) > waited).await;
    assert!(explains(&rig, "is not declared, but it is still running"));
    assert_eq!(rig.role().await.holder, "");

    rig.kill_host(old);
    let (fault, mut asked) = (Instant::now(), None);
    within(2 * PATIENCE, "an approval request", async || {
        asked = rig.questions().await.pop().and_then(|it| it.approval);
        asked.is_some()
    })
    .await;
    let screen = said(&rig, &["approvals", "show", "orders"]);
    assert!(screen.contains("no bound is known"), "{screen}");
    rig.cluster.json(&["approve", "orders", &asked.unwrap().id.to_string(), "--reason", "off"]);
    assert_ne!(load.resumed(fault, Some(old)).await.host, old);
    load.kept_within(&rig, super::rig::TTL, fault).await;
}
