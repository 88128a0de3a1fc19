//! Tests that a primary without a successor archives its last WAL when its host shuts down.

use std::fs;
use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::restores::{archived, in_archive};
use super::site::{Site, well};

/// Starts a service whose backup program runs `obstacle` before it archives a file, on each host that
/// [`hinder`] has been called for. Returns the service and its primary.
async fn service_with(name: &str, obstacle: &'static str) -> (Site, usize) {
    let wrap = move |text: String, host: &std::path::Path| {
        let hinders =
            format!("case $* in *\" archive \"*) [ ! -e $0/hinder ] || {obstacle};; esac");
        let script = format!("{hinders}; exec \"$@\"");
        text.replace("program = [", &format!("program = ['/bin/sh', '-c', '{script}', {host:?}, "))
    };
    let site = Site::up(name, ReplicationMode::Quorum, wrap).await;
    let at = site.rig.redundant().await;
    site.sql(at, "CREATE TABLE t (n int)").await;
    (site, at)
}

fn hinder(site: &Site, at: usize) {
    fs::write(site.rig.instances()[at].dir.join("hinder"), "").unwrap();
}

/// Commits a row, pauses the service, and shuts down the host of its primary `at`. Returns whether the
/// last segment reached the archive, and the agent's log.
async fn shut_down(site: &Site, at: usize) -> (bool, String) {
    site.sql(at, "INSERT INTO t VALUES (1)").await;
    let last = site.sql(at, "SELECT pg_walfile_name(pg_current_wal_lsn())").await;
    well(&site.rig.cluster.verb(&["pause", SERVICE_NAME, "--reason", "test"]));
    let agent = site.rig.instances()[at].process.clone().unwrap().pid.to_string();
    assert!(Command::new("kill").args(["-USR1", &agent]).status().unwrap().success());
    site.rig.host_gone(at).await;
    (in_archive(site, &last).is_some(), site.rig.log(at))
}

/// Like [`shut_down`], for a service with a backup whose archive meets `obstacle` only at the end.
async fn shut_down_with(name: &str, obstacle: &'static str) -> (bool, String) {
    let (site, at) = service_with(name, obstacle).await;
    well(&site.backup(at, &[]));
    archived(&site, at).await;
    hinder(&site, at);
    shut_down(&site, at).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_primary_waits_for_a_slow_archive() {
    let (is_archived, log) = shut_down_with("final-slow", "sleep 4").await;
    assert!(is_archived && log.contains("archived its last WAL segment"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_primary_reports_the_wal_that_a_broken_archive_lacks() {
    let (is_archived, log) = shut_down_with("final-broken", "exit 1").await;
    assert!(!is_archived && log.contains("cannot restore all commits: the WAL file"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segment_that_the_backup_program_drops_does_not_count_as_archived() {
    let (is_archived, log) = shut_down_with("final-dropped", "exit 0").await;
    assert!(!is_archived && log.contains("the archive lacks the WAL file"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn archived_wal_without_a_base_backup_is_reported_as_not_restorable() {
    let (site, at) = service_with("final-no-backup", "true").await;
    archived(&site, at).await;
    let (is_archived, log) = shut_down(&site, at).await;
    assert!(is_archived && log.contains("the archive has no usable base backup"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_switchover_the_archive_also_needs_the_history_file() {
    let (site, old) = service_with("final-history", "case $* in *.history) exit 0;; esac").await;
    well(&site.backup(old, &[]));
    (0..3).for_each(|at| hinder(&site, at));
    let at = site.switch_over(old).await;
    let (is_archived, log) = shut_down(&site, at).await;
    assert!(is_archived && log.contains("lacks the history file"), "{log}");
}
