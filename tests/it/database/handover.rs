//! Tests switchovers that an operator requests while an application is writing.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::{Process, ProcessSignal};

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// As an operator types it; until rows flow through the new primary and all stream from it.
async fn switch_over(rig: &Rig, load: &Load, to: usize) {
    let old = (0..rig.instances().len()).find(|at| *at != to && rig_holds(load, *at));
    let (name, asked) = (rig.name(to).to_string(), Instant::now());
    let out = rig.cluster.verb(&["switchover", SERVICE_NAME, "--to", &name, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let first = load.resumed(asked, old).await;
    assert_eq!(first.host, to);
    assert_eq!(rig.redundant().await, to);
    load.progress(100).await;
    let operation = rig.finished().await;
    assert_eq!((operation.kind.as_str(), operation.to.as_str()), ("switchover", name.as_str()));
    assert_eq!(operation.out, "it resigned (receipt)", "{operation:?}");
    assert_eq!(operation.complete, "it holds the end of the old primary's shutdown");
}

/// Whether this host took the newest row.
fn rig_holds(load: &Load, at: usize) -> bool {
    load.writer.ledger().last_ack().is_some_and(|last| last.host == at)
}

async fn there_and_back(what: &str, mode: ReplicationMode) {
    let rig = Rig::up(what, mode).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let begun = Instant::now();
    switch_over(&rig, &load, (old + 1) % 3).await;
    switch_over(&rig, &load, old).await;
    let ledger = load.all_kept(&rig).await;
    // One connection is broken each time, and with it at most the row that was under way.
    let rows = ledger.outcome_counts();
    assert!(rows.failed + rows.unknown <= 2, "{rows:?}: {:?}", ledger.errors());
    let gap = ledger.longest_gap(begun, Instant::now()).length();
    assert!(gap < Duration::from_secs(10), "{gap:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn in_lease_mode_a_switchover_loses_no_row_either() {
    there_and_back("lease-switchover", ReplicationMode::Lease).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_changes_nothing_and_the_exit_code_of_wait_says_whether_the_goal_is_reached() {
    let rig = Rig::up("goal", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let (next, last) = ((old + 1) % 3, (old + 2) % 3);
    let run = |verb: &str, to: usize, more: &str| {
        let words = format!("{verb} {SERVICE_NAME} --to {} {more} -o json", rig.name(to));
        let out = rig.cluster.verb(&words.split(' ').collect::<Vec<_>>());
        (
            out.status.code(),
            serde_json::from_slice::<serde_json::Value>(&out.stdout).unwrap_or_default(),
        )
    };
    for verb in ["switchover", "failover"] {
        // A forecast rests on the primary's last report, which can lack a stream that has just begun.
        until("a dry run that promotes the standby", async || {
            let (code, said) = run(verb, next, "--dry-run");
            code == Some(0) && said["forecast"]["candidates"][0] == rig.name(next).as_str()
        })
        .await;
        assert_eq!(run(verb, old, "--dry-run").0, Some(1));
    }
    assert_eq!(rig.operations().await, []);

    let (code, said) = run("failover", next, "--reason test --yes --wait");
    assert_eq!((code, &said["reached"]), (Some(0), &true.into()), "{said}");
    let session = rig.access.connect_host(next, PATIENCE).await.unwrap();
    session.batch_execute("CREATE TABLE at_once (n int)", PATIENCE).await.unwrap();
    rig.redundant().await;

    // The instance that is asked for goes before the nodes can know.
    rig.kill_host(last);
    let (code, said) = run("failover", last, "--reason test --yes --wait");
    assert_eq!((code, &said["reached"]), (Some(1), &false.into()), "{said}");
    assert!(
        said["record"]["missed"].as_str().unwrap().contains("instead of the requested"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_coordinator_refuses_a_failover_that_would_only_kill_a_healthy_primary() {
    let rig = Rig::up("pointless", ReplicationMode::Lease).await;
    let primary = rig.redundant().await;
    (1..=2).for_each(|step| rig.kill_host((primary + step) % 3));
    let failover = ["failover", SERVICE_NAME, "--reason", "a test"];
    until("a dry run that names the refusal", async || {
        let out = rig.cluster.verb(&[&failover[..], &["--dry-run"]].concat());
        String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).contains("would refuse")
    })
    .await;
    for node in &rig.cluster.lab.nodes {
        let out =
            rig.cluster.verb(&[&["--endpoints", &node.grpc], &failover[..], &["--yes"]].concat());
        let why = String::from_utf8_lossy(&out.stderr);
        assert!(!out.status.success() && why.contains("no standby could take over"), "{why}");
    }
    assert_eq!(rig.operations().await, []);
}

/// A receiver of WAL with the role of an instance, and frozen. The server has a minute of patience with it.
async fn frozen_receiver(rig: &Rig, primary: usize) -> tokio::process::Child {
    let instance = &rig.instances()[primary];
    let program = std::fs::read_link(format!("/proc/{}/exe", rig.postmaster(primary).await.pid));
    let kept = rig.dir().join("received");
    std::fs::create_dir(&kept).unwrap();
    let passwords = std::fs::read_to_string(instance.dir.join("regent.pgpass")).unwrap();
    let password = passwords.lines().find_map(|line| line.split_once(":regent_replication:"));
    let dsn = format!("host={} port={} user=regent_replication", instance.host, instance.port);
    let mut command =
        tokio::process::Command::new(program.unwrap().with_file_name("pg_receivewal"));
    command.args(["--synchronous", "--no-loop", "-d", &dsn, "-D"]).arg(&kept).kill_on_drop(true);
    let receiver = command.env("PGPASSWORD", password.unwrap().1).spawn().unwrap();
    until("received WAL", async || std::fs::read_dir(&kept).unwrap().count() > 0).await;
    let pid = rustix::process::Pid::from_raw(receiver.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    receiver
}

/// PostgreSQL waits for each of the two until its lease ends.
#[tokio::test(flavor = "multi_thread")]
async fn neither_a_standby_far_behind_nor_a_silent_connection_holds_a_switchover_up() {
    let rig = Rig::up("laggard", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let _receiver = frozen_receiver(&rig, old).await;
    let fill = "CREATE TABLE filler AS SELECT generate_series(1, 100000)";
    rig.access
        .connect_host(old, PATIENCE)
        .await
        .unwrap()
        .batch_execute(fill, PATIENCE)
        .await
        .unwrap();
    let address = (rig.instances()[old].host.clone(), rig.instances()[old].port);
    let silent = tokio::spawn(async move {
        let (mut open, mut ticks) = (Vec::new(), tokio::time::interval(Duration::from_millis(300)));
        while let Ok(connection) = tokio::net::TcpStream::connect(address.clone()).await {
            open.push(connection);
            ticks.tick().await;
        }
        open
    });
    let begun = Instant::now();
    switch_over(&rig, &load, (old + 1) % 3).await;
    silent.abort();
    let log = rig.log(old);
    assert!(
        log.contains("fired=false") && !log.contains("fired=true"),
        "ended by its lease: {log}"
    );
    let gap = load.all_kept(&rig).await.longest_gap(begun, Instant::now()).length();
    assert!(gap < Duration::from_secs(10), "{gap:?}");
}

/// The process that writes checkpoints.
fn checkpointer(rig: &Rig, at: usize) -> Process {
    let is_it = |process: &Process| {
        let title = std::fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        String::from_utf8_lossy(&title).contains("checkpointer")
    };
    rig.postgres(at).into_iter().find(is_it).expect("a server has one")
}

/// A stop that must write a lot first takes longer than any lease. So the primary writes this
/// before it is fenced, while it still serves.
async fn a_checkpoint_without_an_end(what: &str, mode: ReplicationMode) {
    const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(7);
    let rig = Rig::up(what, mode).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let slow = checkpointer(&rig, old);
    assert!(slow.signal(ProcessSignal::Freeze).unwrap());
    let asked = Instant::now();
    let announce = || {
        let out = rig.cluster.verb(&["switchover", SERVICE_NAME, "--reason", "a long checkpoint"]);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    };
    announce();
    while asked.elapsed() < LONGER_THAN_A_LEASE {
        load.progress(20).await;
        let operation = rig.operations().await.pop().expect("it is announced");
        assert_eq!((operation.phase.as_str(), operation.over), ("prepare", false));
    }
    // Giving the switchover up costs nothing: it has not reached any client yet.
    let out =
        rig.cluster.verb(&["operations", "abort", SERVICE_NAME, "--reason", "it takes too long"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    assert_eq!(rig.operations().await.pop().expect("it is there").phase, "given-up");
    load.progress(20).await;
    announce();
    load.progress(20).await;
    let gap = load.writer.ledger().longest_gap(asked, Instant::now()).length();
    assert!(gap < Duration::from_secs(2), "rows flow meanwhile: {gap:?}");

    let thawed = Instant::now();
    assert!(slow.signal(ProcessSignal::Thaw).unwrap());
    let first = load.resumed(thawed, Some(old)).await;
    assert_ne!(first.host, old);
    let operation = rig.finished().await;
    assert_eq!((operation.kind.as_str(), operation.out.as_str()), RESIGNED, "{operation:?}");
    load.progress(20).await;
    load.all_kept(&rig).await;
}

const RESIGNED: (&str, &str) = ("switchover", "it resigned (receipt)");

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_that_takes_longer_than_the_lease_fences_nobody() {
    a_checkpoint_without_an_end("long-checkpoint", ReplicationMode::Quorum).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nor_in_lease_mode_where_the_end_of_the_lease_would_lose_rows() {
    a_checkpoint_without_an_end("lease-long-checkpoint", ReplicationMode::Lease).await;
}

/// `make test` runs these.
mod basic {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_switchover_there_and_back_under_load_costs_a_reconnection_each() {
        there_and_back("switchover", ReplicationMode::Quorum).await;
    }
}
