//! Tests Envoy in front of the databases. Envoy starts with the bootstrap from `routes export`, and
//! receives all other configuration from the coordinators over xDS.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::ports;
use regent_lab::process::ProcessSignal;
use regent_lab::writer::DatabaseAccess;

use super::load::Load;
use super::rig::{Rig, turn};
use super::timeouts::{client_timing, patience, profile, ttl};
use crate::cluster::{REGENT, Scratch, until};

/// Where `scripts/install/setup` puts it.
pub fn program() -> PathBuf {
    let lib = concat!(env!("CARGO_MANIFEST_DIR"), "/target/tools/venv/lib");
    let places = std::fs::read_dir(lib).expect("scripts/install/setup was run");
    let envoy = |dir: std::fs::DirEntry| dir.path().join("site-packages/envoy/_bin/envoy");
    let found = places.flatten().map(envoy).find(|path| path.is_file());
    found.expect("scripts/install/setup installs Envoy")
}

/// An Envoy with a certificate of a router.
pub(super) struct Envoy {
    child: Child,
    pub write: u16,
    read: u16,
}

impl Envoy {
    fn start(rig: &Rig) -> Self {
        Self::of(rig, SERVICE_NAME)
    }

    /// For the routes of this name.
    pub fn of(rig: &Rig, route: &str) -> Self {
        let [write, read] = ports::find_free(2).unwrap()[..] else { panic!("two ports") };
        let (write_at, read_at) = (format!("127.0.0.1:{write}"), format!("127.0.0.1:{read}"));
        let mut args = vec!["routes", "export", route, "--format", "envoy", "--id", "envoy-1"];
        args.extend(["--write", &write_at, "--read", &read_at]);
        let out = rig.cluster.verb_as("router", &args);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        let config = rig.cluster.scratch.path().join("envoy.json");
        std::fs::write(&config, out.stdout).unwrap();
        let log = std::fs::File::create(rig.cluster.scratch.path().join("envoy.log")).unwrap();
        let child = Command::new(program())
            .arg("-c")
            .arg(config)
            .args(["--concurrency", "1", "-l", "warning", "--disable-hot-restart"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { child, write, read }
    }

    fn access(&self, rig: &Rig) -> DatabaseAccess {
        DatabaseAccess { write_proxy: Some(("127.0.0.1".into(), self.write)), ..rig.access.clone() }
    }

    /// Whether a session through the read port is one of a standby.
    fn reads_of_a_standby(&self, rig: &Rig) -> bool {
        is_of_a_standby(rig, self.read)
    }
}

/// Whether a session through this port is one of a standby.
fn is_of_a_standby(rig: &Rig, port: u16) -> bool {
    let DatabaseAccess { user, password, dbname, .. } = &rig.access;
    let whole =
        format!("host=127.0.0.1 port={port} user={user} password={password} dbname={dbname}");
    let ask = ["-XAtc", "SELECT pg_is_in_recovery()"];
    let psql = Command::new("psql").args(ask).arg(whole).output().unwrap();
    String::from_utf8_lossy(&psql.stdout).trim() == "t"
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What `regent routes` says of it.
fn router(rig: &Rig) -> Option<serde_json::Value> {
    let out = rig.cluster.verb(&["routes", SERVICE_NAME, "-o", "json"]);
    let shown: serde_json::Value = serde_json::from_slice(&out.stdout).ok()?;
    let current = shown["routes"]["epoch"]["text"].clone();
    let routers = shown["routers"].as_array()?;
    let it = routers.iter().find(|one| one["name"] == "envoy-1")?;
    assert_eq!(it["refused"], serde_json::Value::Null, "{shown:#}");
    (it["epoch"]["text"] == current).then(|| it.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_follows_a_switchover_and_a_failover_and_cuts_old_sessions() {
    let mut rig = Rig::up("envoy", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let envoy = Envoy::start(&rig);
    rig.access = envoy.access(&rig);
    let ready = rig
        .access
        .connect_writable_within(client_timing(), 0, patience(Duration::from_secs(20)))
        .await;
    assert_eq!(ready.unwrap().1, first);
    let load = Load::start(&rig).await;
    until("it acknowledges the epoch", async || router(&rig).is_some()).await;
    until("reads reach a standby", async || envoy.reads_of_a_standby(&rig)).await;

    let (idle, at) = rig.access.connect_writable(client_timing(), 0).await.unwrap();
    assert_eq!(at, first);
    let second = (first + 1) % 3;
    let name = rig.name(second).to_string();
    let asked = Instant::now();
    let out = rig.cluster.verb(&["switchover", SERVICE_NAME, "--to", &name, "--reason", "a test"]);
    assert!(out.status.success());
    assert_eq!(load.resumed(asked, Some(first)).await.host, second);
    until("the end of the old session", async || idle.client().is_closed()).await;
    until("it acknowledges the next epoch", async || {
        rig.role().await.holder == name && router(&rig).is_some()
    })
    .await;
    assert_eq!(rig.redundant().await, second);
    until("reads reach a standby", async || envoy.reads_of_a_standby(&rig)).await;

    // A frozen host ends no session, and its agent says nothing: Envoy must end the sessions.
    let (idle, at) = rig.access.connect_writable(client_timing(), 0).await.unwrap();
    assert_eq!(at, second);
    let fault = Instant::now();
    regent_lab::databases::signal_host(
        &rig.cluster.lab,
        &rig.instances()[second],
        ProcessSignal::Freeze,
    )
    .unwrap();
    let third = load.resumed(fault, Some(second)).await.host;
    until("the end of the old session", async || idle.client().is_closed()).await;
    assert_eq!(rig.heal().await, third);

    // With the coordinators gone Envoy goes on with what it knows, and the primary serves on.
    for node in &rig.cluster.lab.nodes {
        node.process.as_ref().unwrap().signal(ProcessSignal::Kill).unwrap();
    }
    tokio::time::sleep(ttl() + Duration::from_secs(2)).await;
    load.progress(100).await;
    let (_, at) = rig.access.connect_writable(client_timing(), 0).await.unwrap();
    assert_eq!(at, third);
    assert!(envoy.reads_of_a_standby(&rig));
    assert_eq!(rig.heal().await, third);
    until("it is back at a node", async || router(&rig).is_some()).await;
    load.progress(100).await;
    load.all_kept(&rig).await;
}

/// In lease mode no instance takes writes beyond its lease. Reads go on, through either proxy.
#[tokio::test(flavor = "multi_thread")]
async fn with_all_coordinators_gone_in_lease_mode_writes_stop_and_reads_go_on() {
    let mut rig = Rig::up_behind_haproxy("gone", ReplicationMode::Lease).await;
    let first = rig.redundant().await;
    let envoy = Envoy::start(&rig);
    rig.access = envoy.access(&rig);
    let databases = rig.cluster.lab.databases.clone().unwrap();
    let through_haproxy = databases.haproxy_access().unwrap();
    let port = databases.haproxy.unwrap().read.port;
    let reads = || envoy.reads_of_a_standby(&rig) && is_of_a_standby(&rig, port);
    for access in [&rig.access, &through_haproxy] {
        let ready = access
            .connect_writable_within(client_timing(), 0, patience(Duration::from_secs(20)))
            .await;
        assert_eq!(ready.unwrap().1, first);
    }
    until("reads reach a standby", async || reads()).await;
    until("it acknowledges the epoch", async || router(&rig).is_some()).await;
    let load = Load::start(&rig).await;
    load.progress(100).await;
    let postmaster = rig.postmaster(first).await;
    for node in &rig.cluster.lab.nodes {
        node.process.as_ref().unwrap().signal(ProcessSignal::Kill).unwrap();
    }
    assert!(postmaster.wait_for_exit(2 * ttl()).await, "PostgreSQL outlives its lease");
    // This is longer than a standby waits for its upstream when a node can name another one.
    let (since, mut read) = (Instant::now(), Instant::now());
    while since.elapsed() < Duration::from_secs(6) {
        for access in [&rig.access, &through_haproxy] {
            assert!(
                access.connect_writable(client_timing(), 0).await.is_err(),
                "somebody takes writes"
            );
        }
        // A check may come late on a busy machine: that is over with the next one.
        if reads() {
            read = Instant::now();
        }
        assert!(read.elapsed() < Duration::from_secs(2), "after {:?}", since.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    rig.heal().await;
    load.progress(100).await;
    load.all_kept(&rig).await;
}

/// By default Envoy ends together with the process that started it. The lab tells it not to.
#[tokio::test(flavor = "multi_thread")]
async fn the_envoy_of_a_lab_outlives_the_verb_that_made_it() {
    let _turn = turn().await;
    let scratch = Scratch::new("lab-envoy");
    let dir = scratch.path().join("lab");
    let lab = |args: &[&str]| {
        let verb = Command::new(REGENT).arg("lab").args(args).arg("--dir").arg(&dir).output();
        let verb = verb.unwrap();
        assert!(verb.status.success(), "{args:?}: {}", String::from_utf8_lossy(&verb.stderr));
    };
    let lease = format!("{}s", ttl().as_secs());
    let up = ["up", "--ttl", &lease, "--profile", profile().as_str(), "--haproxy", "off"];
    lab(&[&up[..], &["--envoy", program().to_str().unwrap()]].concat());
    let made = regent_lab::Lab::open(&dir).unwrap();
    let access = made.databases.unwrap().envoy_access().unwrap();
    let reached =
        access.connect_writable_within(client_timing(), 0, patience(Duration::from_secs(10))).await;
    lab(&["down"]);
    assert!(reached.is_ok(), "{:?}", reached.err());
}
