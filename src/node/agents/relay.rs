//! Forwards the newest observation of each agent on this coordinator to the Raft leader, in
//! batches.
//!
//! A newer observation replaces an unsent one, so a slow leader costs at most one observation per
//! agent in memory. After a leader change, all observations are sent again. An observation's age
//! starts when it reaches this coordinator and excludes the transit time to the leader, so it
//! appears slightly younger than it is.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::idle_polling::TICK_INTERVAL;
use regent_core::decide::{LeaderObservations, expiry};
use regent_core::id::{InstanceName, NodeId, ServiceName};
use regent_core::role::Lsn;
use regent_core::role::observe::{InstanceStatusReport, ServerRunState};
use regent_core::state::ReplicatedState;
use regent_core::time::ClockReading;
use regent_raft::api::ConsensusStatus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::observe::observation_to_proto;
use regent_rpc::pb::raft::{AgentFact, ObserveFactsRequest, WakeRequest};
use tokio::sync::{Notify, watch};

use super::observations::RelayedReport;
use crate::context::NodeContext;

/// Time that non-urgent reports wait to be batched. It is a tenth of the agents' reporting
/// interval.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Time that the reports of idle agents wait to be batched.
const IDLE_BATCH_DELAY: Duration = Duration::from_millis(80);
/// Maximum number of reports in one message. That is usually a few hundred KiB, and at most 6 MiB.
pub const MAX_BATCH_REPORTS: usize = 256;
/// Timeout for sending a batch to the leader. A retry carries the newest observations.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);
/// The leader updates the health of routed instances only if a majority has acknowledged it within
/// this time.
const MAX_QUORUM_ACK_AGE_MS: u64 = 2_000;

type RelayKey = (ServiceName, InstanceName);

/// Buffers the latest report of each agent on this coordinator until the leader has received it.
#[derive(Default)]
pub struct AgentReportRelay {
    inner: Mutex<RelayBuffer>,
    /// Signalled when any report is queued.
    waiting: Notify,
    /// Signalled when a report is urgent or comes from an agent that is not idle.
    soon: Notify,
    /// Signalled when a report must be sent without a batching delay.
    urgent: Notify,
}

#[derive(Default)]
struct RelayBuffer {
    rows: BTreeMap<RelayKey, RelayEntry>,
    /// Keys of the unsent rows, oldest first. If they were sent in name order, the last agents of a
    /// busy coordinator would appear unresponsive.
    queue: VecDeque<RelayKey>,
    last_stream_number: u64,
}

struct RelayEntry {
    stream: u64,
    observation: Option<InstanceStatusReport>,
    received_at: ClockReading,
    lost: bool,
    unsent: bool,
    wake_up: Arc<Notify>,
}

impl RelayEntry {
    fn enqueue(&mut self, key: &RelayKey, queue: &mut VecDeque<RelayKey>) {
        if !std::mem::replace(&mut self.unsent, true) {
            queue.push_back(key.clone());
        }
    }
}

/// Handle for one agent's stream. Dropping it reports the end of the stream to the leader.
pub struct RelayHandle {
    relay: Arc<AgentReportRelay>,
    clock: Arc<dyn Clock>,
    key: RelayKey,
    stream: u64,
    wake_up: Arc<Notify>,
}

impl AgentReportRelay {
    /// Registers the stream of an agent that has connected to this coordinator.
    pub fn register_agent_stream(
        self: &Arc<Self>,
        clock: Arc<dyn Clock>,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> RelayHandle {
        let mut inner = self.inner.lock();
        inner.last_stream_number += 1;
        let (stream, key) = (inner.last_stream_number, (service.clone(), instance.clone()));
        let (received_at, wake_up) = (clock.now(), Arc::new(Notify::new()));
        // Replace whatever an earlier stream of the same agent reported.
        let row = RelayEntry {
            stream,
            observation: None,
            received_at,
            lost: false,
            unsent: false,
            wake_up: wake_up.clone(),
        };
        inner.rows.insert(key.clone(), row);
        RelayHandle { relay: self.clone(), clock, key, stream, wake_up }
    }

    /// Returns the number of connected agents, plus disconnected ones not yet reported to the
    /// leader.
    pub fn count(&self) -> usize {
        self.inner.lock().rows.len()
    }

    /// True if a report is waiting to be sent.
    #[cfg(test)]
    pub fn has_unsent_reports(&self) -> bool {
        self.inner.lock().rows.values().any(|row| row.unsent)
    }

    /// True if an agent has disconnected and the leader has not yet been notified.
    #[cfg(test)]
    pub fn has_unreported_disconnect(&self) -> bool {
        self.inner.lock().rows.values().any(|row| row.lost)
    }

    /// Queues every agent's latest observation again.
    fn requeue_all(&self) {
        let RelayBuffer { rows, queue, .. } = &mut *self.inner.lock();
        for (key, row) in rows.iter_mut().filter(|(_, row)| row.observation.is_some()) {
            row.enqueue(key, queue);
        }
    }

    /// Requests a report from the idle agents of these services. Agents of older releases, which
    /// would not understand the request, are never idle.
    pub fn wake_idle_agents(&self, services: &[String]) {
        let services: BTreeSet<&str> = services.iter().map(String::as_str).collect();
        for ((service, _), row) in &self.inner.lock().rows {
            let rests = row.observation.as_ref().is_some_and(|seen| seen.idle_interval_ms > 0);
            if rests && services.contains(service.as_str()) {
                row.wake_up.notify_one();
            }
        }
    }

    fn notify_sender(&self, is_urgent: bool, may_wait: bool) {
        self.waiting.notify_one();
        if is_urgent || !may_wait {
            self.soon.notify_one();
        }
        if is_urgent {
            self.urgent.notify_one();
        }
    }

    /// Waits until a report is queued and its batching delay has passed.
    async fn wait_for_batch(&self) {
        self.waiting.notified().await;
        if tokio::time::timeout(IDLE_BATCH_DELAY, self.soon.notified()).await.is_ok() {
            let _ = tokio::time::timeout(BATCH_DELAY, self.urgent.notified()).await;
        }
    }

    /// Dequeues up to one message of reports, and marks them as sent.
    fn take_batch(&self, now: ClockReading) -> Vec<RelayedReport> {
        let RelayBuffer { rows, queue, .. } = &mut *self.inner.lock();
        let fact = |key: RelayKey| {
            let row = rows.get_mut(&key).filter(|row| row.unsent)?;
            row.unsent = false;
            Some(RelayedReport {
                service: key.0,
                instance: key.1,
                stream: row.stream,
                age: now.since(row.received_at),
                observation: row.observation.clone(),
                lost: row.lost,
            })
        };
        std::iter::from_fn(|| queue.pop_front()).filter_map(fact).take(MAX_BATCH_REPORTS).collect()
    }

    /// Queues the sent reports again if the leader did not accept them, and forgets disconnected
    /// agents once it has.
    fn finish_batch(&self, sent: &[RelayKey], taken: bool) {
        let RelayBuffer { rows, queue, .. } = &mut *self.inner.lock();
        for key in sent {
            let Some(row) = rows.get_mut(key) else { continue };
            if !taken {
                row.enqueue(key, queue);
            }
            if row.lost && !row.unsent {
                rows.remove(key);
            }
        }
    }
}

impl RelayHandle {
    /// Stores the agent's newest observation and queues it for the leader.
    pub fn record_observation(&self, seen: InstanceStatusReport) {
        let (now, may_wait) = (self.clock.now(), seen.idle_interval_ms > TICK_INTERVAL.as_ms());
        let RelayBuffer { rows, queue, .. } = &mut *self.relay.inner.lock();
        let Some(row) = rows.get_mut(&self.key).filter(|r| r.stream == self.stream) else { return };
        let is_urgent =
            row.observation.as_ref().is_none_or(|before| seen.has_significant_change(before));
        (row.observation, row.received_at) = (Some(seen), now);
        row.enqueue(&self.key, queue);
        self.relay.notify_sender(is_urgent, may_wait);
    }

    /// Waits until the leader sends this agent a wake-up call.
    pub async fn wait_for_wake_up(&self) {
        self.wake_up.notified().await;
    }
}

impl Drop for RelayHandle {
    fn drop(&mut self) {
        let RelayBuffer { rows, queue, .. } = &mut *self.relay.inner.lock();
        let Some(row) = rows.get_mut(&self.key).filter(|r| r.stream == self.stream) else { return };
        if row.observation.is_none() {
            // The stream reported nothing, so the leader does not know of it.
            rows.remove(&self.key);
            return;
        }
        row.lost = true;
        row.enqueue(&self.key, queue);
        self.relay.notify_sender(true, false);
    }
}

/// The leader and its term.
type LeaderTerm = (Option<NodeId>, u64);

/// Waits until the leader or the term differs from `known`.
async fn wait_for_leader_change(
    status: &mut watch::Receiver<ConsensusStatus>,
    known: LeaderTerm,
) -> LeaderTerm {
    let other = |s: &ConsensusStatus| s.leader.is_some() && (s.leader, s.term) != known;
    let led = status.wait_for(other).await.map(|s| (s.leader, s.term));
    match led {
        Ok(led) => led,
        // Raft has stopped, so this coordinator is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the WAL end position that the service's running primary last reported.
fn primary_wal_end(
    state: &ReplicatedState,
    facts: &LeaderObservations,
    service: &ServiceName,
) -> Option<Lsn> {
    let holder = state.roles().get(service)?.holder.as_ref()?;
    // Ignore a dead primary's position, because its remaining WAL cannot reach a standby.
    let fact =
        facts.latest_report(service, holder).filter(|fact| fact.disconnected_at.is_none())?;
    let runs = fact.observation.run_state == ServerRunState::Primary;
    fact.observation.position.filter(|_| runs).map(|position| position.end)
}

fn report_to_proto(known: &RelayedReport) -> AgentFact {
    AgentFact {
        service: known.service.to_string(),
        instance: known.instance.to_string(),
        stream: known.stream,
        age_us: known.age.0,
        observation: known.observation.as_ref().map(observation_to_proto),
        lost: known.lost,
    }
}

impl NodeContext {
    /// Forwards the reports of this coordinator's agents to the leader, until the coordinator
    /// stops.
    pub async fn relay_agent_reports_forever(self: Arc<Self>) {
        let mut status = self.leadership.watch();
        let mut known: LeaderTerm = (None, 0);
        loop {
            let occupied = self.observation_relay.count() > 0;
            tokio::select! {
                () = self.observation_relay.wait_for_batch() => {}
                led = wait_for_leader_change(&mut status, known), if occupied => {
                    known = led;
                    self.observation_relay.requeue_all();
                }
            }
            loop {
                let batch = self.observation_relay.take_batch(self.clock.now());
                if batch.is_empty() {
                    break;
                }
                let keys: Vec<RelayKey> =
                    batch.iter().map(|one| (one.service.clone(), one.instance.clone())).collect();
                let is_all = batch.len() < MAX_BATCH_REPORTS;
                let taken = self.send_reports_to_leader(batch).await;
                self.observation_relay.finish_batch(&keys, taken);
                if !taken {
                    tokio::time::sleep(BATCH_DELAY).await;
                } else if is_all {
                    // Reports that arrived meanwhile wait for the next batch unless they are
                    // urgent. In a large fleet there always are some.
                    break;
                }
            }
        }
    }

    /// Wakes the idle agents of these services on all coordinators, under the idle agent wake-up
    /// rule (Q3). The decision logic repeats a lost call.
    pub fn wake_agents(&self, services: &[ServiceName]) {
        self.observations.record_wake_up(services, self.clock.now());
        let services: Vec<String> = services.iter().map(ToString::to_string).collect();
        self.observation_relay.wake_idle_agents(&services);
        let status = self.leadership.status();
        for (id, member, _) in status.members.iter().filter(|(id, ..)| *id != self.node) {
            let Ok(mut client) = self.peers.peer_client(*id, &member.address) else { continue };
            let request =
                self.peers.request(WakeRequest { services: services.clone() }, SEND_TIMEOUT);
            let node = *id;
            regent_tasks::spawn(async move {
                let why = match tokio::time::timeout(SEND_TIMEOUT, client.wake(request)).await {
                    Ok(Ok(_)) => return,
                    Ok(Err(status)) => status.to_string(),
                    Err(late) => late.to_string(),
                };
                tracing::info!(
                    %node,
                    why,
                    "cannot ask another coordinator for fresh status reports from the idle agents \
                     connected to it, so those agents may be treated as not reporting"
                );
            });
        }
    }

    /// Processes a batch of agent reports on the leader. Returns `false` if this coordinator does
    /// not lead.
    pub fn accept_agent_reports(&self, from: NodeId, batch: Vec<RelayedReport>) -> bool {
        let (now, state) = (self.clock.now(), self.state.read());
        let of: Vec<RelayKey> =
            batch.iter().map(|one| (one.service.clone(), one.instance.clone())).collect();
        if !self.observations.record_batch(&state, from, batch, now) {
            return false;
        }
        let facts = self.observations.lock_observations();
        // The store holds declared instances only.
        let known = of.into_iter().filter_map(|(service, instance)| {
            let fact = facts.latest_report(&service, &instance)?.clone();
            let head = primary_wal_end(&state, &facts, &service);
            Some((service, instance, fact, head))
        });
        let known: Vec<_> = known.collect();
        drop(facts);
        self.clocks.with_locked_clock(|clock, _| {
            for (service, instance, fact, _) in &known {
                expiry::renew_session_on_report(&state, clock, (service, instance), fact);
            }
        });
        drop(state);
        // An isolated leader receives no reports from the agents of other coordinators, so it
        // leaves the routes' health unchanged.
        let leads = self.consensus.quorum_ack_age_ms();
        let leads = leads.is_some_and(|age_ms| age_ms <= MAX_QUORUM_ACK_AGE_MS);
        for (service, instance, fact, head) in &known {
            self.routes.evaluate_fitness((service, instance), leads.then_some(fact), *head, now);
        }
        true
    }

    /// Sends a batch of reports to the leader. Returns true if the leader accepted it.
    async fn send_reports_to_leader(&self, batch: Vec<RelayedReport>) -> bool {
        if self.leadership.is_leader() {
            return self.accept_agent_reports(self.node, batch);
        }
        let Some(leader) = self.leadership.current_leader() else { return false };
        let Ok(mut client) = self.peers.peer_client(leader.node, &leader.address) else {
            return false;
        };
        let facts = batch.iter().map(report_to_proto).collect();
        let request = self.peers.request(ObserveFactsRequest { facts }, SEND_TIMEOUT);
        let sent = tokio::select! {
            sent = tokio::time::timeout(SEND_TIMEOUT, client.observe(request)) => sent,
            () = self.leadership.wait_for_leader_change(leader.node) => return false,
        };
        match sent {
            Ok(Ok(_)) => true,
            Ok(Err(status)) => {
                tracing::debug!(
                    leader = %leader.node,
                    %status,
                    "cannot forward the agents' reports to the leading coordinator"
                );
                false
            }
            Err(_) => false,
        }
    }
}
