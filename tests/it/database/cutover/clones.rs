//! Tests cloning a standby from the backup archive or from another standby, which avoids load on
//! the primary.

use std::fs;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;

use super::site::{Site, well};
use crate::cluster::{until, within};
use crate::database::load::Load;

const LONG: Duration = Duration::from_secs(90);
const TABLES: &str = "DO $$ BEGIN FOR n IN 1..20 LOOP EXECUTE format(
    'CREATE TABLE t%s AS SELECT repeat(''x'', 900) FROM generate_series(1, 4000)', n); END LOOP; END $$";

/// Returns what the agent has logged meanwhile.
pub(super) async fn reinit(site: &Site, at: usize) -> String {
    let (seen, name) = (site.rig.log(at).len(), site.rig.name(at));
    well(&site.rig.cluster.verb(&[
        "reinit",
        SERVICE_NAME,
        name.as_str(),
        "--yes",
        "--reason",
        "test",
    ]));
    site.rig.redundant().await;
    site.rig.log(at)[seen..].to_owned()
}

/// The number after the last `words`.
fn number(text: &str, words: &str) -> Option<u64> {
    text.rsplit_once(words)?.1.split_whitespace().next()?.parse().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_continues_from_the_archive_and_takes_a_standby_when_that_is_damaged() {
    let more = "[postgres]\ncopy_max_mib_s = 20\ncopy_compression = \"lz4\"\n";
    let mut site =
        Site::up("clones", ReplicationMode::Quorum, |text, _| text.replace("[postgres]\n", more))
            .await;
    let (at, load) = (site.rig.redundant().await, Load::start(&site.rig).await);
    site.sql(at, TABLES).await;
    well(&site.backup(at, &[]));
    let primary = site.switch_over(at).await;
    site.sql(primary, "CREATE TABLE later AS SELECT 7").await;

    let log = reinit(&site, at).await;
    assert!(log.contains("from=the archive") && number(&log, "present_mib=") > Some(70), "{log}");
    assert_eq!(site.sql(at, "TABLE later").await, "7");

    // The host loses its data, and its agent dies in the clone.
    let one = site.rig.instances()[at].clone();
    site.rig.kill_host(at);
    site.rig.host_gone(at).await;
    until("a set without it", async || {
        let role = site.rig.role().await;
        role.covered && !role.set.unwrap().members.contains(&one.id)
    })
    .await;
    fs::remove_dir_all(one.data_dir()).unwrap();
    let seen = site.rig.log(at).len();
    regent_lab::databases::start_agent(&mut site.rig.cluster.lab, at).unwrap();
    within(LONG, "half of the clone", async || {
        let shown = well(&site.rig.cluster.verb(&["explain", SERVICE_NAME]));
        number(&shown, "clone of the archive: ") > Some(40) && shown.contains("MiB/s")
    })
    .await;
    assert!(signal_agent(&site.rig.instances()[at], ProcessSignal::Kill).unwrap());
    site.rig.heal().await;
    let log = site.rig.log(at)[seen..].to_owned();
    assert!(log.contains("from=the archive") && number(&log, "present_mib=") > Some(35), "{log}");
    assert_eq!(site.sql(at, "SELECT count(*) FROM t20").await, "4000");

    let hook = site.store().join("pgbackrest");
    fs::write(&hook, fs::read_to_string(&hook).unwrap().replace("--set=\"$2\"", "--set=lost"))
        .unwrap();
    let log = reinit(&site, at).await;
    let standby = site.rig.name(3 - at - primary);
    assert!(
        log.contains("fails repeatedly") && log.contains(&format!("instance from={standby}")),
        "{log}"
    );
    site.fail_over(primary).await;
    load.all_kept(&site.rig).await;
    assert_eq!(site.dirs("regent-copy") + site.dirs(".old-"), 0);
}
