//! Tests a partitioned region whose clients keep writing: failsafe mode ends at its time limit, so
//! elapsed time alone proves that the primary is fenced. `REGENT_CUTS` sets the number of
//! partitions (2 by default), and every second one restarts the primary's agent. Needs root.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent, start_agent};
use regent_lab::network::Cut;
use regent_lab::process::ProcessSignal;

use super::cut::{Side, can_cut, counted, granted, last_ack, network};
use super::load::Load;
use super::regions::{FAR, question};
use super::rig::{Layout, Rig, bound};
use super::timeouts::ttl;
use crate::cluster::until;

/// More than twice the lease of this lab, so that only certificates can carry a primary to its end.
const LIMIT: Duration = Duration::from_secs(15);

pub async fn limit_is_named(rig: &Rig) {
    let client = rig.cluster.client("operator");
    until("a renewal that names the limit", async || {
        let said = client.explain(&Rig::service()).await.unwrap().said;
        said.and_then(|said| said.report).is_some_and(|report| report.hold_limit_ms > 0)
    })
    .await;
}

async fn cut_eu(rig: &Rig) -> Instant {
    limit_is_named(rig).await;
    network(rig).create_partitions(&[Cut { who: "eu".to_owned(), ..Cut::default() }]).unwrap();
    Instant::now()
}

async fn a_short_cut_refuses_no_write(rig: &mut Rig) {
    let old = rig.redundant().await;
    let side = Side::start(rig, old).await;
    cut_eu(rig).await;
    let id = question(rig).await.id.to_string();
    assert_eq!(rig.heal().await, old);
    assert_eq!(rig.finished().await.phase, "given-up");
    let late =
        rig.cluster.verb(&["approve", SERVICE_NAME, &id, "--reason", "late", "--unproven-fence"]);
    assert!(String::from_utf8_lossy(&late.stderr).contains("is no longer open"), "{late:?}");
    let (ledger, verdict) = side.end(rig).await;
    assert!(verdict.lost.is_empty() && ledger.errors().is_empty(), "{:?}", ledger.errors());
}

async fn a_long_cut_loses_what_was_shown(rig: &mut Rig, restarts_agent: bool) {
    let old = rig.redundant().await;
    let side = Side::start(rig, old).await;
    let fault = cut_eu(rig).await;
    let asked = question(rig).await;
    println!("the question came after {:?}", fault.elapsed());
    rig.cluster.json(&["approve", SERVICE_NAME, &asked.id.to_string(), "--reason", "cut"]);
    if restarts_agent {
        signal_agent(&rig.instances()[old], ProcessSignal::Kill).unwrap();
        until("the end of the agent", async || {
            !rig.instances()[old].process.as_ref().unwrap().is_alive()
        })
        .await;
        start_agent(&mut rig.cluster.lab, old).unwrap();
    }
    until("the grant", async || rig.role().await.holder == asked.candidate).await;
    assert!(rig.postgres(old).is_empty(), "the old primary runs");
    assert_eq!(rig.heal().await, FAR);

    let operation = rig.finished().await;
    assert_eq!(operation.out, "its hold limit has passed");
    assert!(operation.loss.unwrap().ms <= asked.loss.unwrap().ms, "{operation:?}");
    let (ledger, verdict) = side.end(rig).await;
    let last = last_ack(&ledger);
    assert!(last < granted(&operation) && last < fault + LIMIT);
    assert!(restarts_agent || last > fault + 3 * ttl(), "it held on for {:?} only", last - fault);
    let lost = ledger.attempts().iter().filter(|one| verdict.lost.contains(&one.id));
    let first = lost.map(|one| one.done).min().unwrap();
    assert!(last - first <= bound(&operation), "{:?} are lost: {operation:?}", last - first);
    let counts = counted(rig, old).unwrap() as usize;
    println!("{} rows are lost, the agent counts {counts}", verdict.lost.len());
    // A commit whose answer the fence cut off is in the WAL too.
    assert!((verdict.lost.len()..=verdict.lost.len() + 4).contains(&counts));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_is_cut_off_writes_on_until_its_hold_ends_and_not_after_the_grant() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("hold", Layout::SMALL).await;
    rig.declare(|policy| policy.placement.hold_limit_ms = LIMIT.as_millis() as u64).await;
    a_short_cut_refuses_no_write(&mut rig).await;
    for round in 0..std::env::var("REGENT_CUTS").map_or(2, |text| text.parse().unwrap()) {
        if round > 0 {
            rig.cluster.json(&[
                "switchover",
                SERVICE_NAME,
                "--to-region",
                "eu",
                "--reason",
                "back",
            ]);
            assert_eq!(rig.finished().await.phase, "done");
        }
        a_long_cut_loses_what_was_shown(&mut rig, round % 2 == 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_any_node_writes_stop_at_the_limit_and_return_with_the_nodes() {
    let (mut rig, limit) = (Rig::up("hold-alone", ReplicationMode::Quorum).await, 3 * ttl());
    let primary = rig.redundant().await;
    rig.declare(|policy| policy.placement.hold_limit_ms = limit.as_millis() as u64).await;
    let load = Load::start(&rig).await;
    limit_is_named(&rig).await;
    (1..=3).for_each(|node| rig.cluster.signal(node, ProcessSignal::Kill));
    let fault = Instant::now();
    until("the end of the hold", async || rig.postgres(primary).is_empty()).await;
    let held = last_ack(&load.writer.ledger()) - fault;
    assert!(2 * ttl() < held && held < limit, "{held:?}");
    rig.heal().await;
    load.progress(100).await;
    load.all_kept(&rig).await;
}
