//! Tests a hard RPO across two regions: commits must block before the remote region falls too far
//! behind. `REGENT_ROUNDS` (4 by default) sets the number of region losses and of paired throughput
//! measurements. Needs root.

use std::time::{Duration, Instant};

use regent_core::spec::OnRpoExceeded;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::network::{Cut, LinkQuality};
use regent_lab::process::ProcessSignal;

use super::cut::{Side, can_cut, network};
use super::drills::says;
use super::load::Load;
use super::regions::{FAR, cut_the_ocean, question};
use super::rig::{Layout, Rig, bound};
use super::witnesses::{knob, renewal, span_of};
use crate::cluster::{PATIENCE, until};

/// The shortest one that the lease of this lab allows.
const RPO: Duration = Duration::from_secs(8);

async fn declare(rig: &Rig, on_rpo: OnRpoExceeded) {
    let rpo_ms = RPO.as_millis() as u64;
    rig.declare(|it| (it.placement.rpo_ms, it.placement.on_rpo) = (rpo_ms, on_rpo)).await;
}

async fn is_promised(rig: &Rig, is_expected: bool) {
    renewal(rig, "a renewal under the policy", |it| it.rpo.is_some() == is_expected).await;
}

async fn commits_wait(rig: &Rig) {
    let shows_it = async || {
        let screen = rig.cluster.verb(&["status"]).stdout;
        crate::cluster::has_words(
            &String::from_utf8_lossy(&screen),
            "could otherwise exceed rpo_ms = 8000",
        )
    };
    until("the block on the screen", shows_it).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_wait_for_the_other_region_until_it_is_back_or_an_operator_lifts_the_block() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("rpo-block", Layout::SMALL).await;
    let primary = rig.redundant().await;
    declare(&rig, OnRpoExceeded::Block).await;
    is_promised(&rig, true).await;
    let (epoch, postmaster) = (rig.role().await.epoch, rig.postmaster(primary).await);
    let load = Load::start(&rig).await;
    for is_lifted in [false, true] {
        cut_the_ocean(&rig);
        let fault = Instant::now();
        commits_wait(&rig).await;
        says(&rig, "status", "set on_rpo = \"alarm\"");
        // Without the block, the fencer would have killed the primary by now.
        tokio::time::sleep_until((fault + 2 * RPO).into()).await;
        assert!(load.writer.ledger().first_ack(fault + RPO).is_none());
        let reader = rig.access.connect_host(primary, PATIENCE).await.unwrap();
        reader.batch_execute("SELECT 1", PATIENCE).await.unwrap();
        match is_lifted {
            true => declare(&rig, OnRpoExceeded::Alarm).await,
            false => network(&rig).heal().unwrap(),
        }
        load.resumed(Instant::now(), None).await;
        load.progress(100).await;
        assert_eq!(rig.heal().await, primary);
        is_promised(&rig, !is_lifted).await;
    }
    assert_eq!((rig.role().await.epoch, rig.postmaster(primary).await), (epoch, postmaster));

    declare(&rig, OnRpoExceeded::Block).await;
    is_promised(&rig, true).await;
    rig.cluster.json(&["pause", SERVICE_NAME, "--reason", "repair"]);
    is_promised(&rig, false).await;
    says(&rig, "status", "cannot guarantee that a failover would lose at most 8000 ms");
    rig.cluster.json(&["resume", SERVICE_NAME, "--reason", "repaired"]);
    is_promised(&rig, true).await;

    let session = rig.access.connect_host(primary, PATIENCE).await.unwrap();
    for (change, is_proven) in [("SET synchronous_commit = off", false), ("RESET ALL", true)] {
        session
            .batch_execute(&format!("ALTER ROLE CURRENT_USER {change}"), PATIENCE)
            .await
            .unwrap();
        is_promised(&rig, is_proven).await;
    }

    // The next primary keeps the bound, and a failover does not lift the block.
    rig.kill_host(primary);
    load.resumed(Instant::now(), Some(primary)).await;
    is_promised(&rig, true).await;
    load.all_kept(&rig).await;
}

/// Hinders the replication to `us` in one of four ways, for longer than the RPO.
async fn hinder(rig: &Rig, primary: usize, way: u64) -> &'static str {
    let fault = Instant::now();
    let name = match way % 4 {
        0 => {
            let slow = LinkQuality { round_trip: 3 * RPO, loss_percent: 0.0 };
            network(rig).set_link_quality(rig.name(FAR).as_str(), slow).unwrap();
            "a slow line"
        }
        1 => {
            cut_the_ocean(rig);
            "a cut"
        }
        2 => {
            // The standbys of `eu` certify the primary, so that only the cap ends it in time.
            network(rig)
                .create_partitions(&[Cut { who: "eu".to_owned(), ..Cut::default() }])
                .unwrap();
            tokio::time::sleep(RPO / 2).await;
            signal_agent(&rig.instances()[primary], ProcessSignal::Freeze).unwrap();
            "a frozen agent"
        }
        _ => return "no other fault",
    };
    tokio::time::sleep_until((fault + RPO * 3 / 2).into()).await;
    name
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_home_region_takes_at_most_the_rpo_with_it() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("rpo-loss", Layout::SMALL).await;
    declare(&rig, OnRpoExceeded::Block).await;
    let node = rig.cluster.lab.nodes.iter().find(|node| node.region == "eu").unwrap().id;
    for round in 0..knob("REGENT_ROUNDS", 4) {
        let old = rig.redundant().await;
        is_promised(&rig, true).await;
        let side = Side::start(&rig, old).await;
        let way = hinder(&rig, old, round).await;
        (0..FAR).for_each(|at| rig.kill_host(at));
        rig.cluster.signal(node, ProcessSignal::Kill);
        network(&rig).set_link_quality(rig.name(FAR).as_str(), LinkQuality::PERFECT).unwrap();
        network(&rig).heal().unwrap();

        let asked = question(&rig).await;
        assert!(
            asked.loss.unwrap().ms.is_some_and(|ms| u128::from(ms) <= RPO.as_millis()),
            "{asked:?}"
        );
        says(&rig, "approvals show orders", "was enforcing its hard RPO against");
        let id = asked.id.to_string();
        rig.cluster.json(&["approve", SERVICE_NAME, &id, "--reason", "burnt", "--unproven-fence"]);
        // The approval lifts the block: no other region is left.
        Load::start(&rig).await.all_kept(&rig).await;
        assert_eq!(rig.heal().await, FAR);

        let (operation, (ledger, verdict)) = (rig.finished().await, side.end(&rig).await);
        let lost = span_of(&ledger, &verdict.lost);
        println!("{way}: {} rows of {lost:?} are lost", verdict.lost.len());
        assert!(lost <= bound(&operation) && bound(&operation) <= RPO, "{operation:?}");
        assert!(round % 4 == 3 || lost > RPO / 2, "the fault has hindered nothing");
        is_promised(&rig, true).await;
        rig.cluster.json(&["switchover", SERVICE_NAME, "--to-region", "eu", "--reason", "back"]);
        assert_eq!(rig.finished().await.phase, "done");
    }
}

/// The commits that eight sessions make in four seconds.
async fn throughput(rig: &Rig, primary: usize) -> u64 {
    let end = Instant::now() + Duration::from_secs(4);
    let session = async || {
        let (session, mut count) = (rig.access.connect_host(primary, PATIENCE).await.unwrap(), 0);
        while Instant::now() < end {
            session.batch_execute("INSERT INTO rate VALUES (1)", PATIENCE).await.unwrap();
            count += 1;
        }
        count
    };
    futures::future::join_all((0..8).map(|_| session())).await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_healthy_line_no_commit_waits_for_the_rpo() {
    if !can_cut() {
        return;
    }
    let rig = Rig::up_over_regions("rpo-rate", Layout::SMALL).await;
    let primary = rig.redundant().await;
    let session = rig.access.connect_host(primary, PATIENCE).await.unwrap();
    session.batch_execute("CREATE TABLE rate (n int)", PATIENCE).await.unwrap();
    let mut counts = [0, 0];
    for round in 0..knob("REGENT_ROUNDS", 2) {
        for blocks in [round % 2 == 0, round % 2 == 1] {
            declare(&rig, if blocks { OnRpoExceeded::Block } else { OnRpoExceeded::Alarm }).await;
            is_promised(&rig, blocks).await;
            counts[usize::from(blocks)] += throughput(&rig, primary).await;
        }
    }
    println!("commits without and with the policy: {counts:?}");
    assert!(!rig.log(primary).contains("step=Block"));
}
