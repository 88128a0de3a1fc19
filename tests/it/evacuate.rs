//! Tests evacuating thirty services from a zone while the Raft leader and a target host fail. The
//! instances are simulated.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use regent_core::command::Expect;
use regent_core::id::ServiceName;
use regent_lab::process::ProcessSignal;
use regent_lab::simulated::{SimulatedInstance, SimulatedServiceState, simulate_agent};
use regent_rpc::convert::common::Freshness;
use tokio::task::{AbortHandle, JoinSet};

use crate::cluster::{Cluster, until};
use crate::routing::stage::{agent, spec};

const SERVICES: u64 = 30;

/// Declares a service with an instance in each of the zones a to c, and plays them. The service that
/// loses a host has one in zone d too.
pub async fn declare(
    cluster: &Cluster,
    at: u64,
    tasks: &mut JoinSet<()>,
) -> Vec<(SimulatedInstance, AbortHandle, Arc<SimulatedServiceState>)> {
    let addresses = ["a", "b", "c", "d"].map(|zone| format!("{zone}-{at}.example.org:5432"));
    let mut spec = spec(&addresses[..if at == 8 { 4 } else { 3 }]);
    spec.name = ServiceName::parse(&format!("shop-{at}")).unwrap();
    for one in &mut spec.instances {
        one.locality.host = format!("{}-{at}", one.name);
    }
    let declared = cluster.client("operator").apply_service(&spec, Expect::Any, false).await;
    declared.unwrap();
    let shared = SimulatedServiceState::new();
    let mut instances = Vec::new();
    for (disk_id, declared) in (1..).zip(&spec.instances) {
        let one = SimulatedInstance {
            name: declared.name.clone(),
            disk_id,
            check_address: String::new(),
            accepts_writes: Arc::new(AtomicBool::new(false)),
        };
        let client = agent(cluster, &spec.name, &one.name);
        let task =
            tasks.spawn(simulate_agent(client, spec.name.clone(), one.clone(), shared.clone()));
        instances.push((one, task, shared.clone()));
    }
    instances
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_services_leave_a_zone_though_the_leader_and_a_target_die_on_the_way() {
    let cluster = Cluster::up("evacuate", 3).await;
    let (mut tasks, mut services) = (JoinSet::new(), Vec::new());
    for at in 0..SERVICES {
        services.push(declare(&cluster, at, &mut tasks).await);
    }
    let lead =
        |at: usize| services.iter().filter(|instances| instances[at].0.is_writable()).count();
    until("a primary of each service in zone a", async || lead(0) == services.len()).await;

    let words = ["evacuate", "--zone", "a", "--parallel", "8", "--reason", "storm"];
    let leader = cluster.leader().await;
    std::thread::scope(|scope| {
        let run = scope.spawn(|| cluster.verb(&words));
        while lead(0) > services.len() / 2 && !run.is_finished() {
            std::thread::sleep(Duration::from_millis(10));
        }
        cluster.signal(leader, ProcessSignal::Kill);
        // The last one in the order of names but for the canary, so it is still in zone a.
        services[8][1].1.abort();
        run.join().unwrap()
    });
    // The next leader goes on by itself. A round ends at its first failure, and the same command begins
    // another.
    until("the end of the evacuation", async || cluster.verb(&words).status.success()).await;
    let moves = cluster.json(&["moves", "list"]);
    assert!(moves["moves"][0]["closed"] == true && moves["moves"][1].is_null(), "{moves}");
    until("all primaries in zones b and c", async || lead(1) + lead(2) == services.len()).await;
    assert_eq!(lead(0), 0);
    assert!(services[8][2].0.is_writable(), "it goes to the next zone");
}

/// Each time that each service had no primary, until the sender of `stop` is dropped. A look that comes late
/// makes an outage shorter, and never longer.
fn outages(services: &[Vec<SimulatedInstance>], stop: &Receiver<()>) -> Vec<Vec<Duration>> {
    let mut found: Vec<Vec<Duration>> = vec![Vec::new(); services.len()];
    let mut down_since: Vec<Option<Instant>> = vec![None; services.len()];
    while stop.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
        for (at, instances) in services.iter().enumerate() {
            let before = Instant::now();
            if instances.iter().any(SimulatedInstance::is_writable) {
                down_since[at] = None;
            } else if let Some(since) = down_since[at] {
                *found[at].last_mut().unwrap() = before.saturating_duration_since(since);
            } else {
                down_since[at] = Some(Instant::now());
                found[at].push(Duration::ZERO);
            }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_services_are_each_down_once_and_no_longer_than_their_own_switchover() {
    let cluster = Cluster::up("evacuate-times", 3).await;
    let (mut tasks, mut services) = (JoinSet::new(), Vec::<Vec<SimulatedInstance>>::new());
    for at in 0..SERVICES {
        let declared = declare(&cluster, at, &mut tasks).await;
        services.push(declared.into_iter().map(|(one, ..)| one).collect());
    }
    let all_lead = |at: usize| services.iter().all(|instances| instances[at].is_writable());
    until("a primary of each service in zone a", async || all_lead(0)).await;

    let ((running, stop), watched) = (channel::<()>(), services.clone());
    let watcher = std::thread::spawn(move || outages(&watched, &stop));
    let words = ["evacuate", "--zone", "a", "--parallel", "8", "--reason", "storm"];
    until("the end of the evacuation", async || cluster.verb(&words).status.success()).await;
    until("all primaries in zone b", async || all_lead(1)).await;
    drop(running);

    let (client, mut times) = (cluster.client("operator"), Vec::new());
    for (at, down) in watcher.join().unwrap().into_iter().enumerate() {
        let name = ServiceName::parse(&format!("shop-{at}")).unwrap();
        let all = client.list_operations(Some(&name), Freshness::Linearizable).await.unwrap();
        let own = all.operations.into_iter().max_by_key(|one| one.id).unwrap();
        assert!(own.kind == "switchover" && own.over, "{own:?}");
        // The instants are whole milliseconds.
        let lasted_ms = own.history.last().unwrap().at_ms - own.history[0].at_ms + 1;
        let is_within = down.iter().all(|time| *time <= Duration::from_millis(lasted_ms));
        assert!(down.len() <= 1 && is_within, "{name} was down for {down:?}: {own:?}");
        times.extend(down);
    }
    times.sort();
    assert!(times.len() > services.len() / 2, "only {} outages were seen", times.len());
    println!(
        "without a primary: p50 {:?}, max {:?}",
        times[times.len() / 2],
        times[times.len() - 1]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_resume_a_move_skip_a_service_and_reopen_the_zone() {
    let (cluster, mut tasks) = (Cluster::up("moves", 1).await, JoinSet::new());
    let services = [declare(&cluster, 0, &mut tasks).await, declare(&cluster, 1, &mut tasks).await];
    let at_home = || services.each_ref().map(|instances| instances[0].0.is_writable());
    until("both primaries in zone a", async || at_home() == [true, true]).await;
    let says = |line: &str, part: &str| {
        let out = cluster.verb(&line.split(' ').collect::<Vec<_>>());
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert!(said.contains(part), "{line}: {said}");
    };
    says("pause shop-0 --reason backup", "paused");
    says("pause shop-1 --reason backup", "paused");
    says("evacuate --zone a --reason storm", "has paused the service");
    let id = cluster.json(&["moves", "list"])["moves"][0]["id"].clone();
    says(&format!("moves skip {id} shop-9 --reason later"), "shop-9");
    says(&format!("moves skip {id} shop-1 --reason later"), "skipped");
    cluster.json(&["resume", "shop-0", "--reason", "done"]);
    cluster.json(&["resume", "shop-1", "--reason", "done"]);
    says(&format!("moves resume {id}"), "shop-0");
    until("the move of shop-0 alone", async || at_home() == [false, true]).await;
    says(&format!("moves abort {id} --reason over"), "aborted it");
    assert_eq!(cluster.json(&["moves", "list"])["moves"][0]["closed"], false);
}
