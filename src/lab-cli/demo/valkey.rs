//! The Valkey failover demo. A client finds the primary through the Sentinel protocol and writes to
//! it, while the demo kills first the primary's server and then the next primary's whole host.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::spec::ReplicationMode;
use regent_lab::databases::{
    self, DatabaseOptions, HaproxyMode, LabDatabases, LabEngine, REDUNDANCY_TIMEOUT, owned,
};
use regent_lab::process::ProcessSignal;
use regent_lab::writer::ledger::WriteAttempt;
use regent_lab::writer::valkey::{Session, find_primary};
use regent_lab::writer::{ClientTiming, WriteLedger, WriteOutcome};
use regent_lab::{Lab, LabPlan};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::timeline::DemoTimeline;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{LabOperator, current_executable, from_lab_error};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the client writes before each kill.
const WARM_UP_TIME: Duration = Duration::from_secs(2);
const KEY: &str = "demo";

struct ValkeyDemo<'t> {
    databases: LabDatabases,
    ledger: Mutex<WriteLedger>,
    timeline: &'t DemoTimeline,
}

/// Runs the Valkey failover demo in a new lab in `dir`.
pub async fn run_demo(dir: &Path, timeline: &DemoTimeline) -> CliResult {
    let (dir, binary) = (dir.to_owned(), current_executable()?);
    let plan = LabPlan { dir, binary, nodes: 3, sentinel: true, ..LabPlan::default() };
    let database_options = DatabaseOptions {
        engine: LabEngine::Valkey,
        instances: 3.into(),
        mode: ReplicationMode::Lease,
        ttl: Duration::from_secs(3),
        haproxy: HaproxyMode::Off,
        envoy: None,
        keep_on_failure: false,
        sites: false,
        cutovers: Default::default(),
    };
    let made =
        regent_lab::up_with_databases(&plan, &database_options, &|step| timeline.record(step))
            .await;
    let (mut lab, view) = made.map_err(|error| from_lab_error("cannot create the lab", error))?;
    if view.databases.iter().flat_map(|all| &all.instances).any(|one| !one.armed) {
        return Err(CliError::usage(
            "the demo cannot fail over automatically: without a PID namespace, Regent's watchdog \
             (the fencer) cannot prove that a server has stopped",
        )
        .hint("run the demo as root, or in a container with CAP_SYS_ADMIN"));
    }
    let databases = lab
        .databases
        .clone()
        .ok_or_else(|| CliError::internal("the test cluster has no databases"))?;
    let sentinels = Vec::from_iter(lab.nodes.iter().filter_map(|node| node.sentinel.clone()));
    let scene = ValkeyDemo { databases, ledger: Mutex::default(), timeline };
    timeline.record("a client finds the primary with the Sentinel protocol, and writes every 5 ms");
    let faults = async {
        let (server, host) =
            (scene.kill_primary(&mut lab, false).await?, scene.kill_primary(&mut lab, true).await?);
        let text = "Replication is asynchronous, so Regent limits the loss but cannot rule it out.";
        timeline.record_summary(json!({ "server": server, "host": host }), text);
        Ok(())
    };
    tokio::select! {
        shown = faults => shown,
        () = scene.write(&sentinels) => Err(CliError::internal("no coordinator acts as Sentinel")),
    }
}

impl ValkeyDemo<'_> {
    async fn write(&self, sentinels: &[String]) {
        let (access, timing, mut id) = (self.databases.direct_access(), ClientTiming::STEADY, 0);
        for sentinel in sentinels.iter().cycle() {
            sleep(timing.retry_delay).await;
            let found =
                find_primary(sentinel, &self.databases.service, &access, timing.connect_timeout);
            let Ok(Some(host)) = found.await else { continue };
            let Ok(mut session) = Session::log_in(&access, host, timing.connect_timeout).await
            else {
                continue;
            };
            loop {
                id += 1;
                let begun = Instant::now();
                if session
                    .run(&["SADD", KEY, &id.to_string()], timing.statement_timeout)
                    .await
                    .is_err()
                {
                    break;
                }
                let (done, outcome) = (Instant::now(), WriteOutcome::Acked);
                self.ledger.lock().record_attempt(WriteAttempt { id, host, begun, done, outcome });
                sleep(timing.interval).await;
            }
        }
    }

    async fn next_ack(&self, excluded_host: Option<usize>) -> CliResult<WriteAttempt> {
        let since = Instant::now();
        let wait = async {
            loop {
                sleep(ClientTiming::STEADY.interval).await;
                if let Some(first) =
                    self.ledger.lock().first_ack_from_other_host(since, excluded_host)
                {
                    return *first;
                }
            }
        };
        timeout(STEP_TIMEOUT, wait).await.or_internal(|| "no primary takes writes".to_owned())
    }

    /// Kills the primary's server or its whole host, and waits until that instance has rejoined as
    /// a standby. Returns the measured outage and data loss as JSON.
    async fn kill_primary(&self, lab: &mut Lab, whole_host: bool) -> CliResult<Value> {
        let (timeline, all) = (self.timeline, &self.databases.instances);
        let failed = |error: databases::DatabaseError| {
            from_lab_error("the lab is not healthy", error.into())
        };
        let first = self.ledger.lock().attempts().len();
        sleep(WARM_UP_TIME).await;
        let at = self.next_ack(None).await?.host;
        let (old, servers) = (&all[at], owned::instance_processes(lab, &all[at]));
        let (killed, what) = (Instant::now(), if whole_host { "host" } else { "server" });
        timeline.record(format!("the {what} of {} is killed", old.id));
        if whole_host {
            databases::signal_host(lab, old, ProcessSignal::Kill).map_err(failed)?;
        }
        for server in servers.iter().filter(|it| owned::is_driver_server(old, it.pid)) {
            server
                .signal(ProcessSignal::Kill)
                .or_internal(|| "cannot kill the server".to_owned())?;
        }
        let next = self.next_ack(Some(at)).await?;
        let (new, pause_ms) = (&all[next.host].id, (next.done - killed).as_millis());
        timeline.record(format!("{new} acknowledges a write, {pause_ms} ms after the kill"));
        let shown = LabOperator::for_lab(lab)?.latest_operation().await.unwrap_or_default();
        timeline.record(format!("{} is fenced: {}", old.id, shown.out));
        timeline.record_check(
            "the old primary was fenced before the new one was promoted",
            !shown.out.is_empty(),
        );
        databases::revive_instances(lab).map_err(failed)?;
        databases::wait_for_primary_and_standbys(lab, REDUNDANCY_TIMEOUT, &|_| {})
            .await
            .map_err(failed)?;
        timeline.record(format!("{} has restarted as a standby, and streams from {new}", old.id));

        let acked = self.ledger.lock().attempts()[first..].to_vec();
        let read = async {
            let mut session =
                Session::log_in(&self.databases.direct_access(), next.host, STEP_TIMEOUT).await?;
            session.run(&["SMEMBERS", KEY], STEP_TIMEOUT).await
        };
        let there =
            BTreeSet::from_iter(read.await.or_internal(|| "cannot read the writes".to_owned())?);
        let lost = Vec::from_iter(acked.iter().filter(|it| !there.contains(&it.id.to_string())));
        let span = lost.first().zip(lost.last()).map(|(one, last)| last.begun - one.done);
        let (acked, lost, bound_ms) = (acked.len(), lost.len(), shown.loss.and_then(|it| it.ms));
        let bound = bound_ms.map_or("none".to_owned(), crate::duration::format_rounded);
        timeline.record(format!(
            "{lost} of {acked} acknowledged writes are lost; Regent's loss bound was {bound}"
        ));
        let is_within = bound_ms.is_some_and(|ms| span < Some(Duration::from_millis(ms)));
        timeline.record_check("the loss is within that bound", is_within);
        Ok(
            json!({ "first_write_ms": pause_ms, "acked": acked, "lost": lost, "bound_ms": bound_ms }),
        )
    }
}
