//! Tests restores and clones from a source whose real state differs from its apparent state, such
//! as a backup that is newer than the backup list claims.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Output;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use serde_json::Value;

use super::clones::reinit;
use super::restores::{archived, in_archive};
use super::site::{Site, give, refused, said, well};
use crate::cluster::{until, within};
use crate::database::verify::lose_writes;

const LONG: Duration = Duration::from_secs(120);
const ROWS: &str = "CREATE TABLE t AS SELECT generate_series(1, 500) n";
const COUNT: &str = "SELECT count(*) FROM t";

fn verify(site: &Site) -> Output {
    tokio::task::block_in_place(|| site.rig.cluster.verb(&["verify", SERVICE_NAME]))
}

/// Takes a backup, and returns the time of its end.
fn back_up(site: &Site, at: usize) -> String {
    let out = site.backup(at, &["-o", "json"]);
    well(&out);
    let taken: Value = serde_json::from_slice(&out.stdout).unwrap();
    taken["backup"]["ended"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_fails_if_its_backup_is_later_than_the_target_although_the_list_denies_that() {
    let site = Site::up("late-backup", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    site.sql(primary, ROWS).await;
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM t").await;
    let is_later = format!("SELECT now() > '{moment}'::timestamptz + '1 s'");
    until("the next second", async || site.sql(primary, &is_later).await == "t").await;
    // The clock of the repository's host is an hour slow.
    let hook = site.store().join("pgbackrest");
    let text = fs::read_to_string(&hook).unwrap();
    fs::write(&hook, text.replace(".timestamp.stop + 1", ".timestamp.stop - 3600")).unwrap();

    // PostgreSQL itself refuses the target if a test commit falls into the backup.
    let is_refused_by_the_agent = async || {
        back_up(&site, primary);
        archived(&site, primary).await;
        let out = site.database("restore", &format!("--to {moment} --rehearse"));
        refused(&out, "was aborted");
        said(&out).contains("the restored copy may already contain commits after the target time")
    };
    within(LONG, "a backup without a commit", is_refused_by_the_agent).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_without_later_wal_is_restored_to_its_own_end() {
    let site = Site::up("lone-backup", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    site.sql(primary, ROWS).await;
    let ended = back_up(&site, primary);
    let next = archived(&site, primary).await;
    let has_passed = format!("SELECT now() > '{ended}'");
    until("the end of the backup", async || site.sql(primary, &has_passed).await == "t").await;
    site.sql(primary, "DELETE FROM t").await;
    let is_kept = format!("SELECT count(*) > 0 FROM pg_ls_waldir() WHERE name = '{next}'");
    until("the primary to remove that segment", async || {
        archived(&site, primary).await;
        site.sql(primary, "CHECKPOINT").await;
        site.sql(primary, &is_kept).await == "f"
    })
    .await;
    back_up(&site, primary);
    // Retention keeps only the segments that the old backup itself needs.
    fs::remove_file(in_archive(&site, &next).unwrap()).unwrap();

    let done = well(&site.database("restore", &format!("--to {ended} --yes --reason old-rows")));
    assert!(done.contains("the WAL ends with backup") && !done.contains("is from ,"), "{done}");
    site.rig.redundant().await;
    for at in 0..3 {
        assert_eq!(site.sql(at, COUNT).await, "500");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_uses_no_backup_from_before_the_repair_of_a_difference() {
    let mut site = Site::up("repaired", ReplicationMode::Quorum, |text, _| text).await;
    let first = site.rig.redundant().await;
    let (wrong, third) = ((first + 1) % 3, (first + 2) % 3);
    site.sql(first, ROWS).await;
    lose_writes(&mut site, (first, wrong), &["t"], "INSERT INTO t VALUES (501)").await;
    assert_eq!(site.switch_over(first).await, wrong);
    let ended = back_up(&site, wrong);
    refused(&verify(&site), "differ");
    assert_eq!(site.switch_over(wrong).await, third);
    reinit(&site, wrong).await;
    let report = well(&verify(&site));

    let log = reinit(&site, first).await;
    assert_eq!(site.sql(first, COUNT).await, "501", "{log}");
    assert!(report.contains("take a new full backup"), "{report}");
    let plan = well(&site.database("restore", &format!("--to {ended}")));
    assert!(plan.contains("may contain a data difference"), "{plan}");

    back_up(&site, third);
    assert!(!well(&verify(&site)).contains("take a new full backup"));
    let log = reinit(&site, first).await;
    assert!(log.contains("from=the archive"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_host_gets_the_present_files_of_the_primary_from_any_source() {
    let mut site = Site::up("primary-files", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    let (new, other) = ((primary + 1) % 3, (primary + 2) % 3);
    let instances = site.rig.instances().to_vec();
    let put = |at: usize, name: &str, text: &str| {
        let path = instances[at].data_dir().join(name);
        fs::write(&path, text).unwrap();
        give(&path, &instances[at].dir);
    };
    for at in [primary, other] {
        site.sql(at, "ALTER SYSTEM SET work_mem = '11MB'").await;
        put(at, "client.crt", "old");
        put(at, "retired.conf", "");
        for name in ["conf.d", "conf.d/app"] {
            fs::create_dir(instances[at].data_dir().join(name)).unwrap();
            give(&instances[at].data_dir().join(name), &instances[at].dir);
        }
        put(at, "conf.d/app/changed.conf", "old");
        put(at, "conf.d/app/retired.conf", "");
        put(at, "notify.sh", "true");
        let script = instances[at].data_dir().join("notify.sh");
        fs::set_permissions(script, Permissions::from_mode(0o700)).unwrap();
    }
    back_up(&site, primary);
    site.sql(primary, "ALTER SYSTEM SET work_mem = '22MB'").await;
    put(primary, "client.crt", "rotated");
    fs::remove_file(instances[primary].data_dir().join("retired.conf")).unwrap();
    put(primary, "conf.d/app/changed.conf", "new");
    fs::remove_file(instances[primary].data_dir().join("conf.d/app/retired.conf")).unwrap();
    put(primary, "unreadable.bak", "a copy");
    let unreadable = instances[primary].data_dir().join("unreadable.bak");
    fs::set_permissions(unreadable, Permissions::from_mode(0o000)).unwrap();

    for source in ["the archive", site.rig.name(other).to_string().as_str()] {
        site.rig.kill_host(new);
        site.rig.host_gone(new).await;
        until("a set without it", async || {
            let role = site.rig.role().await;
            role.covered && !role.set.unwrap().members.contains(&instances[new].id)
        })
        .await;
        let (dir, seen) = (instances[new].data_dir(), site.rig.log(new).len());
        fs::remove_dir_all(&dir).unwrap();
        // The agent keeps a copy of the host's files from its first review on.
        let kept = instances[new].dir.join("agent/engine/own");
        assert!(fs::remove_dir_all(&kept).is_ok() || !kept.exists());
        site.rig.heal().await;
        let log = site.rig.log(new)[seen..].to_owned();
        assert!(log.contains(&format!("instance from={source}")), "{log}");
        assert_eq!(site.sql(new, "SHOW work_mem").await, "22MB", "from {source}");
        assert_eq!(fs::read_to_string(dir.join("client.crt")).unwrap(), "rotated");
        assert!(!dir.join("retired.conf").exists());
        assert_eq!(fs::read_to_string(dir.join("conf.d/app/changed.conf")).unwrap(), "new");
        assert!(!dir.join("conf.d/app/retired.conf").exists());
        let mode = fs::metadata(dir.join("notify.sh")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "from {source}");
        // Without a backup in the list, the next clone copies the other standby.
        let hook = site.store().join("pgbackrest");
        let text = fs::read_to_string(&hook).unwrap();
        fs::write(&hook, text.replace("lines_with set ", "lines_with none ")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_physical_upgrade_links_no_files_of_a_standby_while_instances_differ() {
    let Some((mut site, to)) = super::upgrades::up("differs", ReplicationMode::Quorum).await else {
        return;
    };
    let primary = site.rig.redundant().await;
    let wrong = (primary + 1) % 3;
    site.sql(primary, ROWS).await;
    lose_writes(&mut site, (primary, wrong), &["t"], "INSERT INTO t VALUES (501)").await;
    refused(&verify(&site), "differ");
    let words = format!("--to {to} --way physical --yes --reason newer");
    let done = well(&site.database("upgrade", &words));
    site.rig.redundant().await;
    assert_eq!(site.sql(wrong, COUNT).await, "501", "{done}");
    assert!(done.contains("has found that instances differ"), "{done}");
}
