//! Tests rollbacks to data that has become outdated in other ways than by missing commits.

use std::fs;
use std::process::Output;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::restores::archived;
use super::site::{Site, refused, well};
use crate::database::verify::lose_writes;

const WARNING: &str = "run `regent verify` again";

fn verify(site: &Site) -> Output {
    tokio::task::block_in_place(|| site.rig.cluster.verb(&["verify", SERVICE_NAME]))
}

async fn restore(site: &Site) {
    archived(site, site.rig.redundant().await).await;
    well(&site.database("restore", "--to end --yes --reason test"));
    site.rig.redundant().await;
}

/// Changes the password of the replication role as the manual says.
async fn change_password(site: &Site, from: &str, to: &str) {
    let change = format!("ALTER ROLE regent_replication PASSWORD '{to}'");
    site.sql(site.rig.redundant().await, &change).await;
    for instance in site.rig.instances() {
        let text = fs::read_to_string(instance.passfile()).unwrap();
        fs::write(instance.passfile(), text.replace(from, to)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_is_refused_while_a_password_differs_from_that_in_the_previous_data() {
    let site = Site::up("rollback-password", ReplicationMode::Quorum, |text, _| text).await;
    well(&site.backup(site.rig.redundant().await, &[]));
    restore(&site).await;
    let passfile = fs::read_to_string(site.rig.instances()[0].passfile()).unwrap();
    let mut lines = passfile.lines();
    let (_, old) = lines.find_map(|line| line.split_once(":regent_replication:")).unwrap();

    change_password(&site, old, "a-new-password").await;
    refused(&site.database("back", "--yes --reason test"), "password of regent_replication");
    change_password(&site, "a-new-password", old).await;
    let report = well(&site.database("back", "--yes --reason test"));
    assert!(!report.contains(WARNING) && !report.contains("no record"), "{report}");
    site.rig.redundant().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_warns_of_a_difference_that_the_restore_had_removed() {
    let mut site = Site::up("rollback-difference", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    site.sql(primary, "CREATE TABLE t AS SELECT generate_series(1, 500) n").await;
    well(&site.backup(primary, &[]));
    let instances = (primary, (primary + 1) % 3);
    lose_writes(&mut site, instances, &["t"], "INSERT INTO t VALUES (501)").await;
    refused(&verify(&site), "differ");
    restore(&site).await;
    well(&verify(&site));
    let plan = well(&site.database("back", ""));
    assert!(plan.contains(WARNING), "{plan}");
}
