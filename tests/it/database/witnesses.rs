//! Tests failsafe mode for a lease-mode service: the primary continues without the coordinators
//! while its standbys flush its WAL. `REGENT_AWAY_SECONDS` sets how long the coordinators are down
//! (10 by default), and `REGENT_ROUNDS` sets how often each timed failover is repeated.

use std::time::{Duration, Instant};

use regent_core::spec::{OnCoordinatorLoss, ReplicationMode, SurvivalTarget};
use regent_lab::network::Cut;
use regent_lab::process::ProcessSignal;
use regent_lab::writer::WriteLedger;
use regent_rpc::pb::v1;

use super::cut::{Side, can_cut, cut, granted, last_ack, network};
use super::load::Load;
use super::rig::{Rig, bound};
use super::timeouts::ttl;
use crate::cluster::{PATIENCE, until, within};

pub fn knob(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap())
}

/// Waits until the last renewal in the log is as wanted.
pub async fn renewal(rig: &Rig, what: &str, is_match: impl Fn(&v1::HolderReport) -> bool) {
    let client = rig.cluster.client("operator");
    until(what, async || {
        let said = client.explain(&Rig::service()).await.ok().and_then(|it| it.said);
        said.and_then(|said| said.report).is_some_and(|report| is_match(&report))
    })
    .await;
}

/// The time from the first to the last acknowledgement of these rows.
pub fn span_of(ledger: &WriteLedger, lost: &[i64]) -> Duration {
    let lost = std::collections::BTreeSet::from_iter(lost);
    let times = || ledger.attempts().iter().filter(|it| lost.contains(&it.id)).map(|it| it.done);
    times().max().zip(times().min()).map_or(Duration::ZERO, |(last, first)| last - first)
}

pub async fn holds(rig: &Rig, count: usize) {
    rig.declare(|policy| policy.on_coordinator_loss = OnCoordinatorLoss::Hold).await;
    let names_them = |it: &v1::HolderReport| it.hold.iter().any(|it| it.witnesses.len() == count);
    renewal(rig, "a renewal that names the hold", names_them).await;
}

async fn writes_without_nodes(rig: &Rig, load: &Load, away: Duration) {
    (1..=3).for_each(|node| rig.cluster.signal(node, ProcessSignal::Kill));
    let end = Instant::now() + away;
    let is_through = async || last_ack(&load.writer.ledger()) >= end;
    within(away + PATIENCE, "rows through the time without nodes", is_through).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_any_node_no_write_fails_until_a_witness_is_lost_too() {
    let mut rig = Rig::up("witnesses", ReplicationMode::Lease).await;
    let primary = rig.redundant().await;
    holds(&rig, 2).await;
    let (epoch, postmaster) = (rig.role().await.epoch, rig.postmaster(primary).await);
    let load = Load::start(&rig).await;
    rig.resting().await;

    writes_without_nodes(&rig, &load, Duration::from_secs(knob("REGENT_AWAY_SECONDS", 10))).await;
    assert_eq!(rig.heal().await, primary);
    load.progress(100).await;
    assert_eq!((rig.role().await.epoch, rig.postmaster(primary).await), (epoch, postmaster));
    assert!(load.writer.ledger().errors().is_empty(), "{:?}", load.writer.ledger().errors());

    // The nodes could promote a standby that the primary does not hear.
    holds(&rig, 2).await;
    writes_without_nodes(&rig, &load, ttl()).await;
    rig.kill_host((primary + 1) % 3);
    let fault = Instant::now();
    until("the end of the hold", async || rig.postgres(primary).is_empty()).await;
    assert!(last_ack(&load.writer.ledger()) < fault + ttl());
    assert!(rig.log(primary).contains(&format!("witnesses=\"{}\"", rig.name((primary + 1) % 3))));
    rig.heal().await;
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_holds_beside_a_dead_standby_and_without_any_heir() {
    let mut rig = Rig::up("witnesses-few", ReplicationMode::Lease).await;
    let primary = rig.redundant().await;
    let load = Load::start(&rig).await;
    rig.kill_host((primary + 1) % 3);
    holds(&rig, 1).await;
    writes_without_nodes(&rig, &load, 2 * ttl()).await;
    assert_eq!(rig.heal().await, primary);

    let name = rig.name(primary);
    rig.declare_all(|spec| {
        spec.policy.survive = SurvivalTarget::Instance;
        spec.instances.iter_mut().for_each(|it| it.priority = (it.name == name).into())
    })
    .await;
    holds(&rig, 0).await;
    (1..3).for_each(|step| rig.kill_host((primary + step) % 3));
    writes_without_nodes(&rig, &load, 2 * ttl()).await;
    assert_eq!(rig.heal().await, primary);
    assert!(load.writer.ledger().errors().is_empty(), "{:?}", load.writer.ledger().errors());

    // The host's own agent proves the end of a hold without witnesses.
    rig.kill_host(primary);
    rig.host_gone(primary).await;
    assert_eq!(rig.heal().await, primary);
    load.progress(100).await;
    assert_eq!(rig.questions().await, []);
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_is_cut_off_alone_or_with_one_standby_ends_before_the_grant() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("witnesses-cut", ReplicationMode::Lease).await;
    rig.declare(|policy| policy.failover_cooldown_ms = 0).await;
    // The last round cuts the standbys off from a primary that holds already.
    for (keeps_one, holds_first) in [(false, false), (true, false), (true, true)] {
        let old = rig.redundant().await;
        holds(&rig, 2).await;
        let (load, side) = (Load::start(&rig).await, Side::start(&rig, old).await);
        let [own, near, far] = [0, 1, 2].map(|step| rig.name((old + step) % 3).to_string());
        let nodes = Vec::from_iter((1..=3).map(|id| format!("node-{id}")));
        if holds_first {
            (1..=3).for_each(|node| rig.cluster.signal(node, ProcessSignal::Freeze));
            let end = Instant::now() + 2 * ttl();
            until("a hold", async || last_ack(&load.writer.ledger()) >= end).await;
        }
        let fault = Instant::now();
        if keeps_one {
            let from = [nodes, vec![far, regent_lab::network::CLIENT_NAME.to_owned()]].concat();
            let cuts = [own, near].map(|who| Cut { who, from: from.clone(), one_way: false });
            network(&rig).create_partitions(&cuts).unwrap();
        } else {
            cut(&rig, &own, &[]);
        }
        (1..=3).for_each(|node| rig.cluster.signal(node, ProcessSignal::Thaw));
        let first = load.resumed(fault + ttl() / 3, Some(old)).await;
        assert_eq!(rig.heal().await, first.host);

        let operation = rig.finished().await;
        let (ledger, verdict) = side.end(&rig).await;
        assert!(last_ack(&ledger) < granted(&operation), "two writers: {operation:?}");
        let lost = span_of(&ledger, &verdict.lost);
        println!("{lost:?} are lost, of at most {:?}", bound(&operation));
        assert!(!verdict.lost.is_empty() && lost <= bound(&operation), "{lost:?}: {operation:?}");
        load.kept_within(&rig, bound(&operation), fault + 2 * ttl()).await;
    }
}

/// The time from a fault of the primary until another one lets clients in. A client would add its timeouts.
async fn failover(rig: &mut Rig, policy: OnCoordinatorLoss, is_silent: bool) -> Duration {
    let old = rig.redundant().await;
    rig.declare(|it| (it.on_coordinator_loss, it.failover_cooldown_ms) = (policy, 0)).await;
    let count = (policy == OnCoordinatorLoss::Hold).then_some(2);
    renewal(rig, "the policy", |it| it.hold.as_ref().map(|it| it.witnesses.len()) == count).await;
    let load = Load::start(rig).await;
    rig.resting().await;
    let postmaster = rig.postmaster(old).await;
    let fault = if is_silent { cut(rig, rig.name(old).as_str(), &[]) } else { Instant::now() };
    assert!(postmaster.signal(ProcessSignal::Kill).unwrap());
    load.resumed(fault, Some(old)).await;
    rig.heal().await;
    let operation = rig.finished().await;
    load.kept_within(rig, bound(&operation), fault + ttl()).await;
    let at_ms = |phase| operation.history.iter().find(|it| it.phase == phase).unwrap().at_ms;
    granted(&operation) - fault + Duration::from_millis(at_ms("repair") - at_ms("promote"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_costs_a_failover_little_time() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_on_network("witnesses-times", ReplicationMode::Lease).await;
    for is_silent in [false, true] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..knob("REGENT_ROUNDS", 1) {
            for (policy, times) in
                [OnCoordinatorLoss::Stop, OnCoordinatorLoss::Hold].iter().zip(&mut times)
            {
                times.push(failover(&mut rig, *policy, is_silent).await);
            }
        }
        times.iter_mut().for_each(|it| it.sort());
        println!("silent: {is_silent}; stop: {:?}; hold: {:?}", times[0], times[1]);
        // A wait for the witness that began only with the lapse would cost a whole ttl.
        let [stop, hold] = times.map(|it| it[it.len() / 2]);
        assert!(hold < stop + ttl() / 2, "{hold:?} against {stop:?}");
    }
}
