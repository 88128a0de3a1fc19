//! Tests idle polling: how much load idle agents put on the primary according to PostgreSQL's
//! statistics, and which faults they still detect.

use std::time::{Duration, Instant};

use regent_core::id::NodeId;
use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::ProcessSignal;

use super::load::Load;
use super::rig::Rig;
use super::timeouts::ttl;
use crate::cluster::{PATIENCE, until, within};

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_primary_has_few_logins_and_commits_and_is_shown_as_healthy() {
    // PostgreSQL counts sessions from version 14 on.
    const COUNTS: &str = "SELECT txid_snapshot_xmax(txid_current_snapshot()),
        (SELECT sum((to_jsonb(it)->>'sessions')::int8)::int8 FROM pg_stat_database it),
        (SELECT array_agg(pid ORDER BY pid) FROM pg_stat_activity WHERE usename = 'regent_rewind')";
    let rig = Rig::up("rest", ReplicationMode::Quorum).await;
    let session =
        rig.access.connect_host_if_writable(rig.redundant().await, PATIENCE).await.unwrap();
    let counts = async || -> (i64, Option<i64>, Option<Vec<i32>>) {
        let row = session.client().query_one(COUNTS, &[]).await.unwrap();
        (row.get(0), row.get(1), row.get(2))
    };
    rig.resting().await;
    // Agents that are awake make 13 commits and 20 logins in 4 s. A busy machine may wake them for a while.
    until("four quiet seconds", async || {
        let before = counts().await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        let after = counts().await;
        let logins = after.1.unwrap_or(0) - before.1.unwrap_or(0);
        let pings = after.2 == before.2 && after.2.is_some_and(|pids| pids.len() >= 2);
        let is_healthy = rig.cluster.verb(&["status", SERVICE_NAME, "--check"]).status.success();
        (1..=2).contains(&(after.0 - before.0)) && logins <= 4 && pings && is_healthy
    })
    .await;
}

/// The server answers the agent's open sessions, and the next login at rest is up to 20 s away.
#[tokio::test(flavor = "multi_thread")]
async fn a_smart_shutdown_of_a_resting_standby_does_not_wait_for_the_next_login() {
    let rig = Rig::up("rest-shutdown", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let postmaster = rig.postmaster((primary + 1) % 3).await;
    rig.resting().await;
    let signalled = Instant::now();
    assert!(postmaster.signal(ProcessSignal::Terminate).unwrap());
    until("the end of the shutdown", async || !postmaster.is_alive()).await;
    assert!(signalled.elapsed() < Duration::from_secs(6), "it took {:?}", signalled.elapsed());
    assert_eq!(rig.redundant().await, primary);
}

/// How often any node has expired a session.
fn expiries(rig: &Rig) -> usize {
    let log = |id| std::fs::read_to_string(rig.dir().join(format!("node-{id}/node.log"))).unwrap();
    (1..=3).map(|id| log(id).matches("were not renewed in time").count()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn resting_standbys_keep_their_sessions_after_a_switchover_and_beside_a_frozen_node() {
    let mut rig = Rig::up("rest-sessions", ReplicationMode::Quorum).await;
    rig.redundant().await;
    assert!(
        rig.cluster
            .verb(&["switchover", SERVICE_NAME, "--reason", "test", "--wait"])
            .status
            .success()
    );
    let primary = rig.redundant().await;
    rig.resting().await;
    let before = expiries(&rig);
    tokio::time::sleep(2 * ttl()).await;
    assert_eq!(expiries(&rig), before, "the former primary's session has named a grant");

    // Each agent speaks to the node of its zone. One of the standbys' nodes leads, and the other one follows.
    let [one, other] = [1, 2].map(|step| (primary as u64 + step) % 3 + 1);
    let admin = rig.cluster.client("admin");
    for (leader, frozen) in [(one, other), (other, one), (one, one)] {
        admin.transfer_leader(Some(NodeId(leader))).await.unwrap();
        rig.resting().await;
        tokio::time::sleep(ttl()).await;
        rig.cluster.signal(frozen, ProcessSignal::Freeze);
        tokio::time::sleep(2 * ttl()).await;
        assert_eq!(expiries(&rig), before, "node {leader} leads, and node {frozen} is frozen");
        assert_eq!(rig.heal().await, primary);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resting_standby_is_live_between_its_renewals_and_a_dead_one_is_not() {
    let rig = Rig::up("rest-live", ReplicationMode::Quorum).await;
    let standby = (rig.redundant().await + 1) % 3;
    let name = rig.name(standby);
    let words = ["failover", SERVICE_NAME, "--to", name.as_str(), "--dry-run", "--reason", "test"];
    let live_count =
        async |rig: &Rig| rig.role().await.instances.iter().filter(|it| it.live).count();
    rig.resting().await;
    let begun = Instant::now();
    while begun.elapsed() < 4 * ttl() {
        let out = rig.cluster.verb(&words);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        assert_eq!(live_count(&rig).await, 3);
        tokio::time::sleep(ttl() / 6).await;
    }
    rig.kill_host(standby);
    until("a standby that is not live", async || live_count(&rig).await == 2).await;
    assert!(!rig.cluster.verb(&words).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_stood_still_together_expire_no_session_of_a_living_agent() {
    let mut rig = Rig::up("rest-thaw", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    rig.resting().await;
    let before = expiries(&rig);
    (1..=3).for_each(|node| rig.cluster.signal(node, ProcessSignal::Freeze));
    tokio::time::sleep(ttl() * 3 / 2).await;
    assert_eq!(rig.heal().await, primary);
    rig.resting().await;
    assert_eq!(expiries(&rig), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_leaves_the_primarys_zone_whose_loss_then_needs_no_election() {
    let mut rig = Rig::up("rest-leader", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let beside = old as u64 + 1;
    rig.cluster.client("admin").transfer_leader(Some(NodeId(beside))).await.unwrap();
    let has_left = async || rig.cluster.leader().await != beside;
    within(Duration::from_secs(90), "the leader to leave", has_left).await;
    let (leader, load) = (rig.cluster.leader().await, Load::start(&rig).await);

    let fault = Instant::now();
    rig.cluster.signal(beside, ProcessSignal::Kill);
    rig.kill_host(old);
    load.resumed(fault, Some(old)).await;
    assert_eq!(rig.cluster.leader().await, leader);
    rig.heal().await;
    load.all_kept(&rig).await;
}
