//! Tests load balancers that are far from the databases. Each runs the configuration from
//! `routes export` with 2,000 sessions, in its own network namespace, 120 ms away over a link that
//! loses packets.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use regent_lab::Lab;
use regent_lab::databases::proxy;
use regent_lab::network::{LinkQuality, Machine, in_namespace};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::instances::{address, serve_sessions};
use super::stage::{ORDERS, Stage};
use crate::cluster::{Cluster, REGENT, until};
use crate::database::envoy;

/// The load balancer's machine.
const ROUTER: &str = "router";
/// Where it listens, in a namespace without other listeners.
const WRITE: u16 = 6432;
const SESSIONS: usize = 2_000;
/// Four times the loss of a bad line, so that ten seconds show what some minutes would.
const LINE: LinkQuality = LinkQuality { round_trip: Duration::from_millis(120), loss_percent: 2.0 };

/// A process in the namespace of the load balancer; ended with the test.
struct Far {
    child: Child,
    log: PathBuf,
    space: String,
}

impl Drop for Far {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

impl Far {
    async fn reaches(&self, name: &str) {
        until(&format!("a session with {name}"), async || {
            session(self.space.clone()).await.is_some_and(|(_, with)| with == name)
        })
        .await;
    }
}

/// A session through the port for writes, and the name of the instance that it reached.
async fn session(space: String) -> Option<(TcpStream, String)> {
    let connect =
        move || in_namespace(Some(&space), || std::net::TcpStream::connect(("127.0.0.1", WRITE)));
    let stream = tokio::task::spawn_blocking(connect).await.ok()?.ok()?.ok()?;
    stream.set_nonblocking(true).ok()?;
    let mut stream = TcpStream::from_std(stream).ok()?;
    let mut name = [0];
    let read = tokio::time::timeout(Duration::from_secs(5), stream.read_exact(&mut name));
    read.await.ok()?.ok()?;
    Some((stream, char::from(name[0]).to_string()))
}

/// Three nodes, two instances, and a machine for a load balancer at the end of a bad line.
async fn staged(what: &str) -> Stage {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most }).unwrap();
    let mut cluster = Cluster::up_with_network(what, 3).await;
    let network = cluster.lab.network.as_mut().unwrap();
    let host = network.address_of_client();
    let machine = Machine {
        name: ROUTER.into(),
        region: "lab".into(),
        zone: "far".into(),
        address: network.address_of_instance(50),
    };
    network.machines.push(machine.clone());
    network.create_machine(&machine).unwrap();
    network.set_link_quality(ROUTER, LINE).unwrap();
    cluster.lab.save().unwrap();
    let mut listeners = Vec::new();
    for _ in 0..2 {
        listeners.push(TcpListener::bind((host, 0)).await.unwrap());
    }
    let addresses: Vec<String> = listeners.iter().map(|it| address(it).to_string()).collect();
    let mut stage = Stage::on(cluster, &host.to_string(), &addresses).await;
    for (listener, name) in listeners.into_iter().zip(["a", "b"]) {
        stage.spawn(serve_sessions(listener, name.parse().unwrap()));
    }
    stage
}

fn may_make_networks() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eprintln!("NOT RUN: a network of its own needs root");
    }
    is_root
}

fn space(lab: &Lab) -> String {
    lab.network.as_ref().unwrap().namespace_of(ROUTER)
}

/// What `routes export` prints at the load balancer's machine.
fn export(lab: &Lab, format: &str) -> String {
    let at = format!("127.0.0.1:{WRITE}");
    let mut verb = Command::new(REGENT);
    verb.args(["lab", "exec", "--as", "router", "--dir"]).arg(&lab.dir);
    verb.args(["--", "routes", "export", ORDERS, "--format", format, "--write", &at]);
    verb.args(["--read", "127.0.0.1:6433"]);
    let out = in_namespace(Some(&space(lab)), || verb.output()).unwrap().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

fn start(lab: &Lab, command: &mut Command) -> Far {
    let log = lab.dir.join("far.log");
    let file = std::fs::File::create(&log).unwrap();
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file);
    let child = in_namespace(Some(&space(lab)), || command.spawn()).unwrap().unwrap();
    Far { child, log, space: space(lab) }
}

/// Sessions stay while the line loses packets, and follow the primary when it changes.
async fn holds_and_follows(what: &str, stage: &Stage, far: Far) {
    far.reaches("a").await;
    let (mut sessions, begun) = (Vec::new(), Instant::now());
    // One after the other: a burst of all would be too much for the instance that is played.
    let opened = |at: u64| {
        let space = far.space.clone();
        async move {
            tokio::time::sleep(Duration::from_millis(2 * at)).await;
            session(space).await
        }
    };
    let mut tries: JoinSet<_> = (0..SESSIONS as u64).map(opened).collect();
    while sessions.len() < SESSIONS {
        match tries.join_next().await.unwrap().unwrap() {
            Some(opened) => sessions.push(opened),
            None => drop(tries.spawn(session(far.space.clone()))),
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}: {} sessions", sessions.len());
    }
    println!("{what}: {SESSIONS} sessions after {:.1?}", begun.elapsed());
    let mut cut = JoinSet::new();
    for (mut stream, with) in sessions {
        assert_eq!(with, "a");
        cut.spawn(async move { stream.read(&mut [0]).await.unwrap_or(0) });
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cut.try_join_next().is_none(), "{what}: a session was cut for nothing");
    let begun = Instant::now();
    stage.switch_to("b").await;
    far.reaches("b").await;
    println!("{what}: at the new primary after {:.1?}", begun.elapsed());
    cut.join_all().await;
    println!("{what}: all old sessions are cut after {:.1?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(10), "{what}: {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_far_haproxy_keeps_2000_sessions_on_a_bad_line_and_follows_the_primary() {
    if !may_make_networks() {
        return;
    }
    let stage = staged("far-haproxy").await;
    let lab = &stage.cluster.lab;
    let config = lab.dir.join("haproxy.cfg");
    std::fs::write(&config, export(lab, "haproxy")).unwrap();
    let mut haproxy = Command::new(proxy::haproxy_path().expect("HAProxy is installed"));
    let far = start(lab, haproxy.args(["-db", "-f"]).arg(&config));
    holds_and_follows("HAProxy", &stage, far).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_far_envoy_keeps_2000_sessions_on_a_bad_line_and_follows_the_primary() {
    if !may_make_networks() {
        return;
    }
    let stage = staged("far-envoy").await;
    let lab = &stage.cluster.lab;
    let config = lab.dir.join("envoy.json");
    std::fs::write(&config, export(lab, "envoy")).unwrap();
    let mut program = Command::new(envoy::program());
    let words = ["--concurrency", "1", "-l", "warning", "--disable-hot-restart"];
    let far = start(lab, program.arg("-c").arg(&config).args(words));
    holds_and_follows("Envoy", &stage, far).await;
}
