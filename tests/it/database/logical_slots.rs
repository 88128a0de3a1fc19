//! Tests change data capture across changes of primary: a consumer misses no change, or Regent says
//! that its slot is left behind.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::writer::WriteOutcome;
use serde_json::{Value, json};
use tokio::process::Command;

use super::cutover::site::{Site, programs, well, without_archive};
use super::load::Load;
use crate::cluster::{has_words, until, within};

/// A former primary needs a rewind, and then up to 30 s for each attempt to copy a slot.
const COPIED_WITHIN: Duration = Duration::from_secs(120);

async fn site_with(what: &str, bin_dir: &str) -> Site {
    let change = |text: String, _: &_| {
        let line = |line: &str| match line.starts_with("bin_dir") {
            true => format!("bin_dir = {bin_dir:?}\n"),
            false => format!("{line}\n"),
        };
        without_archive(&text).lines().map(line).collect()
    };
    Site::up(what, ReplicationMode::Quorum, change).await
}

fn run(site: &Site, words: &str) -> String {
    let words = Vec::from_iter(words.split(' '));
    well(&tokio::task::block_in_place(|| site.rig.cluster.verb(&words)))
}

/// The slots for the next failover, according to `regent status`.
fn forecast(site: &Site) -> Value {
    let status = tokio::task::block_in_place(|| site.rig.cluster.json(&["status", SERVICE_NAME]));
    status["health"][0]["next_failover"]["logical_slots"].clone()
}

/// A client program that connects to whichever instance is the primary.
fn client(site: &Site, program: &str, options: &str) -> Command {
    let all = site.rig.instances();
    let hosts = Vec::from_iter(all.iter().map(|it| it.dir.display().to_string())).join(",");
    let ports = Vec::from_iter(all.iter().map(|it| it.port.to_string())).join(",");
    let mut command = Command::new(program);
    command.kill_on_drop(true).stdout(Stdio::null()).stderr(Stdio::null()).arg(format!(
        "--dbname=host={hosts} port={ports} user=postgres dbname=app {options} \
         target_session_attrs=read-write"
    ));
    command
}

/// Turns the slot `cdc` into a failover slot, as the manual describes.
async fn make_failover_slot(site: &Site, bin_dir: &str) {
    let mut alter = client(site, &format!("{bin_dir}/psql"), "replication=database");
    alter.arg("--command=ALTER_REPLICATION_SLOT cdc (FAILOVER true)");
    assert!(alter.status().await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_misses_no_change_over_ten_switchovers_and_failovers() {
    let Some(bin_dir) = programs("18") else { return };
    let mut site = site_with("cdc", &bin_dir).await;
    let mut primary = site.rig.redundant().await;
    site.sql(primary, "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')").await;
    make_failover_slot(&site, &bin_dir).await;
    // `pg_recvlogical` reconnects automatically, and never creates the slot again.
    let changes = site.rig.dir().join("changes");
    let mut consumer = client(&site, &format!("{bin_dir}/pg_recvlogical"), "");
    consumer.args(["--slot=cdc", "--start", "--fsync-interval=1", "--status-interval=1", "--file"]);
    let _consumer = consumer.arg(&changes).spawn().unwrap();
    // A copy becomes usable at a record of the running transactions. PostgreSQL writes one only every
    // 15 s, which would make this test slow.
    let mut snapshot = client(&site, &format!("{bin_dir}/psql"), "");
    snapshot.arg("--command=SELECT pg_log_standby_snapshot()");
    let snapshots = tokio::spawn(async move {
        loop {
            snapshot.status().await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
    let load = Load::start(&site.rig).await;
    let ready = json!([{ "name": "cdc", "readiness": "ready" }]);
    until("the slot in the status", async || forecast(&site)["slots"][0]["name"] == "cdc").await;

    for round in 0..10 {
        let former = primary;
        if round % 2 == 0 {
            // The first target has a new slot to copy, and the others have just been rewound.
            let lagging = site.rig.operations().await.pop().map(|it| it.from);
            let lagging = lagging.filter(|it| !it.is_empty()).map(|it| site.rig.at(&it));
            let to = site.rig.name(lagging.unwrap_or((primary + 1) % 3));
            let said = run(&site, &format!("switchover orders --to {to} --reason test --wait"));
            assert!(has_words(&said, "logical slots ready: cdc"), "{said}");
        } else {
            within(COPIED_WITHIN, "ready copies", async || forecast(&site)["slots"] == ready).await;
            site.fail_over(primary).await;
        }
        primary = site.rig.redundant().await;
        assert_ne!(primary, former);
        let check = site.rig.finished().await.logical_slots.unwrap();
        assert_eq!((check.slots.len(), check.warning), (1, None), "round {round}");
        load.progress(50).await;
    }

    let ledger = load.all_kept(&site.rig).await;
    let acked = ledger.attempts().iter().filter(|it| it.outcome == WriteOutcome::Acked);
    let acked = BTreeSet::from_iter(acked.map(|it| it.id.to_string()));
    until("every acknowledged row at the consumer", async || {
        let text = std::fs::read_to_string(&changes).unwrap();
        let inserts = text.lines().filter_map(|line| line.split_once("INSERT: id[bigint]:"));
        let ids = inserts.filter_map(|(_, rest)| Some(rest.split(' ').next()?.to_owned()));
        acked.is_subset(&ids.collect())
    })
    .await;
    snapshots.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_standbys_do_not_copy_is_named_before_and_after_a_change_of_primary() {
    // Version 15 copies no slot, version 16 no two-phase slot, and version 18 none without `failover`.
    for version in ["15", "16", "18"] {
        let Some(bin_dir) = programs(version) else { continue };
        let mut site = site_with("cdc-left", &bin_dir).await;
        let mut primary = site.rig.redundant().await;
        let create = "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput', false, true)";
        let warning = "1 logical slot is not ready: cdc (standbys do not copy it)";
        for is_planned in [true, false] {
            site.sql(primary, create).await;
            let named = json!([{ "name": "cdc", "readiness": "not_copied" }]);
            until("the slot in the status", async || forecast(&site)["slots"] == named).await;
            for words in
                ["status orders", "switchover orders --dry-run", "failover orders --dry-run"]
            {
                let said = run(&site, words);
                assert!(has_words(&said, warning), "{words}: {said}");
            }
            if is_planned {
                let said = run(&site, "switchover orders --reason test");
                assert!(has_words(&said, warning), "{said}");
            } else {
                site.fail_over(primary).await;
            }
            let operation = site.rig.finished().await;
            primary = site.rig.redundant().await;
            let record = run(&site, "operations show orders");
            assert!(has_words(&record, warning), "{record}");
            let status = run(&site, "status orders");
            let (kind, id, to) = (operation.kind, operation.id, operation.to);
            let problem = format!("{kind} {id} to {to} may have broken logical replication");
            assert!(has_words(&status, &problem), "{status}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_created_just_before_a_switchover_is_reported() {
    let Some(bin_dir) = programs("15") else { return };
    let site = site_with("cdc-new", &bin_dir).await;
    // The agent's periodic sample could see the slot by chance in one round, but hardly in all.
    for round in 0..6 {
        let primary = site.rig.redundant().await;
        let create = format!("SELECT pg_create_logical_replication_slot('s{round}', 'pgoutput')");
        site.sql(primary, &create).await;
        site.rig.request_switchover().await;
        let check = site.rig.finished().await.logical_slots.unwrap_or_default();
        assert!(check.slots.iter().any(|it| it.name == format!("s{round}")), "{check:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_keeps_running_checkpoints_while_a_switchover_waits_for_a_slot() {
    let Some(bin_dir) = programs("18") else { return };
    let site = site_with("cdc-wait", &bin_dir).await;
    let primary = site.rig.redundant().await;
    // The copies start after this transaction, and stay temporary because no consumer reads that far.
    site.sql(primary, "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')").await;
    site.sql(primary, "CREATE TABLE unread ()").await;
    make_failover_slot(&site, &bin_dir).await;
    run(&site, "switchover orders --reason test");
    for _ in 0..3 {
        let lsn = site.sql(primary, "SELECT pg_current_wal_lsn()").await;
        let sql = format!(
            "SELECT redo_lsn > '{lsn}' AND NOT pg_is_in_recovery() FROM pg_control_checkpoint()"
        );
        let has_checkpoint = async || site.sql(primary, &sql).await == "t";
        within(Duration::from_secs(10), "a checkpoint during the wait", has_checkpoint).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copy_of_a_slot_that_was_created_again_with_another_plugin_is_replaced() {
    let Some(bin_dir) = programs("16") else { return };
    let site = site_with("cdc-again", &bin_dir).await;
    let primary = site.rig.redundant().await;
    for plugin in ["test_decoding", "pgoutput"] {
        let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
            WHERE slot_name = 'cdc'";
        site.sql(primary, drop).await;
        let create = format!("SELECT pg_create_logical_replication_slot('cdc', '{plugin}')");
        site.sql(primary, &create).await;
        within(Duration::from_secs(60), "a copy with the slot's plugin", async || {
            let consume = "SELECT pg_replication_slot_advance('cdc', pg_current_wal_flush_lsn())";
            site.sql(primary, consume).await;
            let copy = "SELECT max(plugin) FROM pg_replication_slots WHERE slot_name = 'cdc'";
            site.sql((primary + 1) % 3, copy).await == plugin
        })
        .await;
    }
}
