//! Keeps [`ConsensusStatus`] up to date. Leadership and membership changes are published
//! immediately, and the other fields ten times per second, so that a busy coordinator does not pay
//! for an update per entry.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::type_config::alias::WatchReceiverOf;
use regent_core::id::{NodeId, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::api::ConsensusStatus;
use crate::consensus::ConsensusInner;
use crate::runtime::{RaftRuntime, next_aligned_instant};
use crate::types::{Types, revision, revision_of};

/// Update interval of the status fields that change with every entry. It doubles while no entries
/// are applied.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Formats an error and all its causes on one line.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Publishes status updates until Raft stops.
pub(crate) async fn run(
    inner: Weak<ConsensusInner>,
    out: watch::Sender<ConsensusStatus>,
    origin: Instant,
) {
    let Some(mut changes) = inner.upgrade().map(|i| i.raft.server_metrics()) else { return };
    let Some(mut full_metrics) = inner.upgrade().map(|i| i.raft.metrics()) else { return };
    let Some(mut applied) = inner.upgrade().map(|i| i.machine.applied.subscribe()) else { return };
    loop {
        let due = async {
            if timeout_at(next_aligned_instant(origin, 2 * REFRESH_INTERVAL), applied.changed())
                .await
                .is_ok()
            {
                sleep_until(next_aligned_instant(origin, REFRESH_INTERVAL)).await;
            }
        };
        let is_closed = tokio::select! {
            biased;
            changed = changes.changed() => changed.is_err(),
            () = due => false,
        };
        wait_for_full_metrics(&changes, &mut full_metrics).await;
        let Some(inner) = inner.upgrade() else { return };
        publish(&inner, &out);
        if is_closed {
            // openraft has stopped, and the status just published is the final one.
            return;
        }
    }
}

/// Waits until openraft's full metrics, from which the status is read, show the same role, leader
/// and members as its server metrics.
///
/// openraft updates the server metrics first. A task on another thread can wake up between the two
/// updates, and would then publish a change of leadership only with the next periodic refresh.
async fn wait_for_full_metrics(
    server_metrics: &WatchReceiverOf<Types, RaftServerMetrics<Types>>,
    full_metrics: &mut WatchReceiverOf<Types, RaftMetrics<Types>>,
) {
    loop {
        let is_current = {
            let (server, full) = (server_metrics.borrow_watched(), full_metrics.borrow_watched());
            server.state == full.state
                && server.current_leader == full.current_leader
                && server.membership_config.log_id() == full.membership_config.log_id()
        };
        if is_current || full_metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Publishes the current status if it has changed.
pub(crate) fn publish(inner: &ConsensusInner, out: &watch::Sender<ConsensusStatus>) {
    let now = current(inner);
    out.send_if_modified(|old| {
        let changed = *old != now;
        if changed {
            *old = now;
        }
        changed
    });
}

pub(crate) fn current(inner: &ConsensusInner) -> ConsensusStatus {
    let metrics = inner.raft.metrics();
    let m = metrics.borrow_watched();
    let (role, mut problem) = match &m.running_state {
        Ok(()) => (role_name(m.state), inner.storage_problem()),
        Err(fatal) => ("stopped", fatal.to_string()),
    };
    let stopped = inner.machine.stop_reason.lock();
    if !stopped.is_empty() {
        problem.clone_from(&stopped);
    }
    let members = m.membership_config.membership();
    let voters: Vec<u64> = members.voter_ids().collect();
    let leads = m.state.is_leader() && m.running_state.is_ok();
    ConsensusStatus {
        id: NodeId(m.id),
        term: m.current_term,
        leader: m.current_leader.map(NodeId),
        is_leader: leads,
        role,
        last_log: m.last_log_index.map_or(Revision(0), revision),
        applied: *inner.machine.applied.borrow(),
        snapshot: revision_of(m.snapshot),
        members: members
            .nodes()
            .map(|(id, member)| (NodeId(*id), member.clone(), voters.contains(id)))
            .collect(),
        matched: m
            .replication
            .iter()
            .flatten()
            .map(|(id, matched)| (NodeId(*id), revision_of(*matched)))
            .collect(),
        storage_problem: problem,
        warning: inner.warning(),
        is_joint_config: members.get_joint_config().len() > 1,
    }
}

/// Returns the milliseconds elapsed since `at` on openraft's clock.
pub(crate) fn millis_since(at: <RaftRuntime as openraft::AsyncRuntime>::Instant) -> u64 {
    let now = <RaftRuntime as openraft::AsyncRuntime>::Instant::now();
    now.saturating_duration_since(at).as_millis() as u64
}

fn role_name(state: ServerState) -> &'static str {
    match state {
        ServerState::Leader => "leader",
        ServerState::Follower => "follower",
        ServerState::Learner => "learner",
        ServerState::Candidate => "candidate",
        ServerState::Shutdown => "stopped",
    }
}
