//! Tests a service's point-in-time recovery windows, the WAL archive gaps that end those windows,
//! and ordinary restores.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, http};
use serde_json::Value;

use super::site::{Site, give, refused, said, well};
use crate::cluster::{until, within};

const LONG: Duration = Duration::from_secs(90);

impl Site {
    pub(super) fn windows(&self) -> Vec<Value> {
        let status = self.rig.cluster.json(&["status"]);
        status["restorable"][0]["windows"].as_array().cloned().unwrap_or_default()
    }

    /// Ends a segment with a commit, and returns its file in the archive.
    async fn archived(&self, primary: usize) -> PathBuf {
        self.sql(primary, "INSERT INTO t VALUES (1)").await;
        let name = self.sql(primary, "SELECT pg_walfile_name(pg_switch_wal())").await;
        let is_done = format!("SELECT last_archived_wal >= '{name}' FROM pg_stat_archiver");
        until("the archiver", async || self.sql(primary, &is_done).await == "t").await;
        let found = std::process::Command::new("find")
            .arg(self.store())
            .args(["-name", &format!("{name}-*")])
            .output();
        said(&found.unwrap()).trim().into()
    }

    pub(super) fn explained(&self) -> String {
        said(&self.rig.cluster.verb(&["explain", SERVICE_NAME]))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_starts_a_backup_and_no_host_begins_an_archive_of_its_own() {
    let mut site = Site::up("archive-gap", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    site.sql(primary, "CREATE TABLE t (n int)").await;
    // Only the stanza's own section names the repository.
    let conf = fs::read_to_string(site.store().join("conf")).unwrap();
    let (own, others): (Vec<_>, Vec<_>) = conf.lines().partition(|it| it.starts_with("repo1-path"));
    let conf = format!("{}\n[{SERVICE_NAME}]\n{}\n", others.join("\n"), own[0]);
    let conf = conf.replace("retention-full=9", "retention-full=2");
    fs::write(site.store().join("new"), conf).unwrap();
    fs::rename(site.store().join("new"), site.store().join("conf")).unwrap();
    // The second backup waits for the first one.
    std::thread::scope(|scope| {
        scope.spawn(|| well(&site.backup(primary, &[])));
        well(&site.backup(primary, &[]));
    });
    until("the first window", async || site.windows().len() == 1).await;
    // The windows of both backups stay one only if a commit follows the second backup's listed end.
    let end = site.sql(primary, "SELECT now() + '1 s'").await;
    let has_passed = format!("SELECT now() > '{end}'");
    until("the listed end", async || site.sql(primary, &has_passed).await == "t").await;
    site.archived(primary).await;

    // The archive loses a segment that no host has any more.
    let lost = site.archived(primary).await;
    let name = lost.file_name().unwrap().to_string_lossy()[..24].to_owned();
    site.archived(primary).await;
    fs::remove_file(&lost).unwrap();
    let next = (primary + 1) % 3;
    for one in site.rig.instances() {
        let _ = fs::remove_file(one.data_dir().join("pg_wal").join(&name));
    }
    assert!(well(&site.backup(primary, &["--list"])).contains("does not reach"));
    well(&site.rig.cluster.verb(&[
        "switchover",
        SERVICE_NAME,
        "--to",
        site.rig.name(next).as_str(),
        "--reason",
        "x",
    ]));
    within(LONG, "a second window", async || site.windows().len() == 2).await;
    assert!(site.rig.log(next).contains(&format!("the archive lacks {name}")));
    assert!(!site.explained().contains("archive_gap"));
    let backup_count = || well(&site.backup(next, &["--list"])).lines().count();
    assert_eq!(backup_count(), 3, "the agent's own backup expires nothing");
    well(&site.backup(next, &[]));
    assert_eq!(backup_count(), 2, "a backup that was asked for applies the retention");
    let metrics = http::get(&site.rig.instances()[next].http, "/metrics", LONG).await.unwrap();
    assert!(metrics.body.contains("\nregent_agent_backup_age_seconds"));

    // The repository is not mounted on the next primary's host.
    let (repo, away) = (site.store().join("repo"), site.store().join("away"));
    site.rig.redundant().await;
    fs::rename(&repo, &away).unwrap();
    fs::create_dir(&repo).unwrap();
    give(&repo, &away);
    site.rig.kill_host(next);
    within(LONG, "the condition", async || site.explained().contains("sees an empty archive"))
        .await;
    let primary = site.rig.heal().await;
    refused(&site.backup(primary, &[]), "--claim-archive");
    assert_eq!(fs::read_dir(&repo).unwrap().count(), 0);
    well(&site.backup(primary, &["--claim-archive"]));
    within(LONG, "the new archive", async || !site.explained().contains("archive_")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_the_time_of_a_drop_database_names_what_it_gives_up() {
    let site = Site::up("restore-drop", ReplicationMode::Quorum, |text, _| text).await;
    for at in 0..3 {
        site.sql(at, "ALTER SYSTEM SET max_prepared_transactions = 2").await;
    }
    well(&site.rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "prepared transactions"]));
    let primary = site.rig.redundant().await;
    site.sql(primary, "CREATE DATABASE shop").await;
    site.sql(
        primary,
        "CREATE TABLE t AS SELECT 1 n; CREATE TABLE gone (); CREATE UNLOGGED TABLE cache ()",
    )
    .await;
    site.sql(primary, "SELECT pg_create_logical_replication_slot('warehouse', 'pgoutput')").await;
    well(&site.backup(primary, &[]));
    site.sql(primary, "SELECT pg_sleep(2)").await;
    site.sql(primary, "BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'pay-17'").await;
    // As the server's log prints it.
    let now =
        "SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.MS \"UTC\"')";
    let moment = site.sql(primary, now).await;
    for sql in ["DROP DATABASE shop", "COMMIT PREPARED 'pay-17'", "TRUNCATE t", "DROP TABLE gone"] {
        site.sql(primary, sql).await;
    }
    let words =
        ["database", "restore", SERVICE_NAME, "--to", &moment, "--yes", "--reason", "mistake"];
    let report = well(&tokio::task::block_in_place(|| site.rig.cluster.verb(&words)));
    for words in [
        "discarded: database shop: dropped",
        "discarded: app.public.t: truncated",
        "discarded: app.public.gone: dropped",
        "slot warehouse is lost",
        "'pay-17' of database app is open again",
        "unlogged table public.cache",
    ] {
        assert!(report.contains(words), "{words}: {report}");
    }
    let primary = site.rig.redundant().await;
    let back =
        "SELECT datconnlimit + (SELECT count(*) FROM t) FROM pg_database WHERE datname = 'shop'";
    assert_eq!(site.sql(primary, back).await, "0");
    well(&site.rig.cluster.verb(&["verify", SERVICE_NAME]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_lists_the_loss_among_a_hundred_thousand_tables() {
    let site = Site::up("restore-many", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    let many = "DO $$ BEGIN FOR i IN 1..100000 LOOP EXECUTE format('CREATE TABLE \
      tenant_invoice_lines_%s (n int)', i);
      IF i % 500 = 0 THEN COMMIT; END IF; END LOOP; END $$";
    site.sql(primary, many).await;
    well(&site.backup(primary, &[]));
    site.sql(primary, "SELECT pg_sleep(2); INSERT INTO tenant_invoice_lines_99999 VALUES (1)")
        .await;
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM tenant_invoice_lines_99999").await;
    let report = well(&site.database("restore", &format!("--to {moment} --yes --reason mistake")));
    assert!(
        report.contains("tenant_invoice_lines_99999: 0 inserted, 0 updated, 1 deleted"),
        "{report}"
    );
    assert_eq!(site.sql(site.rig.redundant().await, "TABLE tenant_invoice_lines_99999").await, "1");
}
