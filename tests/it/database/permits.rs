//! Tests restarts while another fault persists. The check that precedes each voluntary stop must
//! keep the service writable (protocol.md, section V).

use std::fs;
use std::process::Output;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::blocked::agent;
use super::load::Load;
use super::rig::Rig;
use super::routine_maintenance::{apply, said, until_all_await_restart, well};
use crate::cluster::{PATIENCE, until};

fn can_stop(rig: &Rig, at: usize, more: &[&str]) -> Output {
    let name = rig.name(at);
    let words = ["wait", SERVICE_NAME, "--can-stop", name.as_str(), "--within", "0s"];
    rig.cluster.verb(&[&words, more].concat())
}

fn restart(rig: &Rig, more: &[&str]) -> String {
    well(&rig.cluster.verb(&[&["restart", SERVICE_NAME, "--reason", "patch"], more].concat()))
}

/// Returns the obstacle of the work, once it has one.
pub async fn obstacle(rig: &Rig) -> String {
    let read = || rig.cluster.json(&["services", "show", SERVICE_NAME])["service"]["work"].clone();
    until("an obstacle", async || read()["waits_for"] != "").await;
    read()["waits_for"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_standby_restarts_only_when_the_dead_one_is_back_or_by_an_override() {
    let mut rig = Rig::up("last-standby", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let (last, dead) = ((primary + 1) % 3, (primary + 2) % 3);
    let (name, load) = (rig.name(last).to_string(), Load::start(&rig).await);
    until("a spare standby", async || can_stop(&rig, last, &[]).status.success()).await;
    // This needs reports that are newer than the command, and must still be able to succeed.
    let at_once = ["wait", SERVICE_NAME, "--within", "0s"];
    until("a ready service", async || rig.cluster.verb(&at_once).status.success()).await;
    let of_primary = can_stop(&rig, primary, &[]);
    assert!(of_primary.status.code() == Some(1) && said(&of_primary).contains("regent switchover"));
    well(&can_stop(&rig, primary, &["--allow", "pause"]));
    // The hint names the command for a reboot, which accepts a primary that would switch over.
    let hint = said(&of_primary);
    let line = hint.split('`').find_map(|it| it.strip_prefix("regent wait ")).unwrap();
    let can_reboot = |within| {
        rig.cluster
            .verb(&Vec::from_iter(["wait", "--within", within].into_iter().chain(line.split(' '))))
    };
    assert!(well(&can_reboot("20s")).contains("switches over to"));
    let misspelt = rig.cluster.verb(&["wait", "--can-reboot", "nowhere"]);
    assert!(!misspelt.status.success() && said(&misspelt).contains("locality.host"));

    rig.kill_host(dead);
    let needs = format!("{} must be streaming", rig.name(dead));
    until(&needs, async || said(&can_stop(&rig, last, &["--allow", "pause"])).contains(&needs))
        .await;
    assert_eq!(can_stop(&rig, last, &["--allow", "pause"]).status.code(), Some(1));
    assert!(said(&can_reboot("0s")).contains(&needs));
    let postmaster = rig.postmaster(last).await;
    assert!(restart(&rig, &[&name, "--no-wait"]).contains("must wait"));
    assert!(obstacle(&rig).await.contains(&needs));
    assert!(said(&rig.cluster.verb(&["status", SERVICE_NAME])).contains("is waiting: before"));
    load.progress(100).await;
    assert_eq!(rig.postmaster(last).await, postmaster);

    // The override replaces the restart that waits.
    let reported = restart(&rig, &[&name, "--force"]);
    assert!(
        reported.contains("writes may stop") && reported.contains("this replaces restart"),
        "{reported}"
    );
    let forced = rig.postmaster(last).await;
    assert_ne!(forced, postmaster);
    assert!(well(&rig.cluster.verb(&["audit", "list"])).contains("has overridden the check"));

    restart(&rig, &[&name, "--no-wait"]);
    obstacle(&rig).await;
    assert_eq!(rig.heal().await, primary);
    let work = || rig.cluster.json(&["services", "show", SERVICE_NAME])["service"]["work"].clone();
    until("the end of the restart", async || work()["end"] == "done").await;
    assert_ne!(rig.postmaster(last).await, forced);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_prevents_a_start_stops_only_the_first_instance() {
    let rig = Rig::up("no-start", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    // A lowered setting sends the primary first.
    well(&apply(&rig, "[postgresql.parameters]\nmax_connections = 90", &[]).await);
    until_all_await_restart(&rig, 90).await;
    let mut others = Vec::new();
    for (at, instance) in rig.instances().iter().enumerate() {
        let path = instance.data_dir().join("postgresql.conf");
        let text = fs::read_to_string(&path).unwrap();
        // No machine has so much shared memory, and only a start finds that out.
        fs::write(&path, text + "shared_buffers = 7000GB\n").unwrap();
        if at != old {
            others.push((at, rig.postmaster(at).await));
        }
    }
    restart(&rig, &["--no-wait"]);
    until("a failover", async || rig.role().await.holder != rig.name(old).as_str()).await;
    load.progress(100).await;
    assert!(obstacle(&rig).await.starts_with(rig.name(old).as_str()));
    load.progress(100).await;
    for (at, postmaster) in others {
        assert_eq!(rig.postmaster(at).await, postmaster);
    }
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_standby_restarts_while_no_agent_can_log_in_and_the_others_keep_their_sessions() {
    let rig = Rig::up("shut-out", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let (load, begun) = (Load::start(&rig).await, Instant::now());
    let own = agent(&rig, primary);
    let session = own.connect_host(primary, PATIENCE).await.unwrap();
    let set = |word: &str| format!("ALTER ROLE regent_agent PASSWORD '{word}'");
    session.batch_execute(&set("another"), PATIENCE).await.unwrap();
    let explained = || said(&rig.cluster.verb(&["explain", SERVICE_NAME]));
    until("three refused agents", async || explained().matches("login_refused").count() >= 3).await;
    let mut before = Vec::new();
    for at in 0..3 {
        before.push(rig.postmaster(at).await);
    }

    restart(&rig, &["--no-wait"]);
    let why = obstacle(&rig).await;
    for (at, before) in before.iter().enumerate() {
        let has_tried = why.starts_with(rig.name(at).as_str());
        assert_eq!(rig.postmaster(at).await != *before, has_tried, "{why}");
        assert!(!has_tried || at != primary, "{why}");
    }
    assert!(why.contains("has failed to come back up"), "{why}");
    let gap = load.writer.ledger().longest_gap(begun, Instant::now()).length();
    assert!(gap < Duration::from_secs(2), "{gap:?}");

    session.batch_execute(&set(&own.password), PATIENCE).await.unwrap();
    let work = || rig.cluster.json(&["services", "show", SERVICE_NAME])["service"]["work"].clone();
    until("the end of the restart", async || work()["end"] == "done").await;
    load.progress(100).await;
    load.all_kept(&rig).await;
}
