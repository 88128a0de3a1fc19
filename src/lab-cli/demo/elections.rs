//! The election demo, which needs no database and takes about half a minute. Three coordinators
//! elect a Raft leader, and two clients campaign for a lease. The lease holder is killed and the
//! lease moves to the other client; then the Raft leader is killed and the lease stays in place.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::id::Epoch;
use regent_core::timing::TtlRequest;
use regent_lab::process::ProcessSignal;
use regent_lab::{Lab, LabCoordinatorConnections, LabPlan, LabRaftProfile};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observe_response::Event;
use serde_json::json;

use super::candidate::CandidateProcess;
use super::timeline::DemoTimeline;
use crate::connect::error_from_status;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{connect, current_executable, from_lab_error};
use crate::render::text;

/// Name of the election in which the demo's clients campaign.
const ELECTION: &str = "demo/primary";
/// Maximum duration of any step of the demo. A slower step counts as a failure.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the election demo in a new lab in `dir`.
pub async fn run_demo(dir: &Path, timeline: &Arc<DemoTimeline>) -> CliResult {
    timeline.record("starting three coordinators in zones a, b and c, with mutual TLS");
    let plan = LabPlan {
        dir: dir.to_owned(),
        binary: current_executable()?,
        nodes: 3,
        profile: LabRaftProfile::Lan,
        ..LabPlan::default()
    };
    let (lab, view) = regent_lab::up(&plan)
        .await
        .map_err(|error| from_lab_error("cannot create the lab", error))?;
    timeline.record(format!("coordinator {} is elected leader", view.leader));
    let connections = connect(&lab)?;
    let ttl = smallest_ttl(&connections, view.leader).await?;
    tokio::spawn(observe(connections.channel(view.leader), Arc::clone(timeline)));

    let mut first = CandidateProcess::start(&lab, "first", ELECTION, ttl)?;
    let held = first.wait_for_event("held", STEP_TIMEOUT).await?;
    let first_epoch = held.epoch;
    timeline.record_at(
        held.at,
        format!("the first client wins the election and holds the lease (epoch {first_epoch})"),
    );
    let mut second = CandidateProcess::start(&lab, "second", ELECTION, ttl)?;
    second.wait_for_event("waiting", STEP_TIMEOUT).await?;
    wait_queued(&connections, view.leader).await?;
    timeline.record("the second client waits in the queue");

    let second_epoch =
        kill_lease_holder(timeline, &mut first, &mut second, first_epoch, ttl).await?;
    kill_raft_leader(timeline, &lab, dir, &mut second, second_epoch, ttl).await?;

    second.terminate()?;
    let resigned = second.wait_for_event("resigned", STEP_TIMEOUT).await?;
    timeline.record_at(resigned.at, "the second client gets SIGTERM and releases the lease");
    Ok(())
}

/// Kills the lease holder, and checks that the second client gets the lease only after the first
/// could no longer have used it. Returns the new epoch.
async fn kill_lease_holder(
    timeline: &DemoTimeline,
    first: &mut CandidateProcess,
    second: &mut CandidateProcess,
    first_epoch: Epoch,
    ttl: Duration,
) -> CliResult<Epoch> {
    first.kill()?;
    let killed = Instant::now();
    timeline
        .record_at(killed, format!("the first client is killed (SIGKILL, pid {})", first.pid()));
    let held = second.wait_for_event("held", STEP_TIMEOUT).await?;
    let gap = held.at.saturating_duration_since(killed);
    timeline.record_at(
        held.at,
        format!(
            "the second client holds the lease (epoch {}), {} ms after the kill",
            held.epoch,
            gap.as_millis()
        ),
    );
    timeline.record_check("the new lease has a higher epoch", held.epoch > first_epoch);
    // The killed holder could have acted for one TTL after its last renewal, and that renewal may
    // have been sent up to one renewal interval before the kill.
    let interval = Duration::from_millis(TtlRequest::default_interval_ms(ttl.as_millis() as u64));
    let budget = Duration::from_millis(250);
    let earliest = ttl.saturating_sub(interval).saturating_sub(budget);
    timeline.record_check("the two clients never held the lease at the same time", gap >= earliest);
    Ok(held.epoch)
}

/// Kills the Raft leader, and checks that the client keeps its lease and epoch.
async fn kill_raft_leader(
    timeline: &DemoTimeline,
    lab: &Lab,
    dir: &Path,
    second: &mut CandidateProcess,
    epoch: Epoch,
    ttl: Duration,
) -> CliResult {
    let connections = connect(lab)?;
    let before = regent_lab::inspect_lab(lab, &connections).await.leader;
    let coordinator_id = lab
        .coordinator(before)
        .ok_or_else(|| CliError::internal("the test cluster has no leading coordinator"))?;
    let pid = coordinator_id.process.as_ref().map_or(0, |process| process.pid);
    regent_lab::signal_coordinator(coordinator_id, ProcessSignal::Kill)
        .map_err(|error| from_lab_error("cannot kill the leader", error))?;
    let killed = Instant::now();
    timeline.record_at(
        killed,
        format!("coordinator {before}, the leader, is killed (SIGKILL, pid {pid})"),
    );
    let after = loop {
        let seen = regent_lab::inspect_lab(lab, &connections).await;
        let alive = seen.nodes.iter().find(|coordinator_id| {
            coordinator_id.id == seen.leader && coordinator_id.pid.is_some()
        });
        if seen.leader != before && alive.is_some() {
            break seen.leader;
        }
        if killed.elapsed() > STEP_TIMEOUT {
            return Err(CliError::internal("no new leader was elected"));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    timeline.record(format!(
        "coordinator {after} is the new leader, {} ms after the kill",
        killed.elapsed().as_millis()
    ));
    // Wait longer than the lease would last without renewals.
    let quiet = second.stays_quiet_for(ttl * 3 / 2).await;
    timeline.record_check("the second client kept its lease while the leader changed", quiet);
    let row = read_election(&connections, after).await?;
    let same = row.epoch.is_some_and(|now| {
        (now.incarnation, now.revision) == (epoch.incarnation, epoch.revision.0)
    });
    timeline.record_check("the lease still has the same epoch", same && row.holder.is_some());
    let (_, _, healed) = regent_lab::heal(dir)
        .await
        .map_err(|error| from_lab_error("cannot heal the lab", error))?;
    let started: Vec<_> = healed.started.iter().map(ToString::to_string).collect();
    timeline
        .record(format!("coordinator {} is restarted and rejoins the cluster", started.join(", ")));
    Ok(())
}

async fn smallest_ttl(
    connections: &LabCoordinatorConnections,
    coordinator_id: u64,
) -> CliResult<Duration> {
    let status = connections
        .status(coordinator_id)
        .await
        .ok_or_else(|| CliError::unreachable("the leader is not responding"))?;
    Ok(Duration::from_millis(status.least_ttl_ms))
}

async fn read_election(
    connections: &LabCoordinatorConnections,
    coordinator_id: u64,
) -> CliResult<v1::Election> {
    let channel = connections
        .channel(coordinator_id)
        .ok_or_else(|| CliError::internal("the test cluster has no such coordinator"))?;
    let request = v1::LeaderRequest { election: ELECTION.to_owned(), read: None };
    let answer = method::LEADER
        .call(channel, &request)
        .await
        .map_err(|status| error_from_status("read the election", "the coordinator", &status))?;
    Ok(answer.into_inner().election.unwrap_or_default())
}

async fn wait_queued(connections: &LabCoordinatorConnections, coordinator_id: u64) -> CliResult {
    let begun = Instant::now();
    while read_election(connections, coordinator_id).await?.queue.is_empty() {
        if begun.elapsed() > STEP_TIMEOUT {
            return Err(CliError::internal("the second client never joined the queue"));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Watches the election as a separate client, and adds each change of the lease holder to the
/// timeline.
async fn observe(
    channel: Option<tonic::transport::Channel>,
    timeline: Arc<DemoTimeline>,
) -> CliResult {
    let channel =
        channel.ok_or_else(|| CliError::internal("the test cluster has no such coordinator"))?;
    let request = v1::ObserveRequest {
        election: ELECTION.to_owned(),
        prefix: String::new(),
        all: false,
        from: None,
    };
    let mut stream = method::OBSERVE
        .open(channel, &request)
        .await
        .map_err(|status| error_from_status("watch the election", "the coordinator", &status))?
        .into_inner();
    let mut last = String::new();
    // The watch ends when its coordinator is killed, but the lease has already moved by then.
    while let Some(message) = stream.message().await.or_internal(|| "the watch ended".into())? {
        let Some(Event::Change(change)) = message.event else { continue };
        let seen = match change.election.and_then(|row| row.holder) {
            Some(holder) => format!(
                "{} holds the lease (epoch {}){}",
                text::election_value(&holder.value),
                holder.epoch.as_ref().map(text::epoch).unwrap_or_default(),
                if holder.confirmed { "" } else { ", but has not confirmed it yet" },
            ),
            None => "nobody".to_owned(),
        };
        // Do not show changes that affect only the queue of candidates.
        if seen != last {
            timeline
                .record_observation(&seen, json!({ "revision": change.revision, "holder": seen }));
            last = seen;
        }
    }
    Ok(())
}
