//! The PostgreSQL failover demo. While a client writes, the primary's host is killed, another
//! instance is promoted, and the old primary rejoins as a standby. The demo then checks that no
//! acknowledged row was lost.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{
    DatabaseOptions, HaproxyMode, LabDatabases, LabDatabasesStatus, REDUNDANCY_TIMEOUT, http,
    signal_host, wait_for_primary_and_standbys,
};
use regent_lab::process::ProcessSignal;
use regent_lab::writer::{
    ClientTiming, DatabaseAccess, LabTestTable, SteadyWriter, WriteLedger,
    verify_table_against_ledger,
};
use regent_lab::{Lab, LabPlan, LabRaftProfile};
use regent_rpc::convert::string_enums::Phase;
use regent_rpc::pb::v1;
use tokio::task::JoinSet;

use super::report::{DemoReport, KillTime, RecordedFailover};
use super::timeline::DemoTimeline;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{LabOperator, NO_HAPROXY_NOTE, current_executable, from_lab_error};

/// Maximum duration of any step, except for the lab's startup and the old primary's rejoin.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the client writes before the primary is killed.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
/// Time for which the client writes to the new primary before the old primary is restarted.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Interval at which the agents are polled for their role.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for a request to an agent. On loopback, an agent responds immediately unless it is dead.
const AGENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The lab, test table and connections that the failover demo uses.
struct FailoverDemo {
    lab: Lab,
    databases: LabDatabases,
    table: LabTestTable,
    operator: LabOperator,
    /// Connection parameters of the writing client.
    access: DatabaseAccess,
    route_description: &'static str,
}

/// Runs the PostgreSQL failover demo in a new lab in `dir`.
pub async fn run_demo(dir: &Path, timeline: &Arc<DemoTimeline>) -> CliResult {
    let scene = set_up(dir, timeline).await?;
    let writer =
        SteadyWriter::start(scene.access.clone(), scene.table.clone(), ClientTiming::STEADY);
    let begun = Instant::now();
    if writer.wait_for_ack_since(begun, STEP_TIMEOUT).await.is_none() {
        return Err(CliError::internal("the client could not commit any row")
            .with_cause_text(most_frequent_error(&writer.ledger())));
    }
    tokio::time::sleep(WARM_UP_TIME).await;
    let rows = writer.ledger().outcome_counts().acked;
    timeline.record(format!(
        "a client inserts a row every 5 ms {}; {rows} committed so far",
        scene.route_description
    ));

    let (kill, old) = kill_primary(&scene, timeline).await?;
    let watch = ProgressWatcher::start(&scene, old, kill, timeline);
    let first = wait_for_first_ack(&writer, kill, old).await;
    let Some((at, new)) = first else {
        timeline.record_check("another instance took over", false);
        return Err(CliError::internal("no other instance committed a row")
            .with_cause_text(most_frequent_error(&writer.ledger())));
    };
    let id = |at: usize| scene.databases.instances[at].id.clone();
    let later = kill.ms_until(at);
    timeline.record_at(
        at,
        format!("{} commits the client's next row, {later} ms after the kill", id(new)),
    );
    timeline.record_check("another instance took over", new != old);
    tokio::time::sleep(SETTLE_TIME).await;
    drop(watch);

    let rejoined = rejoin(dir, &scene, old, timeline).await?;
    let ended = Instant::now();
    let ledger = writer.stop().await;
    let verdict = verify_table_against_ledger(&scene.access, &scene.table, &ledger, STEP_TIMEOUT)
        .await
        .or_internal(|| "cannot read the rows back".to_owned())?;
    let operation = scene.operator.latest_operation().await;
    let operation = operation.filter(|one| began_after_kill(one, kill));
    let report = DemoReport {
        route_description: scene.route_description,
        old_primary: id(old),
        new_primary: id(new),
        first_write_ms: kill.ms_until(at),
        rejoined_ms: rejoined.as_millis(),
        pause_ms: ledger.longest_gap(kill.at, ended).length().as_millis(),
        operation: operation.map(|one| RecordedFailover::from_operation(&one, kill)),
        rows: ledger.outcome_counts(),
        unknown_but_committed: verdict.unknown_and_there,
        lost: verdict.lost.len(),
    };
    timeline.record_summary(report.to_json(), &report.to_string());
    timeline.record_check(
        "the old primary was fenced before the new one was promoted",
        report.has_fencing_proof(),
    );
    timeline.record_check(
        "no acknowledged row is lost",
        verdict.lost.is_empty() && report.rows.acked > 0,
    );
    timeline.record_check(
        "no row is duplicated, and no rejected row was stored",
        verdict.twice.is_empty() && verdict.refused_but_there.is_empty(),
    );
    Ok(())
}

async fn set_up(dir: &Path, timeline: &Arc<DemoTimeline>) -> CliResult<FailoverDemo> {
    let plan = LabPlan {
        dir: dir.to_owned(),
        binary: current_executable()?,
        nodes: 3,
        profile: LabRaftProfile::Lan,
        ..LabPlan::default()
    };
    let ttl = Duration::from_secs(3);
    let database_options = DatabaseOptions {
        engine: Default::default(),
        instances: 3.into(),
        mode: ReplicationMode::Quorum,
        ttl,
        haproxy: HaproxyMode::Auto,
        envoy: None,
        keep_on_failure: false,
        sites: false,
        cutovers: Default::default(),
    };
    let say = |step: String| timeline.record(step);
    let (lab, view) = regent_lab::up_with_databases(&plan, &database_options, &say)
        .await
        .map_err(|error| from_lab_error("cannot create the lab", error))?;
    let databases = lab
        .databases
        .clone()
        .ok_or_else(|| CliError::internal("the test cluster has no databases"))?;
    let seen = view.databases.as_ref().and_then(LabDatabasesStatus::primary);
    let primary = seen.map_or("nobody", |one| one.id.as_str());
    timeline.record(format!(
        "{primary} is the primary of {}, with {} standbys and synchronous replication",
        databases.service,
        databases.instances.len() - 1
    ));
    let (access, route_description) = match databases.haproxy_access() {
        Some(access) => (access, "through HAProxy"),
        None => {
            timeline.record(NO_HAPROXY_NOTE);
            (databases.direct_access(), "to whichever host takes it")
        }
    };
    let table = LabTestTable::unique("demo");
    table
        .create(&access, STEP_TIMEOUT)
        .await
        .or_internal(|| "cannot create the test table".to_owned())?;
    let operator = LabOperator::for_lab(&lab)?;
    Ok(FailoverDemo { lab, databases, table, operator, access, route_description })
}

/// Kills all processes on the primary's host. Returns the time of the kill and the index of that
/// instance.
async fn kill_primary(
    scene: &FailoverDemo,
    timeline: &DemoTimeline,
) -> CliResult<(KillTime, usize)> {
    let view = wait_for_primary_and_standbys(&scene.lab, STEP_TIMEOUT, &|_| {})
        .await
        .map_err(|error| from_lab_error("the lab is not healthy", error.into()))?;
    let primary = view.primary().map_or("", |one| one.id.as_str());
    let all = &scene.databases.instances;
    let at = all
        .iter()
        .position(|one| one.id == primary)
        .ok_or_else(|| CliError::internal("the test cluster has no primary"))?;
    let kill = KillTime { at: Instant::now(), wall: SystemTime::now() };
    let count = signal_host(&scene.lab, &all[at], ProcessSignal::Kill)
        .map_err(|error| from_lab_error("cannot kill the primary", error.into()))?;
    if count == 0 {
        return Err(CliError::internal(format!("found no process of {primary} to kill")));
    }
    let what =
        format!("crashing the host of {primary}: SIGKILL to PostgreSQL and Regent's processes");
    timeline.record_at(kill.at, what);
    Ok((kill, at))
}

/// Background tasks that print the failover's progress until this value is dropped.
struct ProgressWatcher(JoinSet<()>);

impl ProgressWatcher {
    fn start(
        scene: &FailoverDemo,
        dead: usize,
        kill: KillTime,
        timeline: &Arc<DemoTimeline>,
    ) -> Self {
        let mut tasks = JoinSet::new();
        tasks.spawn(watch_agents(scene.databases.clone(), dead, Arc::clone(timeline)));
        tasks.spawn(watch_failover_phases(scene.operator.clone(), kill, Arc::clone(timeline)));
        Self(tasks)
    }
}

impl Drop for ProgressWatcher {
    fn drop(&mut self) {
        self.0.abort_all();
    }
}

/// Adds a line to the timeline whenever an agent starts or stops reporting that its instance is the
/// primary.
async fn watch_agents(databases: LabDatabases, dead: usize, timeline: Arc<DemoTimeline>) {
    let mut primary = vec![false; databases.instances.len()];
    loop {
        for (at, instance) in databases.instances.iter().enumerate().filter(|(at, _)| *at != dead) {
            let answer = http::get(&instance.http, "/primary", AGENT_TIMEOUT).await;
            let now = answer.is_some_and(|answer| answer.code == 200);
            if now != primary[at] {
                let word = if now {
                    "is now the primary and accepts connections"
                } else {
                    "no longer reports that it is the primary"
                };
                timeline.record(format!("{} {word}", instance.id));
            }
            primary[at] = now;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds each phase of the failover to the timeline, as the coordinators commit it.
async fn watch_failover_phases(operator: LabOperator, kill: KillTime, timeline: Arc<DemoTimeline>) {
    let mut reported_phases = 0;
    operator
        .watch_latest_operation(|operation| {
            // Skip operations from before the kill, such as the one that chose the lab's first
            // primary.
            let ours = began_after_kill(&operation, kill);
            for began in operation.history.iter().skip(reported_phases).filter(|_| ours) {
                timeline.record(phase_text(&operation, began));
                reported_phases += 1;
            }
        })
        .await;
}

/// Describes a failover phase for a reader who does not know Regent.
fn phase_text(operation: &v1::Operation, began: &v1::PhaseBegan) -> String {
    let from = &operation.from;
    match began.phase() {
        Phase::Fence => {
            format!("failure detected ({}); the standbys detach from {from}", operation.verdict)
        }
        Phase::Promote => {
            format!("{from} is fenced and can no longer commit; promoting {}", operation.to)
        }
        Phase::Repair => format!("{} is promoted, and a test commit has succeeded", operation.to),
        _ => format!("the {} is in phase {}", operation.kind, began.phase),
    }
}

/// Waits until a host other than `old` acknowledges a row sent after the kill. Returns the time and
/// that host's index, or `None` on timeout.
async fn wait_for_first_ack(
    writer: &SteadyWriter,
    kill: KillTime,
    old: usize,
) -> Option<(Instant, usize)> {
    let deadline = kill.at + STEP_TIMEOUT;
    loop {
        if let Some(attempt) = writer.ledger().first_ack_from_other_host(kill.at, Some(old)) {
            return Some((attempt.done, attempt.host));
        }
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Restarts the old primary's agent, and returns the time until the instance streams as a standby.
async fn rejoin(
    dir: &Path,
    scene: &FailoverDemo,
    old: usize,
    timeline: &DemoTimeline,
) -> CliResult<Duration> {
    let id = &scene.databases.instances[old].id;
    let begun = Instant::now();
    timeline.record(format!("restarting the host of {id}"));
    let mut lab =
        Lab::open(dir).map_err(|error| from_lab_error("cannot open the lab", error.into()))?;
    let failed = |error: regent_lab::databases::DatabaseError| {
        from_lab_error("the old primary did not come back", error.into())
    };
    regent_lab::databases::revive_instances(&mut lab).map_err(failed)?;
    let view =
        wait_for_primary_and_standbys(&lab, REDUNDANCY_TIMEOUT, &|_| {}).await.map_err(failed)?;
    let standby = view.instances.iter().any(|one| one.id == *id && one.is_standby());
    let took = begun.elapsed();
    timeline.record(format!(
        "{id} streams from the new primary, {} ms after its restart",
        took.as_millis()
    ));
    timeline.record_check("the old primary is back as a standby", standby);
    Ok(took)
}

/// True if `operation` began after the kill.
fn began_after_kill(operation: &v1::Operation, kill: KillTime) -> bool {
    operation.history.first().is_some_and(|one| kill.ms_until_timestamp(one.at_ms) >= 0)
}

fn most_frequent_error(ledger: &WriteLedger) -> String {
    let most = ledger.errors().iter().max_by_key(|(_, count)| **count);
    most.map_or_else(|| "no server responded".to_owned(), |(why, _)| why.clone())
}
