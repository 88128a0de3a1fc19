//! Tests coordinators that run out of file descriptors, either because connections use up the limit
//! or because the system provides none. A coordinator may slow down, but must never exit.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use regent_rpc::client::{CampaignOptions, Session, SessionOptions};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Duration, Interval, MissedTickBehavior};

use crate::cluster::{Cluster, PATIENCE, REGENT, election, until};
use crate::http_port::readiness;
use crate::own::{Own, said};
use crate::writers::{Writers, assert_all_there, assert_same_state};

/// The limit that many systems start programs with.
const FILES: usize = 1_024;
/// More than that, to each node.
const SILENT: usize = 1_400;
/// The time between two reconnects to one port. The rate keeps the port full. A higher rate would exhaust the
/// processors, which this test shares with the nodes.
const AGAIN: Duration = Duration::from_millis(12);
/// With values of this size a snapshot is due after a thousand writes.
const VALUE: [u8; 16 * 1024] = [7; 16 * 1024];
const WRITES_TO_A_SNAPSHOT: usize = 1_200;

/// Connections that say nothing and begin anew when they are closed, as long as this lives.
struct Silent {
    stop: Arc<AtomicBool>,
    open: Vec<tokio::task::JoinHandle<()>>,
}

impl Silent {
    fn towards(addresses: impl Iterator<Item = String>) -> Self {
        regent_rpc::files::raise_open_file_limit(regent_node::files::AMPLE_FILE_LIMIT);
        let stop = Arc::new(AtomicBool::new(false));
        let port = |address: String| {
            let mut turns = tokio::time::interval(AGAIN);
            turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
            std::iter::repeat_n((address, Arc::new(Mutex::new(turns))), SILENT)
        };
        let one = |(address, turns): (String, Arc<Mutex<Interval>>)| {
            let stop = stop.clone();
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let Ok(stream) = TcpStream::connect(&address).await else { continue };
                    // It is readable when the node has closed it.
                    let _ = stream.readable().await;
                    turns.lock().await.tick().await;
                }
            })
        };
        let open = addresses.flat_map(port).map(one).collect();
        Self { stop, open }
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.open.iter().for_each(|task| task.abort());
    }
}

pub fn newest_snapshot(cluster: &Cluster, id: u64) -> String {
    let dir = cluster.lab.coordinator(id).unwrap().data_dir.join("raft/snapshots");
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter_map(|name| name.into_string().ok()).max().unwrap_or_default()
}

/// Writes until a snapshot is due on every node.
pub async fn fill_the_log(cluster: &Cluster, name: &str) {
    // The callers test no lease, so the lease lasts as long as a call may take.
    let options = SessionOptions { ttl: PATIENCE, ..SessionOptions::default() };
    let session = Session::open(&cluster.client("client"), options).await.unwrap();
    let lease = session.campaign(&election(name), b"", CampaignOptions::default()).await.unwrap();
    let writes = stream::iter(0..WRITES_TO_A_SNAPSHOT).map(|_| lease.proclaim(&VALUE));
    writes.buffer_unordered(8).try_collect::<()>().await.unwrap();
    lease.resign().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_beyond_the_limit_of_files_keep_nobody_out_and_end_no_node() {
    let mut cluster = Cluster::up("silent", 3).await;
    let mut own = Vec::new();
    for id in 1..=3 {
        cluster.kill(id).await;
        let mut limited = Command::new("prlimit");
        limited.arg(format!("--nofile={FILES}:{FILES}")).args([REGENT, "server", "--config"]);
        limited.arg(&cluster.lab.coordinator(id).unwrap().config);
        own.push(Own::run(&mut cluster, id, limited));
        cluster.ready().await;
    }
    let before: Vec<_> = (1..=3).map(|id| newest_snapshot(&cluster, id)).collect();
    let nodes = cluster.lab.nodes.iter();
    let _silent = Silent::towards(nodes.flat_map(|node| [node.grpc.clone(), node.http.clone()]));
    let writers = Writers::start(&cluster, 2);
    writers.progress(50).await;
    fill_the_log(&cluster, "large").await;
    until("a snapshot on each node", async || {
        (1..=3).all(|id| newest_snapshot(&cluster, id) > before[id as usize - 1])
    })
    .await;
    for node in &cluster.lab.nodes {
        // An operator, with a connection of his own, and a probe.
        let begun = std::time::Instant::now();
        let out = cluster.verb(&["members", "list", "--endpoints", &node.grpc]);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        assert!(begun.elapsed() < PATIENCE / 6, "{:?}", begun.elapsed());
        assert_eq!(readiness(&cluster, node.id).0, 200);
        assert!(node.process.as_ref().unwrap().is_alive());
    }
    writers.progress(50).await;
    let acknowledged = writers.finish().await;
    assert_all_there(&cluster, &acknowledged).await;
    assert_same_state(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_can_open_no_file_lives_and_goes_on_when_it_can() {
    let cluster = Cluster::up("no-files", 3).await;
    let victim = cluster.leader().await;
    let node = cluster.lab.coordinator(victim).unwrap();
    let pid = node.process.as_ref().unwrap().pid.to_string();
    let allow = |files: &str| {
        let out =
            Command::new("prlimit").args(["--pid", &pid]).arg(format!("--nofile={files}")).output();
        assert!(out.unwrap().status.success());
    };
    let before = newest_snapshot(&cluster, victim);
    // What is open stays open; nothing more can be.
    let limit = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let hard = limit.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let hard = hard.split_whitespace().nth(4).unwrap().to_owned();
    allow(&format!("8:{hard}"));
    // The others go on, and so does the leader with the files that it has. Each write has its deadline.
    fill_the_log(&cluster, "large").await;
    until("the others to have a snapshot", async || {
        (1..=3).filter(|id| *id != victim).all(|id| !newest_snapshot(&cluster, id).is_empty())
    })
    .await;
    assert_eq!(newest_snapshot(&cluster, victim), before, "it can make no file");
    assert!(node.process.as_ref().unwrap().is_alive(), "{}", said(node));
    allow(&format!("{hard}:{hard}"));
    until("its snapshot", async || newest_snapshot(&cluster, victim) > before).await;
    cluster.ready().await;
    assert_same_state(&cluster).await;
}
