//! Tests releasing a service from Regent's management. Its instances must continue as ordinary
//! PostgreSQL servers with one primary.

use std::process::Command;
use std::time::Instant;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;

use super::adopt::Plain;
use super::load::Load;
use super::rig::Rig;
use super::routine_maintenance::{apply, until_all_await_restart, well};
use crate::cluster::{PATIENCE, REGENT, until, within};

/// `regent agent release` of one instance: what it said, and whether it did it.
pub(super) fn release(rig: &Rig, at: usize, words: &[&str]) -> (serde_json::Value, bool) {
    let out = Command::new(REGENT)
        .args(["-o", "json", "agent", "release", "--config"])
        .arg(rig.instances()[at].config_file())
        .args(words)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&out.stdout).into_owned();
    let value = serde_json::from_str(&said)
        .unwrap_or_else(|_| panic!("{said}: {}", String::from_utf8_lossy(&out.stderr)));
    (value, out.status.success())
}

/// Kills an agent and waits for its exit, because a release is refused while its port is open.
fn kill_agent(rig: &Rig, at: usize) {
    let instance = &rig.instances()[at];
    assert!(signal_agent(instance, ProcessSignal::Kill).unwrap());
    let exit = instance.process.as_ref().unwrap().wait_for_exit(PATIENCE);
    assert!(tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(exit)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_service_goes_on_as_ordinary_servers_with_one_primary_and_every_row() {
    let (mut rig, ground) = Rig::laid_out("release", ReplicationMode::Quorum).await;
    rig.start(&ground).await;
    rig.redundant().await;
    // A standby does not start with fewer connections than its primary had.
    well(
        &apply(&rig, "[postgresql.parameters]\nmax_connections = 120\nwork_mem = \"7MB\"", &[])
            .await,
    );
    until_all_await_restart(&rig, 120).await;
    well(&rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "test"]));
    let primary = rig.redundant().await;
    let load = Load::start(&rig).await;

    let says = |at: usize, words: &[&str], what: &str| {
        let (said, done) = release(&rig, at, words);
        assert!(!done && said["obstacles"].to_string().contains(what), "{what}: {said}");
    };
    says(primary, &["--yes"], "the agent is still running");
    says(primary, &["--yes"], "is not paused");
    // Only the agent can start a server whose configuration is invalid.
    let settings = rig.instances()[primary].data_dir().join("postgresql.auto.conf");
    let valid = std::fs::read_to_string(&settings).unwrap();
    for invalid in ["wrok_mem = 1MB", "shared_preload_libraries = 'absent'"] {
        std::fs::write(&settings, format!("{valid}{invalid}\n")).unwrap();
        says(primary, &["--yes"], "PostgreSQL rejects its configuration files");
    }
    std::fs::write(&settings, valid).unwrap();
    load.progress(100).await;

    let verb = |args: &[&str]| rig.cluster.verb(args);
    assert!(verb(&["pause", SERVICE_NAME, "--reason", "it is released"]).status.success());
    // The standbys first: the primary hands them all of its WAL when it stops.
    let order: Vec<_> = (0..3).filter(|at| *at != primary).chain([primary]).collect();
    for at in &order {
        kill_agent(&rig, *at);
    }
    for at in order.iter().rev() {
        let (said, done) = release(&rig, *at, &["--yes"]);
        assert!(done && said["stopped"] == true && said["released"] == false, "{said}");
        assert_eq!(said["standby"] == false, *at == primary, "{said}");
        assert!(rig.postgres(*at).is_empty());
    }

    let mut plain: Vec<_> =
        rig.instances().iter().map(|instance| Plain::new(&ground, instance)).collect();
    let data = plain[primary].data.to_str().unwrap().to_owned();
    assert!(!plain[primary].run("postgres", &["-D", &data]).status.success(), "still closed");
    let log = format!("{data}/by-hand.log");
    let by_hand = ["start", "-D", &data, "-l", &log, "-o", "-c listen_addresses=127.0.0.1"];
    well(&plain[primary].run("pg_ctl", &by_hand));
    says(primary, &["--yes"], "that Regent did not start is running");
    well(&plain[primary].run("pg_ctl", &["stop", "-D", &data]));

    until("the end of the lease, and the service deleted", async || {
        verb(&["services", "delete", SERVICE_NAME, "--yes"]).status.success()
    })
    .await;
    for at in &order {
        let (said, done) = release(&rig, *at, &["--yes"]);
        assert!(done && said["released"] == true, "{said}");
        plain[*at].start();
    }
    load.progress(100).await;
    let session = rig.access.connect_host_if_writable(primary, PATIENCE).await.unwrap();
    let in_force =
        session.client().query_one("SELECT current_setting('work_mem')", &[]).await.unwrap();
    assert_eq!(in_force.get::<_, &str>(0), "7MB");
    until("both standbys", async || {
        let sql = "SELECT count(*) FROM pg_stat_replication";
        let row = session.client().query_one(sql, &[]).await.unwrap();
        row.get::<_, i64>(0) == 2
    })
    .await;

    // Regent does nothing to an instance that was released.
    let agent = Command::new(REGENT)
        .args(["agent", "--config", rig.instances()[primary].config_file().to_str().unwrap()])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&agent.stderr);
    assert!(!agent.status.success() && said.contains("Regent did not start it"), "{said}");
    load.progress(100).await;
    load.all_kept(&rig).await;
    plain.clear();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_is_replaced_after_its_release_was_called_off_stays_closed() {
    let rig = Rig::up("called-off", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let first_step = |at: usize| {
        kill_agent(&rig, at);
        let (said, done) = release(&rig, at, &["--yes"]);
        assert!(done && said["stopped"] == true, "{said}");
    };
    well(&rig.cluster.verb(&["pause", SERVICE_NAME, "--reason", "test"]));
    first_step(old);

    // The operator calls the release off, but does not start the old primary's agent again.
    let fault = Instant::now();
    well(&rig.cluster.verb(&["resume", SERVICE_NAME, "--reason", "test"]));
    let new = load.resumed(fault, Some(old)).await.host;
    load.all_kept(&rig).await;

    well(&rig.cluster.verb(&["pause", SERVICE_NAME, "--reason", "test"]));
    let (said, _) = release(&rig, old, &[]);
    assert!(said["stopped"] == false && said["standby"] == true, "{said}");
    assert!(said["notes"].to_string().contains("has replaced it"), "{said}");
    first_step(new);
    first_step(3 - old - new);
    until("the end of the lease, and the service deleted", async || {
        rig.cluster.verb(&["services", "delete", SERVICE_NAME, "--yes"]).status.success()
    })
    .await;
    let (said, done) = release(&rig, old, &["--yes"]);
    assert!(!done && said["obstacles"].to_string().contains("a second primary"), "{said}");
    let (said, done) = release(&rig, new, &["--yes"]);
    assert!(done && said["released"] == true && said["standby"] == false, "{said}");
    assert!(!said["notes"].to_string().contains("older release"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_runs_again_after_its_first_step_is_stopped_before_it_is_released() {
    let mut rig = Rig::up("runs-again", ReplicationMode::Quorum).await;
    let standby = (rig.redundant().await + 1) % 3;
    let pause = |rig: &Rig| well(&rig.cluster.verb(&["pause", SERVICE_NAME, "--reason", "test"]));
    pause(&rig);
    kill_agent(&rig, standby);
    assert_eq!(release(&rig, standby, &["--yes"]).0["stopped"], true);
    well(&rig.cluster.verb(&["resume", SERVICE_NAME, "--reason", "test"]));
    rig.heal().await;

    pause(&rig);
    for instance in rig.instances() {
        assert!(signal_agent(instance, ProcessSignal::Kill).unwrap());
    }
    within(2 * PATIENCE, "the end of the lease, and the service deleted", async || {
        rig.cluster.verb(&["services", "delete", SERVICE_NAME, "--yes"]).status.success()
    })
    .await;
    let (said, done) = release(&rig, standby, &[]);
    assert!(done && said["stopped"] == false && !rig.postgres(standby).is_empty(), "{said}");
    let (said, _) = release(&rig, standby, &["--yes"]);
    assert!(said["released"] == true && rig.postgres(standby).is_empty(), "{said}");
}
