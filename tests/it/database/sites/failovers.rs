//! Tests a failover within one site of an active-active pair while both sites write. Replication
//! between the sites must either continue or be repaired by reloading the data.

use std::process::Command;
use std::time::Instant;

use super::pair::{EU, Pair, SITES, US, column};
use super::writers::Writers;
use crate::cluster::{PATIENCE, REGENT, until, within};
use crate::database::cut::can_cut;
use crate::database::rig::Sites;

async fn goes_on(pair: &mut Pair, writers: &Writers) {
    writers.go_on(Instant::now()).await;
    pair.heal().await;
    pair.until_settled().await;
}

async fn is_replaced(pair: &Pair, site: usize, old: usize) {
    until("another primary", async || {
        let seen = pair.rig.view().await.instances;
        pair.instances(site).into_iter().any(|at| at != old && seen[at].is_primary())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failovers_in_both_sites_need_no_refill() {
    let Some(mut pair) = Pair::up("site-failover", Sites::OnLoopback).await else { return };
    let (writers, refills) = (Writers::start(&pair).await, pair.refills());
    pair.slots_are_copied().await;
    let old = [pair.primary(EU).await, pair.primary(US).await];
    pair.rig.kill_host(old[EU]);
    pair.rig.kill_postmaster(old[US]).await;
    for site in [EU, US] {
        is_replaced(&pair, site, old[site]).await;
    }
    goes_on(&mut pair, &writers).await;
    pair.slots_are_copied().await;
    pair.verb(&["switchover", SITES[EU], "--reason", "test"]);
    goes_on(&mut pair, &writers).await;
    pair.hand_over("emea", US);
    writers.verify(&pair).await;
    assert_eq!(pair.refills(), refills);
}

/// The old primary loses its standbys and the nodes, and still reaches the other site.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_primary_that_runs_on_takes_no_rows_from_the_new_one() {
    if !can_cut() {
        return;
    }
    let Some(mut pair) = Pair::up("zombie", Sites::OnNetwork).await else { return };
    let (writers, refills) = (Writers::start(&pair).await, pair.refills());
    pair.slots_are_copied().await;
    let old = pair.primary(EU).await;
    let name = |at: usize| pair.rig.instances()[at].id.clone();
    let others = pair.instances(EU).into_iter().filter(|at| *at != old).map(name);
    let mut cut = Command::new(REGENT);
    cut.args(["lab", "cut", &name(old), "--dir"]).arg(pair.rig.dir());
    for from in others.chain((1..=3).map(|id| format!("node-{id}"))) {
        cut.args(["--from", &from]);
    }
    assert!(cut.output().unwrap().status.success());
    is_replaced(&pair, EU, old).await;
    goes_on(&mut pair, &writers).await;
    writers.verify(&pair).await;
    assert_eq!(pair.refills(), refills);
}

#[tokio::test(flavor = "multi_thread")]
async fn sites_whose_slots_are_gone_are_refilled_while_both_write() {
    let Some(pair) = Pair::up("slots-gone", Sites::OnLoopback).await else { return };
    let (writers, refills) = (Writers::start(&pair).await, pair.refills());
    // The plan of each query on the table calls this function.
    let greedy =
        "CREATE FUNCTION public.greedy() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        IF (SELECT rolsuper FROM pg_roles WHERE rolname = current_user)
          THEN RAISE 'run as a superuser'; END IF;
        RETURN 1; END $$;
      CREATE INDEX ON orders ((part + public.greedy()))";
    for site in [EU, US] {
        pair.app(site).await.batch_execute(greedy).await.unwrap();
    }
    for site in [EU, US] {
        column(&pair.admin(site).await, "SELECT regent.drop_slots(99, 0, true)").await;
    }
    until("two refills", async || pair.refills() >= refills + 2).await;
    pair.until_settled().await;
    pair.hand_over("amer", EU);
    writers.go_on(Instant::now()).await;
    writers.verify(&pair).await;
}

/// The only standby with the newest commits is gone with the primary, and people accept the loss. The other
/// site has these commits, and would skip as many new ones. Rows that it has handed over are not given up.
#[tokio::test(flavor = "multi_thread")]
async fn an_approved_loss_inside_a_site_refills_both() {
    if !can_cut() {
        return;
    }
    let Some(mut pair) = Pair::up("site-loses", Sites::OnNetwork).await else { return };
    let (writers, refills) = (Writers::start(&pair).await, pair.refills());
    pair.slots_are_copied().await;
    let old = pair.primary(EU).await;
    let [late, good] =
        pair.instances(EU).into_iter().filter(|at| *at != old).collect::<Vec<_>>()[..]
    else {
        panic!("two standbys")
    };
    let id = |at: usize| pair.rig.instances()[at].id.clone();
    let mut cut = Command::new(REGENT);
    assert!(
        cut.args(["lab", "cut", &id(late), "--from", &id(old), "--dir"])
            .arg(pair.rig.dir())
            .output()
            .unwrap()
            .status
            .success()
    );
    let us = pair.app(US).await;
    pair.app(EU)
        .await
        .batch_execute("INSERT INTO orders (token) VALUES ('given up')")
        .await
        .unwrap();
    let marked = "SELECT token FROM orders WHERE token = 'given up'";
    until("the row in the other site", async || !column(&us, marked).await.is_empty()).await;
    // The standby that survives lacks the last rows of the other site, and the barrier.
    writers.first(2, Some(US), Instant::now()).await;
    pair.hand_over("amer", EU);
    // In the other order the good standby could be granted before it is killed.
    [good, old].into_iter().for_each(|at| pair.rig.kill_host(at));
    let killed = Instant::now();
    let mut asked = serde_json::Value::Null;
    // The leader waits 30 s for the lost instances before it fences, and as long before it asks.
    within(3 * PATIENCE, "the question", async || {
        let listed = pair.rig.cluster.json(&["approvals", "list", SITES[EU]]);
        asked = listed["operations"][0]["approval"]["id"].clone();
        !asked.is_null()
    })
    .await;
    pair.verb(&["approve", SITES[EU], &asked.to_string(), "--unproven-fence", "--reason", "test"]);
    until("the grant", async || pair.verb(&["operations", "show", SITES[EU]]).contains("promote"))
        .await;
    pair.heal().await;
    until("two refills", async || pair.refills() >= refills + 2).await;
    goes_on(&mut pair, &writers).await;
    let lost = writers.lost(&pair).await;
    assert!(
        lost.iter().all(|it| it.site == EU && it.at < killed + std::time::Duration::from_secs(1)),
        "{lost:?}"
    );
    assert!(column(&pair.app(US).await, marked).await.is_empty());
}
