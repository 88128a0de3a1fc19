//! Tests cascading replication, in which three standbys in a remote region receive their WAL
//! through one of the three. Needs root.

use std::time::{Duration, Instant};

use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;

use super::cut::can_cut;
use super::cutover::site::well;
use super::load::Load;
use super::release::release;
use super::rig::{Layout, Rig};
use crate::cluster::within;

const LONG: Duration = Duration::from_secs(60);

async fn ask(rig: &Rig, primary: usize, sql: &str) -> String {
    let session = rig.access.connect_host_if_writable(primary, LONG).await.unwrap();
    let rows = session.client().query(sql, &[]).await.unwrap();
    rows.first().map(|row| row.get(0)).unwrap_or_default()
}

/// Waits until `status` draws `count` standbys behind one relay, and returns that relay.
async fn chain(rig: &Rig, count: usize, not: Option<usize>) -> usize {
    let mut relay = None;
    within(LONG, "the chain", async || {
        let status = well(&rig.cluster.verb(&["status", SERVICE_NAME]));
        let behind = |at: usize| status.matches(&format!("standby of {}", rig.name(at))).count();
        relay = (0..6).find(|at| Some(*at) != not && behind(*at) == count);
        relay.inspect(|_| eprintln!("{status}")).is_some()
    })
    .await;
    relay.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_gets_one_stream_and_outlasts_the_death_of_its_relay_also_in_a_failover() {
    if !can_cut() {
        return;
    }
    let mut rig = Rig::up_over_regions("relays", Layout::WITH_A_CHAIN).await;
    let (primary, load) = (rig.redundant().await, Load::start(&rig).await);
    let streams = "SELECT count(*)::text FROM pg_replication_slots WHERE active";
    assert_eq!(ask(&rig, primary, streams).await, "5");
    rig.declare(|it| it.relays = Some(true)).await;
    let first = chain(&rig, 2, None).await;
    let at = ask(&rig, primary, "SELECT pg_current_wal_lsn()::text").await;
    let advanced =
        format!("SELECT count(*)::text FROM pg_replication_slots WHERE restart_lsn > '{at}'");
    within(LONG, "slots that advance", async || ask(&rig, primary, &advanced).await == "5").await;
    assert_eq!(ask(&rig, primary, streams).await, "3");
    well(&rig.cluster.verb(&["wait", SERVICE_NAME]));

    rig.kill_host(first);
    chain(&rig, 1, Some(first)).await;
    rig.heal().await;
    let second = chain(&rig, 2, None).await;

    let fault = Instant::now();
    rig.kill_host(second);
    rig.kill_host(primary);
    load.resumed(fault, Some(primary)).await;
    chain(&rig, 1, Some(second)).await;
    rig.heal().await;
    let relay = chain(&rig, 2, None).await;
    well(&rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "test"]));

    let relay = [relay, chain(&rig, 2, None).await];
    let to = (3..6).find(|it| !relay.contains(it)).unwrap();
    well(&rig.cluster.verb(&[
        "switchover",
        SERVICE_NAME,
        "--to",
        rig.name(to).as_str(),
        "--reason",
        "test",
        "--wait",
    ]));
    assert!(chain(&rig, 2, None).await < 3);
    assert_eq!(rig.role().await.set.unwrap().members.len(), 2);
    rig.declare(|it| it.relays = None).await;
    within(LONG, "direct streams", async || ask(&rig, to, streams).await == "5").await;
    load.all_kept(&rig).await;
}

/// No agent would advance the primary's slot of a standby that stayed behind its relay.
#[tokio::test(flavor = "multi_thread")]
async fn a_released_standby_leaves_its_relay_and_uses_its_slot_on_the_primary() {
    if !can_cut() {
        return;
    }
    let rig = Rig::up_over_regions("relays-release", Layout::WITH_A_CHAIN).await;
    let primary = rig.redundant().await;
    rig.declare(|it| it.relays = Some(true)).await;
    let relay = chain(&rig, 2, None).await;
    let behind = (3..6).find(|at| *at != relay).unwrap();

    well(&rig.cluster.verb(&["pause", SERVICE_NAME, "--reason", "test"]));
    for instance in rig.instances().iter().rev() {
        assert!(signal_agent(instance, ProcessSignal::Kill).unwrap());
    }
    for at in [primary, behind] {
        assert_eq!(release(&rig, at, &["--yes"]).0["stopped"], true);
    }
    within(LONG, "the deletion", async || {
        rig.cluster.verb(&["services", "delete", SERVICE_NAME, "--yes"]).status.success()
    })
    .await;
    assert_eq!(release(&rig, behind, &["--yes"]).0["released"], true);

    let file = rig.instances()[behind].data_dir().join("postgresql.conf");
    let text = std::fs::read_to_string(file).unwrap();
    let setting = |key: &str| text.lines().rfind(|line| line.starts_with(key)).unwrap_or_default();
    let host = format!("host={} ", rig.instances()[primary].host);
    assert!(setting("primary_conninfo").replace('\'', "").contains(&host), "{text}");
    assert!(setting("primary_slot_name").contains(rig.name(behind).as_str()), "{text}");
}
