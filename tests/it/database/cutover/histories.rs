//! Tests the exact recovery target rule (R7) for restores from an archive that contains several
//! timeline histories.

use std::fs;
use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::restores::{archived, drill, in_archive};
use super::site::{Site, refused, said, well};
use crate::cluster::until;

const ROWS: &str = "SELECT string_agg(n::text, '' ORDER BY n) FROM t";

#[tokio::test(flavor = "multi_thread")]
async fn each_moment_has_its_own_rows_after_a_restore_and_the_way_back() {
    let with_slash = |text: String, _: &_| text.replace("/data\"", "/data/\"");
    let site = Site::up("histories", ReplicationMode::Quorum, with_slash).await;
    let at = site.rig.redundant().await;
    let copy = site.rig.instances()[at].dir.join("data.before-upgrade");
    fs::create_dir_all(copy.join("base")).unwrap();
    site.sql(at, "CREATE TABLE t (n int)").await;
    well(&site.backup(at, &[]));
    let write = async |n: u32| {
        site.sql(at, &format!("SELECT pg_sleep(2); INSERT INTO t VALUES ({n})")).await;
        site.moment(at).await
    };
    let cut_over = async |verb: &str, words: &str| {
        archived(&site, at).await;
        well(&site.database(verb, &format!("{words} --yes --reason test")));
        site.rig.redundant().await;
        site.sql(at, ROWS).await
    };
    let (one, _) = (write(1).await, write(2).await);
    assert_eq!(cut_over("restore", &format!("--to {one}")).await, "1");
    let (three, _) = (write(3).await, write(4).await);
    let restored = site.sql(at, "SELECT timeline_id FROM pg_control_checkpoint()").await;
    assert_eq!(cut_over("back", "").await, "12");
    write(5).await;
    let last = archived(&site, at).await;

    // As in a copy of the repository, the files of the abandoned history are the newest.
    let mut touch = Command::new("find");
    touch.arg(site.store().join("repo/archive")).args(["-name", &format!("{restored:0>8}*")]);
    well(&touch.args(["-exec", "touch", "-d", "tomorrow", "{}", "+"]).output().unwrap());
    let report = drill(&site, &format!("SELECT ({ROWS}) = '125'"), 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");

    // A drill has only the archive, so it must not pass without the last segment.
    let file = in_archive(&site, &last).unwrap();
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() / 2]).unwrap();
    let report = drill(&site, "SELECT true", 600_000);
    assert!(report["reason"].as_str().unwrap().contains(&last), "{report}");
    fs::write(&file, whole).unwrap();

    // The list of the loss begins in the empty rest of a segment that was ended early.
    for _ in 0..20 {
        archived(&site, at).await;
    }
    site.sql(at, "CREATE TABLE pad AS SELECT generate_series(1, 9000)").await;
    let (six, _) = (write(6).await, write(7).await);
    let lost = |to: &str| well(&site.database("restore", &format!("--to {to} --rehearse")));
    assert!(lost(&six).contains("app.public.t: 1 inserted"));
    assert!(lost(&three).contains("app.public.t: 4 inserted"), "all rows of the present history");

    assert_eq!(cut_over("restore", &format!("--to {three}")).await, "13");
    refused(
        &site.database("restore", "--to end --timeline 99"),
        "does not identify exactly one of these",
    );
    assert_eq!(cut_over("restore", &format!("--to end --timeline {restored}")).await, "134");
    well(&site.database("discard", "--yes --reason room"));
    assert_eq!((site.dirs("before"), copy.join("base").is_dir()), (1, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wal_that_a_slow_archive_missed_at_the_stop_of_a_restore_is_archived_afterwards() {
    // While the file `slow` is there, the server's own archiver hangs on the first history.
    let slow = |text: String, host: &std::path::Path| {
        let hangs =
            "case $* in *\" archive pg_wal/00000001\"*) [ ! -e $0/slow ] || sleep 600;; esac";
        // The agent's own calls for the kept data fail meanwhile.
        let fails = "case $* in *\" archive \"*.before-*) [ ! -e $0/slow ] || exit 1;; esac";
        let script = format!("{hangs}; {fails}; exec \"$@\"");
        text.replace("program = [", &format!("program = ['/bin/sh', '-c', '{script}', {host:?}, "))
    };
    let site = Site::up("slow-archive", ReplicationMode::Quorum, slow).await;
    let at = site.rig.redundant().await;
    site.sql(at, "CREATE TABLE t (n int)").await;
    well(&site.backup(at, &[]));
    site.sql(at, "SELECT pg_sleep(2); INSERT INTO t VALUES (1)").await;
    let one = site.moment(at).await;
    archived(&site, at).await;
    fs::write(site.rig.instances()[at].dir.join("slow"), "").unwrap();
    site.sql(at, "INSERT INTO t VALUES (2)").await;
    let two = site.moment(at).await;
    // A replay stops only at a commit after its target.
    site.sql(at, "CREATE TEMP TABLE w ()").await;
    let last = site.sql(at, "SELECT pg_walfile_name(pg_current_wal_lsn())").await;

    well(&site.database("restore", &format!("--to {one} --yes --reason test")));
    assert!(site.rig.log(at).contains("archive_command is delaying the shutdown"));
    site.rig.redundant().await;
    let explained = || said(&site.rig.cluster.verb(&["explain", SERVICE_NAME]));
    until("the condition", async || explained().contains("archive_fails")).await;
    assert!(site.rig.log(at).contains("cannot archive the last WAL written before the restore"));
    assert_eq!(in_archive(&site, &last), None);
    fs::remove_file(site.rig.instances()[at].dir.join("slow")).unwrap();
    until("the last segment", async || in_archive(&site, &last).is_some()).await;
    archived(&site, at).await;
    well(&site.database("restore", &format!("--to {two} --yes --reason test")));
    site.rig.redundant().await;
    assert_eq!(site.sql(at, ROWS).await, "12");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_the_archiver_before_the_archive_was_prepared_raise_no_condition() {
    let late = |text: String, host: &std::path::Path| {
        let waits = "case $* in *\" prepare\") until [ -e $0/go ]; do sleep 0.1; done;; esac";
        let script = format!("{waits}; exec \"$@\"");
        text.replace("program = [", &format!("program = ['/bin/sh', '-c', '{script}', {host:?}, "))
    };
    let site = Site::up("late-archive", ReplicationMode::Quorum, late).await;
    let at = site.rig.redundant().await;
    let archiver = async |what: &str| {
        site.sql(at, &format!("SELECT {what} FROM pg_stat_archiver")).await == "t"
    };
    site.sql(at, "CREATE TABLE t (); SELECT pg_switch_wal()").await;
    let sleeps = "failed_count >= 3 AND last_failed_time < now() - interval '3 s'";
    until("the archiver to sleep", async || archiver(sleeps).await).await;
    fs::write(site.rig.instances()[at].dir.join("go"), "").unwrap();
    until("the first segment", async || archiver("archived_count > 0").await).await;
    assert!(!site.rig.log(at).contains("archive_fails"), "{}", site.rig.log(at));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_was_prepared_in_the_last_segment_before_a_failover_is_open_again() {
    let mut site = Site::up("prepared-fork", ReplicationMode::Quorum, |text, _| text).await;
    for at in 0..3 {
        site.sql(at, "ALTER SYSTEM SET max_prepared_transactions = 2").await;
    }
    well(&site.rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "prepared transactions"]));
    let at = site.rig.redundant().await;
    site.sql(at, "CREATE TABLE t (n int)").await;
    well(&site.backup(at, &[]));
    site.sql(at, "SELECT pg_sleep(1)").await;
    site.sql(at, "BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'pay'").await;
    let moment = site.moment(at).await;
    site.sql(at, "ROLLBACK PREPARED 'pay'").await;
    site.fail_over(at).await;
    archived(&site, site.rig.redundant().await).await;

    // A selective restore by hand has left its option behind. It would empty the database `app`.
    let conf = fs::read_to_string(site.store().join("conf")).unwrap();
    fs::write(site.store().join("new"), conf + "[global:restore]\ndb-exclude=app\n").unwrap();
    fs::rename(site.store().join("new"), site.store().join("conf")).unwrap();
    well(&site.database("restore", &format!("--to {moment} --yes --reason test")));
    let at = site.rig.redundant().await;
    site.sql(at, "COMMIT PREPARED 'pay'").await;
    archived(&site, at).await;
    let report = drill(&site, &format!("SELECT ({ROWS}) = '1'"), 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");
}
