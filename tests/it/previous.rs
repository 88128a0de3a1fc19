//! Tests a rolling upgrade, in which the processes of the previous release are replaced one at a
//! time. `scripts/test/long` builds the previous release and runs these tests with the feature
//! `previous`. Without that feature they are compiled but not registered as tests, so that they are
//! not counted as passed.

#![cfg_attr(not(feature = "previous"), allow(dead_code))]

use std::path::{Path, PathBuf};
use std::time::Instant;

use regent_core::id::NodeId;
use regent_core::spec::ReplicationMode;
use regent_core::state::version::FEATURE_LEVEL;
use regent_lab::databases::{SERVICE_NAME, signal_agent, signal_host, start_agent};
use regent_lab::process::{Process, ProcessSignal};
use regent_lab::{LabCoordinatorConnections, LabPlan, LabRaftProfile};

use crate::approvals::says;
use crate::cluster::{Cluster, PATIENCE, REGENT, Scratch, until};
use crate::database::cutover::approvals::{BOB, COUNT, CY};
use crate::database::cutover::restores::{archived, drill};
use crate::database::cutover::site::{Site, well};
use crate::database::load::Load;
use crate::database::rig::Rig;
use crate::database::timeouts::ttl;
use crate::exhausted::fill_the_log;
use crate::members;
use crate::own::said;
use crate::writers::{Writers, assert_all_there, assert_same_state};

/// The program that all processes of a lab are started from. As an upgrade of a package does, a release
/// replaces its file; what runs goes on with the old one.
struct Program {
    path: PathBuf,
    previous: PathBuf,
}

impl Program {
    /// The previous release, installed for the test `what`. Not among the files of the lab: programs may
    /// be refused there.
    fn previous(what: &str) -> Self {
        let previous = std::env::var_os("REGENT_PREVIOUS");
        let previous = previous.expect("REGENT_PREVIOUS names the binary of the previous release");
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(what);
        std::fs::create_dir_all(&dir).unwrap();
        let program = Self { path: dir.join("regent"), previous: previous.into() };
        program.install_previous();
        program
    }

    fn install(&self, binary: &Path) {
        let beside = self.path.with_extension("new");
        std::fs::copy(binary, &beside).unwrap();
        std::fs::rename(beside, &self.path).unwrap();
    }

    fn install_previous(&self) {
        self.install(&self.previous);
    }

    fn install_new(&self) {
        self.install(Path::new(REGENT));
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

async fn gone(process: &Process) {
    assert!(process.wait_for_exit(PATIENCE).await, "a process does not end");
}

/// Ends a node as an upgrade does.
async fn stop(cluster: &Cluster, id: u64) {
    cluster.signal(id, ProcessSignal::Terminate);
    gone(cluster.lab.coordinator(id).unwrap().process.as_ref().unwrap()).await;
}

/// Starts a node that was stopped, from what is installed now.
async fn start(cluster: &mut Cluster, id: u64) {
    cluster.restart(id);
    cluster.ready().await;
}

/// Node `id` leads, and what is written meanwhile is committed.
async fn lead(cluster: &Cluster, writers: &Writers, id: u64) {
    let admin = cluster.client("admin");
    until("the leadership of the node", async || {
        if cluster.leader().await == id {
            return true;
        }
        // Refused while the node is behind.
        let _ = admin.transfer_leader(Some(NodeId(id))).await;
        false
    })
    .await;
    writers.progress(50).await;
}

/// While node `id` is stopped, the others let go of the log that it lacks.
async fn outrun(cluster: &Cluster) {
    // The second snapshot allows the purge, which runs a moment later. The third one comes after it.
    for _ in 0..3 {
        let leader = cluster.leader().await;
        let snapshot =
            async || cluster.connections.status(leader).await?.node.map(|it| it.snapshot);
        let before = snapshot().await;
        fill_the_log(cluster, "filled").await;
        until("a new snapshot", async || snapshot().await > before).await;
    }
}

fn installed(cluster: &Cluster, id: u64) -> usize {
    let log = said(cluster.lab.coordinator(id).unwrap());
    count(&log, ["installing a snapshot", "installing a Raft snapshot"])
}

/// How often a log has a message, in the wording of either release.
fn count(log: &str, wordings: [&str; 2]) -> usize {
    wordings.iter().map(|words| log.matches(words).count()).sum()
}

async fn three_nodes(what: &str, program: &Program) -> Cluster {
    let scratch = Scratch::new(what);
    let plan = LabPlan {
        dir: scratch.path().join("lab"),
        binary: program.path.clone(),
        nodes: 3,
        profile: LabRaftProfile::Lan,
        ..LabPlan::default()
    };
    let (lab, _) = regent_lab::up(&plan).await.unwrap_or_else(|error| panic!("lab up: {error}"));
    let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin).unwrap();
    Cluster { lab, connections, scratch }
}

#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn nodes_of_two_releases_elect_commit_and_send_each_other_snapshots() {
    let program = Program::previous("previous-nodes");
    let mut cluster = three_nodes("previous-nodes", &program).await;
    let writers = Writers::start(&cluster, 2);
    writers.progress(50).await;

    // A new node among two old ones gets a snapshot of theirs, and then leads them.
    stop(&cluster, 1).await;
    outrun(&cluster).await;
    program.install_new();
    start(&mut cluster, 1).await;
    assert_eq!(installed(&cluster, 1), 1, "the old leader sent a snapshot");
    lead(&cluster, &writers, 1).await;

    // An old node gets a snapshot of the new leader, and then leads it.
    stop(&cluster, 3).await;
    outrun(&cluster).await;
    program.install_previous();
    start(&mut cluster, 3).await;
    assert_eq!(installed(&cluster, 3), 1, "the new leader sent a snapshot");
    lead(&cluster, &writers, 3).await;
    assert_same_level(&cluster).await;

    // The rest follows, and opens what the old release has written.
    program.install_new();
    for id in [2, 3] {
        stop(&cluster, id).await;
        writers.progress(50).await;
        start(&mut cluster, id).await;
        lead(&cluster, &writers, id).await;
    }
    until("the feature level of the new release", async || {
        let status = cluster.connections.status(1).await;
        status.is_some_and(|status| status.feature_level == FEATURE_LEVEL)
    })
    .await;
    writers.progress(50).await;
    let acknowledged = writers.finish().await;
    assert_all_there(&cluster, &acknowledged).await;
    assert_same_state(&cluster).await;
    let verified = cluster.verb(&["audit", "verify"]);
    assert!(verified.status.success(), "{verified:?}");
}

/// Restarts the coordinators one at a time with the installed release, while clients write.
async fn restart_coordinators(rig: &mut Rig, load: &Load) {
    for id in Vec::from_iter(rig.cluster.lab.nodes.iter().map(|node| node.id)) {
        stop(&rig.cluster, id).await;
        start(&mut rig.cluster, id).await;
        load.progress(50).await;
    }
}

/// Asserts that the level is held for longer than the leader would need to raise it.
async fn assert_level_is_held(rig: &Rig, load: &Load, level: &serde_json::Value) {
    let since = Instant::now();
    while since.elapsed() < 3 * regent_node::cluster::compare::COMPARISON_INTERVAL {
        load.progress(50).await;
        assert_eq!(&rig.cluster.json(&["members", "feature-level"]), level);
    }
}

#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn an_upgrade_with_a_held_level_can_be_undone_and_then_completed() {
    let program = Program::previous("previous-undo");
    let mut rig = Rig::up_from("previous-undo", &program.path, ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let load = Load::start(&rig).await;
    let mut held = rig.cluster.json(&["members", "feature-level", "--hold"]);
    let raise = ["members", "feature-level", "--raise"];
    assert_eq!(rig.cluster.verb(&raise).status.code(), Some(1), "nothing is upgraded yet");

    // The new release takes over completely, and handles a switchover and a failover.
    program.install_new();
    restart_coordinators(&mut rig, &load).await;
    for at in [second, third, first] {
        replace_agent(&mut rig, at).await;
        rig.redundant().await;
    }
    switch_over(&rig, &load, second).await;
    let fault = Instant::now();
    rig.kill_postmaster(second).await;
    load.resumed(fault, Some(second)).await;
    held["supported_feature_level"] = FEATURE_LEVEL.into();
    assert_level_is_held(&rig, &load, &held).await;
    outrun(&rig.cluster).await;

    // The old coordinators open the snapshots and the log that the new ones have written.
    program.install_previous();
    restart_coordinators(&mut rig, &load).await;
    let primary = rig.redundant().await;
    for at in [(primary + 1) % 3, (primary + 2) % 3] {
        downgrade_standby(&mut rig, at).await;
    }
    switch_over(&rig, &load, (primary + 1) % 3).await;
    downgrade_standby(&mut rig, primary).await;
    assert_same_state(&rig.cluster).await;

    // The hold has survived the downgrade, and protects the next attempt too.
    program.install_new();
    restart_coordinators(&mut rig, &load).await;
    let level = async || rig.cluster.json(&["members", "feature-level"]);
    until("the reports of all releases", async || level().await == held).await;
    assert_level_is_held(&rig, &load, &held).await;
    assert_eq!(rig.cluster.json(&raise)["feature_level"], FEATURE_LEVEL);
    load.progress(50).await;
    load.all_kept(&rig).await;
    well(&rig.cluster.verb(&["audit", "verify"]));
}

/// Starts the installed release on a standby's host with empty directories, as the upgrade guide
/// describes.
async fn downgrade_standby(rig: &mut Rig, at: usize) {
    rig.kill_host(at);
    rig.host_gone(at).await;
    for dir in [rig.instances()[at].data_dir(), rig.instances()[at].state_dir()] {
        std::fs::rename(&dir, dir.with_extension("aside")).unwrap();
    }
    rig.heal().await;
}

#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn the_successor_of_the_last_old_node_keeps_the_way_back_open() {
    let program = Program::previous("last-old-node");
    let mut cluster = three_nodes("last-old-node", &program).await;
    let writers = Writers::start(&cluster, 2);
    program.install_new();
    for id in [1, 2] {
        stop(&cluster, id).await;
        start(&mut cluster, id).await;
        lead(&cluster, &writers, id).await;
    }

    stop(&cluster, 3).await;
    let successor = members::add(&mut cluster);
    well(&cluster.verb(&["members", "remove", "3"]));
    cluster.lab.nodes.retain(|node| node.id != 3);
    // Without the waiting node, the leader would raise the level within two comparisons.
    let removed = Instant::now();
    while removed.elapsed() < 3 * regent_node::cluster::compare::COMPARISON_INTERVAL {
        writers.progress(50).await;
        assert!(cluster.connections.status(2).await.unwrap().feature_level < FEATURE_LEVEL);
    }
    let logs = cluster.lab.nodes.iter().filter_map(|node| std::fs::read_to_string(&node.log).ok());
    let wordings =
        ["keeping the feature level", "not raising the feature level, because a coordinator"];
    assert_eq!(count(&logs.collect::<String>(), wordings), 1);
    program.install_previous();
    cluster.restart(successor);
    until("a vote for the successor", async || {
        cluster.verb(&["members", "promote", &successor.to_string()]).status.success()
    })
    .await;
    cluster.connections =
        LabCoordinatorConnections::new(&cluster.lab, &cluster.lab.certificates().admin).unwrap();
    lead(&cluster, &writers, successor).await;
    assert_all_there(&cluster, &writers.finish().await).await;
    assert_same_state(&cluster).await;
}

/// One level among all: nothing is in the log that an old node cannot read.
async fn assert_same_level(cluster: &Cluster) {
    let mut levels = Vec::new();
    for node in &cluster.lab.nodes {
        levels.extend(cluster.connections.status(node.id).await.map(|status| status.feature_level));
    }
    levels.dedup();
    assert_eq!(levels.len(), 1, "{levels:?}");
}

/// Kills an agent and starts another one, from what is installed now; PostgreSQL runs on.
pub async fn replace_agent(rig: &mut Rig, at: usize) {
    let instance = &rig.instances()[at];
    assert!(signal_agent(instance, ProcessSignal::Kill).unwrap());
    gone(instance.process.as_ref().unwrap()).await;
    start_agent(&mut rig.cluster.lab, at).unwrap();
}

/// The new agent of the primary goes on with the fencer of the old one.
async fn adopt(rig: &mut Rig, load: &Load, primary: usize) {
    let (epoch, postmaster) = (rig.role().await.epoch, rig.postmaster(primary).await);
    let fencer = rig.seen(primary).await.fencer_pid;
    let replaced = Instant::now();
    replace_agent(rig, primary).await;
    assert_eq!(rig.redundant().await, primary);
    // Rows must flow for longer than the right that the killed agent had left in the fencer.
    load.resumed(replaced + ttl(), None).await;
    assert_eq!(rig.postmaster(primary).await, postmaster, "PostgreSQL was started again");
    assert_eq!(rig.seen(primary).await.fencer_pid, fencer, "the fencer is another one");
    assert_eq!(rig.role().await.epoch, epoch, "another instance was promoted");
}

/// D18: both standbys are in the sync set, each under a name with a tag.
async fn has_tags(rig: &Rig, primary: usize) {
    until("the names of the streams", async || {
        let (streams, names) =
            rig.access.replication_status(primary, PATIENCE).await.unwrap_or_default();
        (streams, names.matches(',').count(), names.matches(':').count()) == (2, 1, 2)
    })
    .await;
}

fn has_old_fencer(rig: &Rig) -> bool {
    rig.cluster.json(&["status"])["health"].to_string().contains("fencer_old")
}

async fn switch_over(rig: &Rig, load: &Load, to: usize) {
    let (name, asked) = (rig.name(to).to_string(), Instant::now());
    let out =
        rig.cluster.verb(&["switchover", SERVICE_NAME, "--to", &name, "--reason", "an upgrade"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    until("rows in the new primary", async || {
        load.writer.ledger().last_ack().is_some_and(|last| last.host == to && last.done > asked)
    })
    .await;
    assert_eq!(rig.redundant().await, to);
}

#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn agents_fencers_and_nodes_of_two_releases_keep_a_database_through_an_upgrade() {
    let program = Program::previous("previous-agents");
    let mut rig = Rig::up_from("previous-agents", &program.path, ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    let load = Load::start(&rig).await;

    // A new agent among old nodes, with the fencer that its predecessor started.
    program.install_new();
    adopt(&mut rig, &load, first).await;
    // To an old agent: each of them reads the other's receipts through the log.
    switch_over(&rig, &load, second).await;

    // New nodes, and old agents on two instances.
    for id in 1..=3 {
        stop(&rig.cluster, id).await;
        start(&mut rig.cluster, id).await;
        load.progress(50).await;
    }
    switch_over(&rig, &load, third).await;
    has_tags(&rig, third).await;
    adopt(&mut rig, &load, third).await;
    replace_agent(&mut rig, second).await;
    has_tags(&rig, third).await;
    assert_eq!(rig.redundant().await, third);

    // Only the fencers are old. They take part in a failover, and a restart replaces them.
    let fault = Instant::now();
    rig.kill_postmaster(third).await;
    load.resumed(fault, Some(third)).await;
    rig.redundant().await;
    assert!(has_old_fencer(&rig));
    let out = rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "an upgrade"]);
    assert!(out.status.success(), "{out:?}");
    rig.redundant().await;
    assert!(!has_old_fencer(&rig));
    load.progress(100).await;
    load.all_kept(&rig).await;
}

/// Q1: agents of both releases rest, and understand the calls of new nodes.
#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn a_silent_primary_is_replaced_while_agents_of_two_releases_rest() {
    let program = Program::previous("previous-rest");
    let mut rig = Rig::up_from("previous-rest", &program.path, ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    program.install_new();
    for id in 1..=3 {
        stop(&rig.cluster, id).await;
        start(&mut rig.cluster, id).await;
        load.progress(50).await;
    }
    for at in (0..3).filter(|at| *at != old) {
        replace_agent(&mut rig, at).await;
        rig.redundant().await;
    }
    // An agent that the lab has to start again must be the old one.
    program.install_previous();

    // The old agent is the primary's in the first round, and a standby's in the second.
    let mut primary = old;
    for _ in 0..2 {
        rig.resting().await;
        let fault = Instant::now();
        signal_host(&rig.cluster.lab, &rig.instances()[primary], ProcessSignal::Freeze).unwrap();
        primary = load.resumed(fault, Some(primary)).await.host;
        assert_eq!(rig.heal().await, primary);
        load.progress(50).await;
    }
    load.all_kept(&rig).await;
}

#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn a_restore_and_its_first_yes_stay_open_while_the_level_rises() {
    let program = Program::previous("previous-restore");
    let mut site =
        Site::up_from("previous-restore", &program.path, ReplicationMode::Quorum, |text, _| text)
            .await;
    let load = Load::start(&site.rig).await;
    // A new start of an agent aborts a cutover, so the agents go first.
    program.install_new();
    for at in 0..3 {
        replace_agent(&mut site.rig, at).await;
        site.rig.redundant().await;
    }
    let moment = site.guard_and_delete(0).await;
    let id = site.restore_until_it_asks(&moment).await;
    says(
        &site.rig.cluster,
        BOB,
        &format!("database approve orders {id} --reason read"),
        "approved by bob",
    );

    for node in 1..=3 {
        stop(&site.rig.cluster, node).await;
        start(&mut site.rig.cluster, node).await;
        load.progress(50).await;
    }
    let cluster = &site.rig.cluster;
    until("the new level", async || {
        cluster
            .connections
            .status(1)
            .await
            .into_iter()
            .any(|status| status.feature_level == FEATURE_LEVEL)
    })
    .await;
    load.progress(50).await;
    load.all_kept(&site.rig).await;
    assert_eq!(site.request()["votes"][0]["by"], "approver/bob");
    says(cluster, BOB, "operations list --open", "restore");
    let request = &site.request()["id"];
    says(cluster, CY, &format!("approve orders {request} --reason read"), "is granted");
    well(&site.database("show", "--wait"));
    assert_eq!(site.sql(site.rig.redundant().await, COUNT).await, "500");
    assert_same_state(cluster).await;

    // The previous release verifies the records with codes too.
    let mut verify = std::process::Command::new(&program.previous);
    verify.args(["lab", "exec", "--dir"]).arg(&cluster.lab.dir).args(["--", "audit", "verify"]);
    assert!(well(&verify.output().unwrap()).contains("chain verifies: "));
}

/// Release 0.2.0 has left a history file that runs backwards after a restore to before a role change.
#[cfg_attr(feature = "previous", tokio::test(flavor = "multi_thread"))]
async fn the_archive_of_a_restore_behind_a_switchover_gives_the_right_rows() {
    const ROWS: &str = "SELECT string_agg(n::text, '' ORDER BY n) FROM t";
    let program = Program::previous("previous-archive");
    let mut site =
        Site::up_from("previous-archive", &program.path, ReplicationMode::Quorum, |text, _| text)
            .await;
    let write = async |site: &Site, n: u32| {
        let at = site.rig.redundant().await;
        site.sql(at, "SELECT pg_sleep(1)").await;
        site.sql(at, &format!("INSERT INTO t VALUES ({n})")).await;
        let moment = site.moment(at).await;
        for _ in 0..3 {
            archived(site, at).await;
        }
        moment
    };
    let restore = async |site: &Site, to: &str| {
        well(&site.database("restore", &format!("--to {to} --yes --reason test")));
        site.sql(site.rig.redundant().await, ROWS).await
    };
    let first = site.rig.redundant().await;
    site.sql(first, "CREATE TABLE t (n int)").await;
    well(&site.backup(first, &[]));
    let (one, two, _) = (write(&site, 1).await, write(&site, 2).await, write(&site, 3).await);
    let primary = site.switch_over(first).await;
    assert_eq!(restore(&site, &one).await, "1");
    let is_damaged = !site.has_rising_history(primary).await;
    assert_eq!(is_damaged, include_str!("../previous").trim() == "8f5f3581");
    let (four, _) = (write(&site, 4).await, write(&site, 5).await);
    let report = drill(&site, &format!("SELECT ({ROWS}) = '145'"), 600_000);
    assert_eq!(report["outcome"], "passed", "{report}");

    // The damaged timeline gets a descendant, and its old primary is rewound.
    program.install_new();
    for at in 0..3 {
        replace_agent(&mut site.rig, at).await;
        site.rig.redundant().await;
    }
    site.fail_over(site.rig.redundant().await).await;
    write(&site, 6).await;
    for (to, rows) in [("end", "1456"), (&four, "14"), (&two, "12")] {
        assert_eq!(restore(&site, to).await, rows);
        assert!(site.has_rising_history(site.rig.redundant().await).await);
    }
}
