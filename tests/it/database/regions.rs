//! Tests a service that spans two regions 40 ms apart, with three instances in `eu` and one in
//! `us`. Needs root.

use std::time::{Duration, Instant};

use regent_lab::databases::SERVICE_NAME;
use regent_lab::network::Cut;

use super::cut::{attached, can_cut, network};
use super::load::Load;
use super::rig::{Layout, Rig};
use crate::cluster::until;

/// From a fault to the first row of another primary, on a busy machine.
const SOON: Duration = Duration::from_secs(10);
/// The only instance in `us`.
pub const FAR: usize = 3;

/// Waits for an open question.
pub async fn question(rig: &Rig) -> regent_rpc::pb::v1::Approval {
    let mut asked = None;
    until("the question", async || {
        asked = rig.questions().await.pop().and_then(|operation| operation.approval);
        asked.is_some()
    })
    .await;
    asked.unwrap()
}

/// Switches all of `us` off from the others, and leaves it running.
pub fn cut_the_ocean(rig: &Rig) {
    let cut = Cut { who: "us".to_owned(), from: Vec::new(), one_way: false };
    network(rig).create_partitions(&[cut]).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_fails_over_by_itself_is_evacuated_and_taken_home() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("regions", Layout::SMALL).await;
    let old = rig.redundant().await;
    assert_ne!(old, FAR);
    let members = rig.role().await.set.unwrap().members;
    assert_eq!(members.len(), 2, "only eu acknowledges: {members:?}");
    let us = rig.cluster.lab.nodes.iter().find(|node| node.region == "us").unwrap().id;
    until("agents at near nodes", async || (0..FAR).all(|at| attached(&rig, at) != us)).await;
    let load = Load::start(&rig).await;

    // The other region can neither help nor hinder.
    cut_the_ocean(&rig);
    load.progress(100).await;
    let fault = Instant::now();
    rig.kill_host(old);
    let first = load.resumed(fault, Some(old)).await;
    assert!(first.done - fault < SOON && first.host != FAR, "{first:?}");
    rig.heal().await;
    assert_eq!(rig.finished().await.out, "its replication quorum was revoked");

    let plan = rig.cluster.json(&["evacuate", "--region", "eu", "--dry-run"]);
    assert_eq!(plan["steps"][0]["to"], "pg4", "{plan}");
    let home = rig.redundant().await;
    let said = rig.cluster.json(&["evacuate", "--region", "eu", "--reason", "storm"]);
    assert_eq!(said["may_be_switched_off"], true, "{said}");
    assert_eq!(rig.redundant().await, FAR);
    load.progress(100).await;

    rig.cluster.verb(&["failback", "--region", "eu", "--reason", "over"]);
    assert_eq!(rig.redundant().await, home, "where it was before");
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_region_is_left_after_approval_and_its_instances_return_as_standbys() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("region-down", Layout::SMALL).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    for at in (0..rig.instances().len()).filter(|at| *at != FAR && *at != old) {
        rig.kill_host(at);
    }
    let fault = Instant::now();
    rig.kill_host(old);

    // No primary leaves its region by itself: people are asked, and nothing is fenced.
    assert!(!question(&rig).await.without_out);
    println!("the question came after {:?}", fault.elapsed());
    assert_eq!(rig.role().await.fence, None);

    let begun = rig.cluster.verb(&[
        "failover",
        SERVICE_NAME,
        "--to-region",
        "us",
        "--reason",
        "fire",
        "--yes",
    ]);
    let screen = String::from_utf8_lossy(&begun.stdout);
    assert!(screen.contains("nothing is fenced yet") && screen.lines().count() <= 24, "{begun:?}");
    let asked = question(&rig).await;
    assert_eq!(asked.candidate, "pg4");
    assert!(asked.question.contains("ms of commits will be lost"), "{}", asked.question);
    let answered = Instant::now();
    rig.cluster.verb(&[
        "approve",
        SERVICE_NAME,
        &asked.id.to_string(),
        "--unproven-fence",
        "--reason",
        "burnt",
    ]);
    let first = load.resumed(fault, Some(old)).await;
    assert_eq!(first.host, FAR);
    println!("writes {:?} after the approval", first.done - answered);
    assert!(first.done - answered < SOON, "{:?}", first.done - answered);

    // The old region is rewound and follows.
    assert_eq!(rig.heal().await, FAR);
    load.progress(100).await;
    let (ledger, verdict) = load.ended(&rig).await;
    assert!(verdict.twice.is_empty() && verdict.refused_but_there.is_empty(), "{verdict:?}");
    let acked = ledger.attempts().iter().filter(|one| verdict.lost.contains(&one.id));
    let span = acked.map(|one| fault.saturating_duration_since(one.done)).max().unwrap_or_default();
    assert!(span < Duration::from_secs(2), "rows of {span:?} before the fault are lost");
}
