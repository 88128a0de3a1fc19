//! Tests restoring PostgreSQL clusters that Regent did not create.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

use regent_core::spec::ReplicationMode;

use super::restores::{archived, drill};
use super::site::{Site, ask_as, well};
use crate::cluster::until;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_another_superuser_an_older_timeline_and_roots_directory_is_restored() {
    let trust = |text: String, _: &_| text.replace("local all postgres", "local all all");
    let site = Site::up("restore-adopted", ReplicationMode::Quorum, trust).await;
    let at = site.switch_over(site.rig.redundant().await).await;
    site.sql(at, "CREATE TABLE t AS SELECT 1 n; CREATE ROLE other LOGIN SUPERUSER").await;
    well(&site.backup(at, &[]));

    // An archive that was begun on a later timeline has no history of it.
    let histories = |action: &str| {
        let mut find = Command::new("find");
        well(&find.arg(site.store()).args(["-name", "0*.history", action]).output().unwrap())
    };
    archived(&site, at).await;
    histories("-delete");
    let report = drill(&site, "SELECT n = 1 FROM t", 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");
    well(&site.backup(at, &[]));
    until("the history", async || !histories("-print").is_empty()).await;

    // The first superuser gets another name, and `postgres` becomes an ordinary role.
    let one = &site.rig.instances()[at];
    let sql = async |sql: &str| ask_as("other", &one.dir, one.port, sql).await;
    sql("SELECT pg_sleep(1); ALTER ROLE postgres RENAME TO dba; CREATE ROLE postgres LOGIN").await;
    let moment = site.moment(at).await;
    sql("DELETE FROM t").await;
    if rustix::process::geteuid().is_root() {
        // As an adoption by root has left it in release 0.2.0.
        let engine = one.dir.join("agent/engine");
        chown(&engine, Some(0), Some(0)).unwrap();
        fs::set_permissions(&engine, fs::Permissions::from_mode(0o700)).unwrap();
    }
    let done = well(&site.database("restore", &format!("--to {moment} --yes --reason mistake")));
    assert!(done.contains("discarded: app.public.t: 0 inserted, 0 updated, 1 deleted"), "{done}");
    site.rig.redundant().await;
    assert_eq!(sql("SELECT count(*) FROM t").await, "1");
}
