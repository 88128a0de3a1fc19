//! Tests differential and incremental backups with pgBackRest, and `regent database backup`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;
use serde_json::Value;

use super::clones::reinit;
use super::restores::{archived, drill};
use super::site::{Site, refused, well};
use crate::cluster::{REGENT, until, within};

const LONG: Duration = Duration::from_secs(150);
/// 100 tables with the same amount of data, which compresses little.
const TABLES: &str = "DO $$ BEGIN FOR n IN 1..100 LOOP EXECUTE format('CREATE TABLE t%s AS
    SELECT i, md5(random()::text) FROM generate_series(1, 3000) i', n); END LOOP; END $$";
const CHANGED: &str =
    "SELECT (SELECT count(*) FROM t1 WHERE i < 0) + (SELECT count(*) FROM t2 WHERE i < 0)";

fn json(out: &Output) -> Value {
    well(out);
    serde_json::from_slice(&out.stdout).unwrap()
}

fn id(backup: &Value) -> &str {
    backup["id"].as_str().unwrap()
}

async fn damage_a_page(site: &Site, at: usize) {
    site.sql(at, "CREATE TABLE cold AS SELECT generate_series(1, 5000)").await;
    site.sql(at, "VACUUM FREEZE cold").await;
    let file = site.sql(at, "CHECKPOINT; SELECT pg_relation_filepath('cold')").await;
    let path = site.rig.instances()[at].data_dir().join(&file);
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"bad", 14_000).unwrap();
}

impl Site {
    fn take(&self, words: &str) -> Value {
        json(&self.database("backup", &format!("{words} -o json")))["backup"].clone()
    }

    fn listed(&self) -> Vec<Value> {
        let all = json(&self.database("backup", "--list -o json"));
        all.as_array().unwrap().iter().map(|it| it["backup"].clone()).collect()
    }

    /// Replaces a text in the backup program, which every later call then runs.
    fn edit_hook(&self, old: &str, new: &str) {
        let (hook, next) = (self.store().join("pgbackrest"), self.store().join("next"));
        let text = fs::read_to_string(&hook).unwrap();
        assert!(text.contains(old), "{old}");
        fs::copy(&hook, &next).unwrap();
        fs::write(&next, text.replace(old, new)).unwrap();
        fs::rename(next, hook).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_is_small_spans_a_switchover_and_is_used_only_while_it_is_whole() {
    let site = Site::up("chain", ReplicationMode::Quorum, |text, _| text).await;
    let old = site.rig.redundant().await;
    site.sql(old, TABLES).await;
    site.sql(old, "VACUUM (FREEZE, ANALYZE)").await;
    let full = site.take("--type differential");
    assert_eq!(full["type"], "full");
    assert!(full["warnings"].to_string().contains("the backup to build on is missing"), "{full}");

    site.sql(old, "UPDATE t1 SET i = -i").await;
    let differential = site.take("--type differential --reason chain");
    assert_eq!(differential["parent"], full["id"]);
    let [small, large] = [&differential, &full].map(|it| it["stored_bytes"].as_u64().unwrap());
    println!("with 1 of 100 tables changed, a differential backup stores {small} of {large} bytes");
    assert!(small * 10 < large, "{small} of {large} bytes");
    assert!(
        well(&site.rig.cluster.verb(&["audit", "list"])).contains("base backup (differential)")
    );

    let at = site.switch_over(old).await;
    site.sql(at, "UPDATE t2 SET i = -i").await;
    let incremental = site.take("--type incremental");
    assert_eq!(incremental["parent"], differential["id"]);
    assert_eq!(site.listed().len(), 3);
    archived(&site, at).await;
    let plan = well(&site.database("restore", "--to end"));
    assert!(plan.contains(&format!("backup {} of", id(&incremental))), "{plan}");
    let report = drill(&site, &format!("SELECT ({CHANGED}) = 6000"), 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");
    assert!(reinit(&site, old).await.contains("from=the archive"));
    assert_eq!(site.sql(old, CHANGED).await, "6000");

    let middle = site.store().join(format!("repo/backup/{SERVICE_NAME}/{}", id(&differential)));
    for name in ["backup.manifest", "backup.manifest.copy"] {
        fs::write(middle.join(name), "garbage").unwrap();
    }
    assert!(well(&site.database("backup", "--list")).contains("its manifest is corrupt"));
    fs::remove_dir_all(middle).unwrap();
    let lacks = format!("because the archive lacks backup {}", id(&differential));
    assert!(well(&site.database("backup", "--list")).contains(&lacks));
    assert_eq!(Vec::from_iter(site.listed().iter().map(id)), [id(&full)]);
    refused(&site.database("restore", &format!("--to end --backup {}", id(&incremental))), &lacks);
    let restored = well(&site.database("restore", "--to end --yes --reason chain"));
    assert!(restored.contains(&format!("backup {} of", id(&full))), "{restored}");
    let at = site.rig.redundant().await;
    assert_eq!(site.sql(at, CHANGED).await, "6000");
    assert_eq!(site.take("--type incremental")["type"], "full");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backup_builds_on_a_damaged_one() {
    let site = Site::up("damaged-chain", ReplicationMode::Quorum, |text, _| text).await;
    let at = site.rig.redundant().await;
    let clean = site.take("");
    damage_a_page(&site, at).await;
    assert!(site.take("--type incremental")["damage"].is_string());

    site.switch_over(at).await;
    let next = site.take("--type incremental");
    assert_eq!((&next["type"], &next["parent"]), (&"differential".into(), &clean["id"]), "{next}");
    assert!(next["damage"].is_null(), "{next}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lasting_damage_neither_repeats_full_backups_nor_expires_the_undamaged_one() {
    let site = Site::up("lasting-damage", ReplicationMode::Quorum, |text, _| text).await;
    let (at, conf) = (site.rig.redundant().await, site.store().join("conf"));
    let text = fs::read_to_string(&conf).unwrap();
    fs::write(&conf, text.replace("retention-full=9", "retention-full=2")).unwrap();
    site.take("");
    damage_a_page(&site, at).await;
    assert!(site.take("")["damage"].is_string());

    // A timer makes the same choices as the schedule.
    let timer = ["--type=diff", "--if-older-than=1s", "-o", "json"];
    within(LONG, "the timer's backup", async || json(&site.backup(at, &timer))["taken"] == true)
        .await;
    assert_eq!(site.listed()[2]["type"], "differential");
    assert_eq!(site.take("--type differential")["type"], "full");
    let damaged = Vec::from_iter(site.listed().iter().map(|it| it["damage"].is_string()));
    assert_eq!(damaged, [false, true, true, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_the_wal_of_a_timeline_to_which_a_rollback_has_returned() {
    let site = Site::up("rollback-retention", ReplicationMode::Quorum, |text, _| text).await;
    let (at, conf) = (site.rig.redundant().await, site.store().join("conf"));
    let text = fs::read_to_string(&conf).unwrap();
    fs::write(&conf, text.replace("retention-full=9", "retention-full=2")).unwrap();
    site.take("");
    archived(&site, at).await;
    well(&site.database("restore", "--to end --yes --reason x"));
    site.rig.redundant().await;
    let abandoned = site.take("");
    well(&site.database("back", "--yes --reason x"));
    site.rig.redundant().await;

    // The abandoned backup is now the oldest one that retention keeps, and then it expires too.
    let first = site.take("");
    assert_eq!(Vec::from_iter(site.listed().iter().map(id)), [id(&abandoned), id(&first)]);
    site.take("--type incremental");
    site.take("");
    let all = json(&site.database("backup", "--list -o json"));
    let current = Vec::from_iter(all.as_array().unwrap().iter().map(|it| it["is_current"] == true));
    assert_eq!(current, [true; 3], "{all}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schedule_follows_the_primary_and_sets_the_age_at_which_a_backup_is_old() {
    let schedule = "[backup]\nevery_ms = 604800000\ndifferential_every_ms = 60000\n";
    let change = |text: String, _: &_| text.replace("[backup]\n", schedule);
    let site = Site::up("schedule", ReplicationMode::Quorum, change).await;
    let at = site.rig.redundant().await;
    let types = || Vec::from_iter(site.listed().iter().map(|it| it["type"].clone()));
    let scheduled = |at| site.rig.log(at).contains("took a scheduled backup");
    within(LONG, "the first backup", async || scheduled(at)).await;
    let at = site.switch_over(at).await;
    within(LONG, "the second backup", async || scheduled(at)).await;
    assert_eq!(types()[..2], ["full", "differential"]);
    // The packaged timer takes the schedule's type too.
    let timer = json(&site.backup(at, &["-o", "json"]));
    assert_eq!(timer["backup"]["type"], "differential");
    let limit =
        || site.rig.cluster.json(&["status"])["restorable"][0]["backup_age_limit_ms"].clone();
    within(LONG, "the age limit", async || limit() == 360_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requested_backup_shows_its_progress_and_never_passes_for_done_when_it_is_not() {
    let mut site = Site::up("backup-job", ReplicationMode::Quorum, |text, _| text).await;
    let (at, store) = (site.rig.redundant().await, site.store());
    let (gate, entered) = (store.join("gate"), store.join("entered"));
    let pause = format!(
        "echo progress 42; touch {}; while [ -e {} ]; do sleep 0.1; done; with_progress back_up",
        entered.display(),
        gate.display()
    );
    site.edit_hook("with_progress back_up", &pause);
    // Runs the command, and calls `meanwhile` while the backup program waits at the gate.
    let interrupted = |site: &Site, meanwhile: &dyn Fn()| {
        let _ = fs::remove_file(&entered);
        fs::write(&gate, "").unwrap();
        let run = || site.rig.cluster.verb(&["database", "backup", SERVICE_NAME]);
        std::thread::scope(|scope| {
            let command = scope.spawn(run);
            while !entered.exists() && !command.is_finished() {
                std::thread::sleep(Duration::from_millis(50));
            }
            meanwhile();
            let out = command.join().unwrap();
            let _ = fs::remove_file(&gate);
            out
        })
    };

    let out = interrupted(&site, &|| {
        assert!(site.listed().is_empty());
        follows(&site, &gate);
    });
    assert!(well(&out).contains("backup taken: "));
    assert_eq!(site.listed().len(), 1);

    let switchover = ["switchover", SERVICE_NAME, "--reason", "planned", "--wait"];
    let out = interrupted(&site, &|| drop(well(&site.rig.cluster.verb(&switchover))));
    refused(&out, "stopped serving as the primary during the backup");
    let next = site.rig.redundant().await;
    assert_ne!(next, at);

    site.edit_hook("update differential incremental", "update");
    refused(&site.database("backup", "--type differential"), "cannot take differential backups");
    site.edit_hook("--start-fast backup", "--no-such-option backup");
    refused(&site.database("backup", ""), "invalid option '--no-such-option'");

    // Any agent can list the backups.
    assert!(signal_agent(&site.rig.instances()[next], ProcessSignal::Kill).unwrap());
    until("a listing", async || site.database("backup", "--list").status.success()).await;
    assert_eq!(site.listed().len(), 1);
    site.rig.heal().await;
}

/// Checks that a second command follows the running backup, and opens the gate once it has shown the
/// progress.
fn follows(site: &Site, gate: &Path) {
    let mut command = Command::new(REGENT);
    command.args(["lab", "exec", "--dir"]).arg(&site.rig.cluster.lab.dir);
    // The running backup is a full one, which is at least as good.
    command.args(["--", "database", "backup", SERVICE_NAME, "--type", "incremental"]);
    let mut command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(command.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().contains("following it instead of taking another"));
    assert!(lines.any(|line| line.contains("taking the full backup: 42 %")));
    fs::remove_file(gate).unwrap();
    lines.for_each(drop);
    assert!(command.wait().unwrap().success());
}
