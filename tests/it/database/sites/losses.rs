//! Tests the loss of a whole site of an active-active pair, and the loss of the coordinators' Raft
//! log.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use regent_lab::process::ProcessSignal;
use serde_json::Value;

use super::pair::{EU, Pair, SITES, US, said};
use super::writers::{Acked, Writers};
use crate::cluster::REGENT;
use crate::database::cut::can_cut;
use crate::database::rig::Sites;
use crate::restore::config_at;

/// Waits for the question. Returns its number, and the bound that it shows.
async fn question(pair: &Pair) -> (String, Duration) {
    let shown = pair.until("the question", |shown| shown["takeover"]["phase"] == "approval").await;
    let asked = &shown["takeover"]["approval"];
    let listed = pair.rig.cluster.json(&["approvals", "list"]);
    assert_eq!(listed["operations"][0]["approval"]["id"], asked["id"]);
    eprintln!("{}", pair.verb(&["approvals", "show", "shop"]));
    (asked["id"].to_string(), Duration::from_millis(asked["loss"]["ms"].as_u64().expect("a bound")))
}

/// Brings the lost site back, and its partition home. Each lost row must lie within the bound, and be in the
/// export.
async fn returns(mut pair: Pair, writers: Writers, bound: Duration) {
    pair.heal().await;
    let shown = pair.until_settled().await;
    pair.verb(&["partitions", "move", "shop", "--home", "--reason", "test"]);
    writers.first(1, Some(EU), Instant::now()).await;
    let lost: Vec<Acked> = writers.lost(&pair).await;
    let text = std::fs::read_to_string(shown["lost"]["file"].as_str().unwrap()).unwrap();
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let exported: BTreeSet<_> =
        lines.iter().filter_map(|line| line["new"]["token"].as_str()).collect();
    assert!(!lost.is_empty(), "the fault has missed: nothing was lost");
    assert!(
        lost.iter().all(|it| it.site == EU && exported.contains(it.token.as_str())),
        "{lost:?}\n{text}"
    );
    // Each of the two writers may have had one commit without an answer.
    assert!(exported.len() <= lost.len() + 4, "{} exported, {} lost", exported.len(), lost.len());
    assert_eq!(shown["lost"]["transaction_count"], exported.len());
    let span = lost[lost.len() - 1].at - lost[0].at;
    eprintln!("{} rows of {span:?} are lost; the bound was {bound:?}", lost.len());
    assert!(span <= bound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_site_is_taken_over_and_returns_with_its_lost_rows_exported() {
    let Some(pair) = Pair::up("site-killed", Sites::OnLoopback).await else { return };
    let writers = Writers::start(&pair).await;
    pair.slots_are_copied().await;
    // The stream stands still for a moment, as on a long line.
    for process in pair.rig.postgres(pair.primary(EU).await) {
        let title =
            std::fs::read_to_string(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        if title.contains("walsender regent_link") {
            process.signal(ProcessSignal::Freeze).unwrap();
        }
    }
    writers.first(1, Some(EU), Instant::now() + Duration::from_millis(300)).await;
    // The primary goes last: a failover that begins between two kills would leave no bound.
    let (mut hosts, primary) = (pair.instances(EU), pair.primary(EU).await);
    hosts.sort_by_key(|at| *at == primary);
    hosts.into_iter().for_each(|at| pair.rig.kill_host(at));
    let (id, bound) = question(&pair).await;
    assert!(!pair.try_move("emea", US).status.success());
    let approved = Instant::now();
    pair.verb(&["approve", "shop", &id, "--unproven-fence", "--reason", "burnt"]);
    let took = writers.first(1, Some(US), approved).await - approved;
    eprintln!("the other site writes {took:?} after the start of `approve`");
    assert!(took < Duration::from_secs(3));
    returns(pair, writers, bound).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_cut_off_acknowledges_nothing_after_the_takeover() {
    if !can_cut() {
        return;
    }
    let Some(pair) = Pair::up("site-cut", Sites::OnNetwork).await else { return };
    let writers = Writers::start(&pair).await;
    pair.slots_are_copied().await;
    // Its clients still reach it.
    let id = |at: usize| pair.rig.instances()[at].id.clone();
    for at in pair.instances(EU) {
        let mut cut = Command::new(REGENT);
        cut.args(["lab", "cut", &id(at), "--dir"]).arg(pair.rig.dir());
        for from in
            pair.instances(US).into_iter().map(id).chain((1..=3).map(|id| format!("node-{id}")))
        {
            cut.args(["--from", &from]);
        }
        assert!(cut.output().unwrap().status.success());
    }
    let (cut, (id, bound)) = (Instant::now(), question(&pair).await);
    pair.verb(&["approve", "shop", &id, "--reason", "cut off"]);
    let taken = writers.first(1, Some(US), cut).await;
    let last = writers.acked().into_iter().rfind(|it| it.site == EU).unwrap();
    assert!(cut < last.at && last.at < taken, "cut {cut:?}, {last:?}, taken over {taken:?}");
    returns(pair, writers, bound).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_log_takes_the_owners_from_the_sites() {
    let Some(mut pair) = Pair::up("site-restore", Sites::OnLoopback).await else { return };
    let writers = Writers::start(&pair).await;
    let backup = pair.rig.cluster.scratch.path().join("backup");
    pair.verb(&["backup", "-f", backup.to_str().unwrap()]);
    pair.hand_over("emea", US);
    pair.hand_over("amer", EU);
    for id in 1..=3 {
        pair.rig.cluster.kill(id).await;
    }
    let node = pair.rig.cluster.lab.nodes[0].clone();
    // The new node takes the address of an old one, so the agents find it.
    let ports = [&node.grpc, &node.http]
        .map(|at| at.to_string().rsplit(':').next().unwrap().parse().unwrap());
    std::fs::copy(config_at(&pair.rig.cluster, 1_000, &ports).0, &node.config).unwrap();
    let mut restore = Command::new(REGENT);
    restore
        .args(["restore", "--yes", "--hold-grants", "7s", "--config"])
        .arg(&node.config)
        .arg("--from")
        .arg(&backup);
    let restored = restore.output().unwrap();
    assert!(restored.status.success(), "{}", said(&restored));
    pair.rig.cluster.restart(node.id);
    let is_new = |shown: &Value| {
        shown["partitions"][1]["epoch"].as_str().is_some_and(|it| !it.starts_with("1."))
    };
    pair.until("owners in the new life", is_new).await;
    let shown = pair.until_settled().await;
    assert_eq!(
        [1, 2].map(|at| shown["partitions"][at]["owner"].as_str().unwrap()),
        [SITES[US], SITES[EU]]
    );
    writers.go_on(Instant::now()).await;
    pair.hand_over("emea", EU);
    writers.verify(&pair).await;
}
