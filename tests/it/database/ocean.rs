//! Measures write downtime in the layout of docs/regions.md: five coordinators in three regions,
//! three instances in `eu` and two in `us`. The tests print their measurements, and their limits
//! allow for a debug build on a busy machine. Needs root.

use std::time::{Duration, Instant};

use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::ProcessSignal;

use super::cut::can_cut;
use super::hold::limit_is_named;
use super::load::Load;
use super::regions::{cut_the_ocean, question};
use super::rig::{Layout, Rig};
use crate::cluster::{PATIENCE, until};

/// The instances of `eu` come first in every list.
const IN_EU: usize = 3;
/// The median gap. It is shorter than the lease, so a role change that waits for a lapse misses it.
const USUALLY: Duration = Duration::from_secs(5);
/// The longest gap.
const AT_MOST: Duration = Duration::from_secs(10);
/// From the loss of a region to the question, with an election of the nodes in between.
const ASKED_WITHIN: Duration = Duration::from_secs(15);
/// The leader stays outside `leader_regions` for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

fn nodes_in(rig: &Rig, region: &str) -> Vec<u64> {
    let there = rig.cluster.lab.nodes.iter().filter(|node| node.region == region);
    there.map(|node| node.id).collect()
}

async fn lead_from(rig: &Rig, region: &str) {
    let nodes = nodes_in(rig, region);
    let to = nodes[0].to_string();
    until("a leader in the region", async || {
        let is_there = nodes.contains(&rig.cluster.leader().await);
        if !is_there {
            rig.cluster.verb(&["members", "transfer-leader", "--to", &to]);
        }
        is_there
    })
    .await;
}

fn judge(what: &str, mut gaps: Vec<Duration>) {
    gaps.sort();
    let (p50, max) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    println!("{what}, {} times: p50 {p50:?}, max {max:?}", gaps.len());
    assert!(p50 < USUALLY && max < AT_MOST, "{what}: {gaps:?}");
}

/// Kills the primary's host. Returns the time to the first row of the next primary.
async fn fail_over_in_eu(rig: &mut Rig, is_us_cut: bool) -> Duration {
    let old = rig.redundant().await;
    lead_from(rig, "eu").await;
    let load = Load::start(rig).await;
    if is_us_cut {
        cut_the_ocean(rig);
        load.progress(100).await;
    }
    let fault = Instant::now();
    rig.kill_host(old);
    let first = load.resumed(fault, Some(old)).await;
    assert!(first.host < IN_EU, "{first:?}");
    assert_eq!(rig.heal().await, first.host);
    assert_eq!(rig.finished().await.out, "its replication quorum was revoked");
    load.all_kept(rig).await;
    first.done - fault
}

/// Returns the longest time without an acknowledged row.
async fn switch_over(rig: &Rig, load: &Load, region: &str) -> Duration {
    let old = rig.redundant().await;
    load.progress(50).await;
    let asked = Instant::now();
    rig.cluster.json(&["switchover", SERVICE_NAME, "--to-region", region, "--reason", "planned"]);
    let first = load.resumed(asked, Some(old)).await;
    assert_eq!(first.host < IN_EU, region == "eu", "{first:?}");
    assert_eq!(rig.finished().await.phase, "done");
    let gap = load.writer.ledger().longest_gap(asked, first.done);
    gap.length()
}

#[tokio::test(flavor = "multi_thread")]
async fn local_failovers_and_switchovers_between_regions_are_short_and_lose_nothing() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("ocean", Layout::OF_THE_GUIDE).await;
    for (what, is_us_cut) in [("local failover", false), ("local failover, us cut", true)] {
        let mut gaps = Vec::new();
        for _ in 0..3 {
            gaps.push(fail_over_in_eu(&mut rig, is_us_cut).await);
        }
        judge(what, gaps);
    }

    lead_from(&rig, "eu").await;
    let load = Load::start(&rig).await;
    let (mut there, mut back) = (Vec::new(), Vec::new());
    for _ in 0..10 {
        there.push(switch_over(&rig, &load, "us").await);
        back.push(switch_over(&rig, &load, "eu").await);
    }
    load.all_kept(&rig).await;
    judge("switchover to us", there);
    judge("switchover to eu", back);
}

async fn the_leader_returns_to_its_preferred_region(rig: &mut Rig) {
    let began = Instant::now();
    rig.cluster.configure("leader_regions = [\"eu\"]").await;
    lead_from(rig, "us").await;
    let (preferred, deadline) = (nodes_in(rig, "eu"), Instant::now() + QUIET_PERIOD + PATIENCE);
    while !preferred.contains(&rig.cluster.leader().await) {
        assert!(Instant::now() < deadline, "the leader stays outside eu");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(began.elapsed() >= QUIET_PERIOD, "it handed over after {:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_dies_with_the_leading_node_is_left_soon_after_the_approval() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("ocean-down", Layout::OF_THE_GUIDE).await;
    rig.redundant().await;
    rig.declare(|policy| policy.placement.hold_limit_ms = 90_000).await;
    the_leader_returns_to_its_preferred_region(&mut rig).await;
    let old = rig.redundant().await;
    assert!(old < IN_EU);
    limit_is_named(&rig).await;
    let load = Load::start(&rig).await;

    // The nodes end first, so the leader sees no part of the region die.
    let fault = Instant::now();
    for node in nodes_in(&rig, "eu") {
        rig.cluster.signal(node, ProcessSignal::Kill);
    }
    for at in (0..IN_EU).filter(|at| *at != old).chain([old]) {
        rig.kill_host(at);
    }
    let asked = question(&rig).await;
    let waited = fault.elapsed();
    println!("the question came after {waited:?}");
    assert!(waited < ASKED_WITHIN, "{waited:?}");
    assert_eq!(rig.role().await.fence, None);

    let (id, answered) = (asked.id.to_string(), Instant::now());
    rig.cluster.json(&["approve", SERVICE_NAME, &id, "--unproven-fence", "--reason", "burnt"]);
    let first = load.resumed(fault, Some(old)).await;
    println!("writes {:?} after the approval", first.done - answered);
    assert!(first.host >= IN_EU && first.done - answered < AT_MOST, "{first:?}");

    assert_eq!(rig.heal().await, first.host);
    let (ledger, verdict) = load.ended(&rig).await;
    assert!(verdict.twice.is_empty() && verdict.refused_but_there.is_empty(), "{verdict:?}");
    let lost = ledger.attempts().iter().filter(|one| verdict.lost.contains(&one.id));
    let span = lost.map(|one| fault.saturating_duration_since(one.done)).max().unwrap_or_default();
    let shown = Duration::from_millis(asked.loss.unwrap().ms.expect("the hold has a limit"));
    println!("{} rows of {span:?} are lost, of at most {shown:?}", verdict.lost.len());
    assert!(span < shown.min(Duration::from_secs(2)), "rows of {span:?} are lost");
}
