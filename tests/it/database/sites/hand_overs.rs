//! Tests handing a partition over to the other site of an active-active pair under load. No write
//! may be lost or duplicated, even if transactions are open or processes fail during the handover.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use regent_lab::databases::signal_agent;
use regent_lab::process::ProcessSignal;
use tokio_postgres::error::SqlState;

use super::pair::{DECLARATION, EU, Pair, SITES, US, column, said};
use super::writers::Writers;
use crate::cluster::{REGENT, until};
use crate::database::cut::can_cut;
use crate::database::rig::Sites;

/// Hands `emea` to and fro, and returns the median gap.
async fn to_and_fro(pair: &Pair, writers: &Writers, count: usize) -> Duration {
    let mut gaps = Vec::new();
    for to in [US, EU].into_iter().cycle().take(count) {
        let began = Instant::now();
        pair.hand_over("emea", to);
        gaps.push(writers.gap(1, to, began).await);
    }
    gaps.sort();
    eprintln!("{count} hand-overs: gap p50 {:?}, max {:?}", gaps[count / 2], gaps[count - 1]);
    gaps[count / 2]
}

/// A transaction that began before a hand-over sees the old rows, and must not write them.
async fn old_snapshots_are_refused(pair: &Pair) {
    let mut open = Vec::new();
    for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        let client = pair.app(EU).await;
        client
            .batch_execute(&format!(
                "BEGIN ISOLATION LEVEL {level}; SELECT regent.here(0), count(*) FROM orders"
            ))
            .await
            .unwrap();
        open.push(client);
    }
    pair.hand_over("emea", US);
    for client in open {
        let refused = client
            .batch_execute("INSERT INTO orders (part, token) VALUES (1, 'late')")
            .await
            .unwrap_err();
        let refused = refused.as_db_error().unwrap();
        assert_eq!(*refused.code(), SqlState::READ_ONLY_SQL_TRANSACTION);
        // An old snapshot does not show the new owner.
        assert!(refused.message().starts_with("partition emea "), "{refused}");
    }
    pair.hand_over("emea", EU);
}

/// The other writers do not wait for a long transaction: the gate stays open.
async fn a_long_writer_refuses_it(pair: &Pair) {
    let batch = pair.app(EU).await;
    let begin = "BEGIN; INSERT INTO orders (part, token) VALUES (1, 'batch')";
    let seconds = Pair::drain().as_secs_f64();
    batch.batch_execute(&format!("{begin}; SELECT pg_sleep({seconds})")).await.unwrap();
    let refused = pair.try_move("emea", US);
    assert!(
        refused.status.code() == Some(1) && said(&refused).contains("drain_ms"),
        "{}",
        said(&refused)
    );
    batch.batch_execute("COMMIT").await.unwrap();
}

/// A session that locks a row of the other site would stop the whole stream.
async fn an_idle_lock_is_ended(pair: &Pair) {
    let idle = pair.app(EU).await;
    idle.batch_execute("BEGIN; SELECT FROM accounts WHERE part = 2 FOR UPDATE").await.unwrap();
    until("the end of the idle session", async || idle.is_closed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sites_write_and_hand_overs_lose_nothing() {
    let Some(pair) = Pair::up("sites", Sites::OnLoopback).await else { return };
    let writers = Writers::start(&pair).await;
    to_and_fro(&pair, &writers, 20).await;
    old_snapshots_are_refused(&pair).await;
    a_long_writer_refuses_it(&pair).await;
    an_idle_lock_is_ended(&pair).await;
    super::tables::guards_refuse_what_would_differ(&pair).await;
    super::tables::a_migration_adds_a_table_and_a_column(&pair).await;
    writers.verify(&pair).await;
    assert_eq!(
        column(&pair.app(US).await, "SELECT count(*) FROM orders WHERE token = 'batch'").await,
        ["1"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_hundred_hand_overs_lose_nothing() {
    let Some(pair) = Pair::up("hand-overs", Sites::OnLoopback).await else { return };
    let writers = Writers::start(&pair).await;
    // A release build on a quiet machine needs a tenth of this.
    assert!(to_and_fro(&pair, &writers, 200).await < Duration::from_millis(500));
    writers.verify(&pair).await;
}

/// What interrupts a hand-over.
#[derive(Clone, Copy, Debug)]
enum Strike {
    Agent(usize, ProcessSignal),
    Postmaster(usize),
    Cut(usize),
    Leader(ProcessSignal),
}

async fn strike(pair: &Pair, strike: Strike, primaries: [usize; 2], leader: u64) {
    let rig = &pair.rig;
    match strike {
        Strike::Agent(site, fault) => {
            signal_agent(&rig.instances()[primaries[site]], fault).unwrap();
        }
        Strike::Postmaster(site) => rig.kill_postmaster(primaries[site]).await,
        Strike::Cut(site) => {
            let (dir, id) = (rig.dir().to_str().unwrap(), &rig.instances()[primaries[site]].id);
            assert!(
                Command::new(REGENT)
                    .args(["lab", "cut", "--dir", dir, id])
                    .output()
                    .unwrap()
                    .status
                    .success()
            );
        }
        Strike::Leader(fault) => rig.cluster.signal(leader, fault),
    }
}

/// Each fault strikes before the hand-over opens its check, while the gate is about to shut, and around the
/// receipts and the assignment. `routers_ms` makes the second moment long enough to aim at.
#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_that_is_interrupted_leaves_one_owner_with_all_rows() {
    if !can_cut() {
        return;
    }
    let Some(mut pair) = Pair::up("interrupted", Sites::OnNetwork).await else { return };
    pair.declare(&format!("routers_ms = 300\n{DECLARATION}"));
    let writers = Writers::start(&pair).await;
    let of_site = |site| {
        [
            Strike::Agent(site, ProcessSignal::Kill),
            Strike::Agent(site, ProcessSignal::Freeze),
            Strike::Postmaster(site),
            Strike::Cut(site),
        ]
    };
    let strikes = [of_site(EU), of_site(US)]
        .concat()
        .into_iter()
        .chain([Strike::Leader(ProcessSignal::Kill), Strike::Leader(ProcessSignal::Freeze)]);
    let mut ends = [0, 0];
    for (fault, after_ms) in strikes.flat_map(|it| [(it, None), (it, Some(100)), (it, Some(300))]) {
        pair.until_settled().await;
        until("emea at home", async || pair.try_move("emea", EU).status.success()).await;
        let (primaries, leader) =
            ([pair.primary(EU).await, pair.primary(US).await], pair.rig.cluster.leader().await);
        let gate = pair.rig.instances()[primaries[EU]].http.clone();
        let mut command = Command::new(REGENT);
        command
            .args(["lab", "exec", "--dir"])
            .arg(pair.rig.dir())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut moves = command
            .args(["--", "partitions", "move", "shop/emea", "--to", SITES[US], "--reason", "test"])
            .spawn()
            .unwrap();
        if let Some(ms) = after_ms {
            let is_over = async |moves: &mut std::process::Child| {
                let answer = regent_lab::databases::http::get(
                    &gate,
                    "/primary?partition=emea",
                    Duration::from_secs(1),
                )
                .await;
                answer.is_none_or(|it| it.code != 200) || moves.try_wait().unwrap().is_some()
            };
            until("the closed route", async || is_over(&mut moves).await).await;
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
        strike(&pair, fault, primaries, leader).await;
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        pair.heal().await;
        moves.wait().unwrap();
        let shown = pair.until_settled().await;
        eprintln!("{fault:?} after {after_ms:?}: {}", shown["hand_over"]);
        ends[usize::from(shown["partitions"][1]["owner"] == SITES[US])] += 1;
        writers.go_on(Instant::now()).await;
    }
    assert!(ends[EU] > 0 && ends[US] > 0, "the faults have missed one of the two ends: {ends:?}");
    writers.verify(&pair).await;
}
