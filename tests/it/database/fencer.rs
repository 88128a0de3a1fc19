//! Tests a fencer that is killed or frozen. PostgreSQL must die with it, and no acknowledged row
//! may be lost.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, owned};
use regent_lab::process::{Process, ProcessSignal};

use super::load::Load;
use super::rig::Rig;

async fn without_its_fencer(what: &str, strike: impl FnOnce(&Process)) {
    let mut rig = Rig::up(what, ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let postmaster = rig.postmaster(old).await;
    let pid = rig.seen(old).await.fencer_pid.expect("the agent has told its pid");
    let fencer =
        owned::instance_process(&rig.cluster.lab, &rig.instances()[old], pid).expect("it lives");

    // A fencer that misses its budget, as on a busy host, costs nothing before its deadline.
    assert!(fencer.signal(ProcessSignal::Freeze).unwrap());
    tokio::time::sleep(Duration::from_millis(900)).await;
    assert!(fencer.signal(ProcessSignal::Thaw).unwrap(), "the agent has killed the slow fencer");
    load.progress(100).await;
    assert!(postmaster.is_alive());

    let began = Instant::now();
    strike(&fencer);
    let first = load.resumed(began, Some(old)).await;
    assert!(!postmaster.is_alive(), "PostgreSQL outlives its fencer");
    load.progress(100).await;
    assert_eq!(rig.heal().await, first.host);
    assert!(rig.seen(old).await.is_standby());
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_ends_with_its_killed_fencer_and_is_succeeded() {
    without_its_fencer("fencer-killed", |it| assert!(it.signal(ProcessSignal::Kill).unwrap()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_fencer_is_noticed_ended_with_all_it_guards_and_succeeded() {
    without_its_fencer("fencer-frozen", |it| assert!(it.signal(ProcessSignal::Freeze).unwrap()))
        .await;
}

/// Another watchdog outdates a fencer as another version does. `previous.rs` has a real older release.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_replaces_each_outdated_fencer_and_no_other() {
    let mut rig = Rig::up("fencer-outdated", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let load = Load::start(&rig).await;
    let (before, current) = (fencers(&rig).await, (first + 1) % 3);
    for at in (0..3).filter(|at| *at != current) {
        let instance = &rig.instances()[at];
        let device = instance.dir.join("watchdog");
        assert!(Command::new("mkfifo").arg("-m666").arg(&device).status().unwrap().success());
        let table = format!("\n[watchdog]\ndevice = {device:?}\ntimeout_ms = 1000\n");
        let text = std::fs::read_to_string(instance.config_file()).unwrap() + &table;
        std::fs::write(instance.config_file(), text).unwrap();
        crate::previous::replace_agent(&mut rig, at).await;
        assert_eq!(rig.redundant().await, first);
    }
    assert_eq!(fencers(&rig).await, before);

    let out = rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "new fencers"]);
    assert!(out.status.success(), "{out:?}");
    rig.redundant().await;
    let after = fencers(&rig).await;
    assert!((0..3).all(|at| (after[at] == before[at]) == (at == current)), "{before:?} {after:?}");
    assert!((0..3).all(|at| rig.log(at).contains("fencer) is outdated") == (at != current)));
    let status = rig.cluster.json(&["status"]);
    for one in status["health"][0]["instances"].as_array().unwrap() {
        assert_eq!(
            [&one["agent_version"], &one["fencer_version"]],
            [&status["node"]["version"]; 2]
        );
    }
    load.progress(100).await;
    load.all_kept(&rig).await;
}

async fn fencers(rig: &Rig) -> Vec<Option<u32>> {
    rig.view().await.instances.iter().map(|it| it.fencer_pid).collect()
}

/// A cgroup whose processes get no time; removed when dropped.
struct Starved(PathBuf);

impl Starved {
    /// Where cgroups of the second version are, if one can be made there.
    fn make() -> Option<Self> {
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"))?;
        let dir =
            Path::new(mount.split(' ').nth(1)?).join(format!("regent-{}", std::process::id()));
        std::fs::create_dir(&dir).ok()?;
        let made = Self(dir);
        std::fs::write(made.0.join("cgroup.freeze"), "1").ok()?;
        Some(made)
    }
}

impl Drop for Starved {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// No signal stops this fencer, so its process state shows nothing. But it gets no processor time.
#[tokio::test(flavor = "multi_thread")]
async fn a_fencer_that_gets_no_cpu_is_noticed_ended_with_all_it_guards_and_succeeded() {
    let Some(starved) = Starved::make() else {
        eprintln!("NOT RUN: no cgroup (version 2) can be made here");
        return;
    };
    without_its_fencer("fencer-starved", |it| {
        std::fs::write(starved.0.join("cgroup.procs"), it.pid.to_string()).unwrap();
    })
    .await;
}
