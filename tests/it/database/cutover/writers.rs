//! Tests the single archive writer rule (R11): a second writer to a WAL archive needs approval, and
//! foreign WAL is reported.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::clones::reinit;
use super::new_service::NewService;
use super::restores::{archived, drill, in_archive};
use super::site::{Site, give, refused, said, well};
use crate::cluster::{until, within};
use crate::database::routine_maintenance::apply;

/// The builder watches the archive for up to 90 s, and the agent lists it once a minute.
const LONG: Duration = Duration::from_secs(150);
const TIMELINE: &str = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";

impl Site {
    /// A lab with a backup, and one archived row in `t`. Returns the primary too.
    async fn with_backup(what: &str) -> (Self, usize) {
        let site = Self::up(what, ReplicationMode::Quorum, |text, _| text).await;
        let at = site.rig.redundant().await;
        well(&site.backup(at, &[]));
        site.sql(at, "CREATE TABLE t AS SELECT 'of the service' AS v").await;
        archived(&site, at).await;
        (site, at)
    }

    /// Begins the restore of a new service that has the same archive, as one of the same name in another
    /// cluster has. `of` names the archive that the restore reads.
    async fn restore_namesake(&self, of: &str) -> NewService {
        let program = format!("program = ['/usr/bin/env', 'REGENT_SERVICE={SERVICE_NAME}', ");
        let copy = self.new_service(|text| text.replace("program = [", &program)).await;
        self.run(&format!(
            "database restore copy --of {of} --to end --yes --no-wait --reason staging"
        ));
        copy
    }

    fn run(&self, line: &str) -> String {
        let words: Vec<_> = line.split(' ').collect();
        well(&tokio::task::block_in_place(|| self.rig.cluster.verb(&words)))
    }

    fn namesake_is(&self, state: &str) -> bool {
        self.rig.cluster.json(&["database", "show", "copy"])["state"] == state
    }

    /// Keeps the archive growing until the restore of the namesake waits for approval.
    async fn archive_until_request(&self, at: usize) {
        within(LONG, "the approval request", async || {
            self.sql(at, "SELECT pg_sleep(2)").await;
            archived(self, at).await;
            assert!(self.namesake_is("open"), "{}", self.run("database show copy"));
            self.run("approvals list").contains("copy")
        })
        .await;
    }

    async fn wait_for_condition(&self, is_there: bool) {
        let holds = async || self.explained().contains("archive_foreign") == is_there;
        within(LONG, "a change of archive_foreign", holds).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_writer_needs_approval_and_its_timeline_is_reported_skipped_and_not_restored() {
    let (site, at) = Site::with_backup("second-writer").await;
    let copy = site.restore_namesake("copy").await;
    site.archive_until_request(at).await;
    assert!(
        said(&site.rig.cluster.verb(&["status", "copy", "-o", "json"])).contains("approval_waits")
    );
    assert!(site.run("approvals show copy").contains("another server is still writing"));
    let mut histories = Command::new("find");
    histories.arg(site.store().join("repo/archive")).args(["-name", "*.history"]);
    assert_eq!(well(&histories.output().unwrap()), "", "the copy has archived nothing");

    let id = site.rig.cluster.json(&["database", "show", "copy"])["id"].clone();
    site.run(&format!("database approve copy {id} --reason mistake"));
    until("the restore", async || site.namesake_is("done")).await;
    let copy_writes = async || {
        copy.sql("UPDATE t SET v = 'of the copy'").await;
        let name = copy.sql("SELECT pg_walfile_name(pg_switch_wal())").await;
        until("the copy's WAL", async || in_archive(&site, &name).is_some()).await;
    };
    copy_writes().await;

    // The switchover comes before the primary's next regular look at the archive.
    let at = site.switch_over(at).await;
    assert!(site.sql(at, TIMELINE).await > copy.sql(TIMELINE).await);
    archived(&site, at).await;
    let at = site.switch_over(at).await;
    site.wait_for_condition(true).await;

    archived(&site, at).await;
    copy_writes().await;
    let report = drill(&site, "SELECT true", 600_000);
    assert!(report["reason"].to_string().contains("two timelines"), "{report}");

    drop(copy);
    well(&site.backup(at, &["--claim-archive"]));
    site.wait_for_condition(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_that_was_just_lost_is_restored_under_its_name_without_approval() {
    let (site, _) = Site::with_backup("lost-writer").await;
    (0..3).for_each(|at| site.rig.kill_host(at));
    let copy = site.restore_namesake("copy").await;
    within(LONG, "the restore", async || site.namesake_is("done")).await;
    assert_eq!(copy.sql("TABLE t").await, "of the service");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segment_with_other_content_ends_the_window_also_after_a_switchover() {
    let (site, at) = Site::with_backup("conflicting-segment").await;
    // A segment that ends after the conflict is not archived, and the refusals below would name that gap.
    well(&apply(&site.rig, "[postgresql.parameters]\narchive_timeout = 900", &[]).await);
    until("the setting", async || site.sql(at, "SHOW archive_timeout").await == "15min").await;
    site.sql(at, "SELECT pg_sleep(2)").await;
    let clean = site.moment(at).await;
    for _ in 0..3 {
        site.sql(at, "SELECT pg_sleep(1)").await;
        archived(&site, at).await;
    }
    // A copy of the primary's volume continues on the same timeline, and archives the present segment first.
    let name = site
        .sql(at, "INSERT INTO t VALUES ('x'); SELECT pg_walfile_name(pg_current_wal_lsn())")
        .await;
    let (data_dir, store) = (site.rig.instances()[at].data_dir(), site.store());
    fs::copy(data_dir.join("pg_wal").join(&name), store.join(&name)).unwrap();
    give(&store.join(&name), &store);
    let owner = fs::metadata(&store).unwrap();
    let mut hook = Command::new(store.join("pgbackrest"));
    hook.arg(format!("--config={}/conf", store.display())).arg("archive").arg(store.join(&name));
    hook.env("REGENT_SERVICE", SERVICE_NAME).env("REGENT_DATA_DIR", &data_dir);
    well(&hook.current_dir("/").uid(owner.uid()).gid(owner.gid()).output().unwrap());
    site.sql(at, "INSERT INTO t VALUES ('in no archive'); SELECT pg_switch_wal()").await;
    let lost = site.moment(at).await;
    site.wait_for_condition(true).await;
    assert!(site.explained().contains("regent switchover"), "{}", site.explained());
    refused(&site.database("restore", &format!("--to {lost}")), &format!("segment {name}"));

    let log = reinit(&site, (at + 2) % 3).await;
    assert!(log.contains(&format!("another server's WAL in place of {name}")), "{log}");

    site.switch_over(at).await;
    within(LONG, "a second window", async || site.windows().len() == 2).await;
    assert!(site.explained().contains("cannot be restored"), "{}", site.explained());
    refused(&site.database("restore", &format!("--to {lost}")), &format!("segment {name}"));
    let end = site.windows()[0]["to"].as_str().unwrap().to_owned();
    well(&site.database("restore", &format!("--to {end} --rehearse")));

    // In a copied repository, the times of the files do not tell which segments a restore needs.
    let mut renew = Command::new("find");
    renew.arg(store.join("repo/archive")).args(["-type", "f", "-exec", "touch", "{}", "+"]);
    well(&renew.output().unwrap());
    let rehearsal = site.database("restore", &format!("--to {lost} --rehearse"));
    refused(&rehearsal, &format!("segment {name} in the archive was written by another server"));

    // A restore keeps the finding, although its data is older.
    well(&site.database("restore", &format!("--to {clean} --yes --reason test")));
    let at = site.rig.redundant().await;
    well(&site.backup(at, &[]));
    archived(&site, at).await;
    site.wait_for_condition(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_writer_needs_approval_also_if_it_is_restored_from_another_archive() {
    let (site, at) = Site::with_backup("writer-of-another").await;
    let _copy = site.restore_namesake(SERVICE_NAME).await;
    site.archive_until_request(at).await;
    assert!(site.run("approvals show copy").contains("another server is still writing"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_undone_and_discarded_before_an_archive_scan_is_not_reported_as_foreign() {
    let (site, _) = Site::with_backup("undone-restore").await;
    well(&site.database("restore", "--to end --yes --reason test"));
    archived(&site, site.rig.redundant().await).await;

    let hook = site.store().join("pgbackrest");
    let working = fs::read_to_string(&hook).unwrap();
    fs::write(&hook, working.replace("list) list ;;", "list) exit 1 ;;")).unwrap();
    well(&site.database("back", "--yes --reason test"));
    well(&site.database("discard", "--yes --reason test"));
    fs::write(&hook, working).unwrap();
    within(LONG, "a survey", async || !site.windows().is_empty()).await;
    assert!(!site.explained().contains("archive_foreign"), "{}", site.explained());
}
