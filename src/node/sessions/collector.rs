//! Collects lease renewals from all keep-alive streams of this coordinator, validates them once per
//! tick, sends them to the Raft leader as a batch, and returns the outcomes.
//!
//! Each renewal is answered exactly once, unless its stream has closed. A batch that was certainly
//! not proposed is queued again, until newer renewals replace it or the stale renewal rule (C5)
//! discards it. A Raft election therefore only delays clients, and does not force them to resend.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::Stream;
use parking_lot::{Mutex, RwLock};
use regent_core::authz::Principal;
use regent_core::command::{Renewal, RenewalWithReport};
use regent_core::id::SessionId;
use regent_core::lease::gate::{self, RenewalGateVerdict};
use regent_core::lease::holder::RenewalReply;
use regent_core::limits::MAX_RENEWALS_PER_ENTRY;
use regent_core::reply::RenewalOutcome;
use regent_core::role::PrimaryRenewalReport;
use regent_core::state::ReplicatedState;
use regent_core::time::ClockReading;
use regent_rpc::clock::Clock;
use regent_rpc::pb::v1;
use tokio::sync::Semaphore;

use super::stream::{KeepAliveMailbox, KeepAliveStream, QueuedRenewalReply};
use super::tick::{BatchTimer, RenewalUrgency, until_aligned_send};
use super::{RenewError, RenewalSink, dedup_renewals, renewal_batch_window, superseded_outcome};
use crate::http::metrics::{KindLabel, Metrics};
use crate::runtime::background_tasks::BackgroundTasks;

/// Maximum number of concurrent batches. A commit takes a few ticks, so more batches mean that the
/// leader is falling behind, and it is better to merge the waiting renewals.
const MAX_BATCHES_IN_FLIGHT: usize = 32;
/// The TTL assumed for a session that this coordinator does not know yet because it lags behind the
/// leader. It is the shortest configurable TTL. Such renewals are checked only for their age.
const UNKNOWN_SESSION_TTL_MS: u64 = 1_000;
/// Maximum number of renewals of unknown sessions that are forwarded per tick; clients must resend
/// the rest. This stops a client that invents session ids from filling the Raft log, and is enough
/// for a coordinator that lags briefly.
const MAX_UNKNOWN_SESSION_RENEWALS: usize = 500;
/// Delay before retrying a batch that could not be proposed.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum and maximum timeout of a batch. The minimum leaves time for one round trip.
const BATCH_TIMEOUT_RANGE: (Duration, Duration) =
    (Duration::from_millis(50), Duration::from_secs(5));

/// Timing settings of the renewal collector.
#[derive(Clone, Copy, Debug)]
pub struct RenewalCollectorConfig {
    /// How long renewals are collected before the batch is sent. See [`renewal_batch_window`].
    pub window: Duration,
}

impl RenewalCollectorConfig {
    /// Returns the settings for a cluster with the given commit tick.
    pub fn for_commit_tick(commit_tick_ms: u64) -> Self {
        Self { window: renewal_batch_window(commit_tick_ms) }
    }
}

/// Callback for an attempt to renew a session that belongs to another principal.
pub type RefusedRenewalCallback = dyn Fn(&Principal, SessionId) + Send + Sync;

/// The dependencies of the renewal collector.
pub struct CollectorDependencies {
    /// The replicated state, which provides each session's owner and TTL.
    pub state: Arc<RwLock<ReplicatedState>>,
    /// Delivers batches to the Raft leader.
    pub sink: Arc<dyn RenewalSink>,
    pub clock: Arc<dyn Clock>,
    /// Called for each renewal of a session that belongs to another principal. It should only
    /// forward the event.
    pub on_refused: Arc<RefusedRenewalCallback>,
    /// Returns the part of a clock probe reply that identifies this coordinator, its process
    /// incarnation and the voters. The collector adds the clock readings.
    pub clock_reply_template: Arc<dyn Fn() -> v1::NodeClock + Send + Sync>,
    pub metrics: Arc<Metrics>,
}

/// A cloneable handle to the task that batches lease renewals. The task ends when the last handle
/// and the last stream are dropped.
#[derive(Clone)]
pub struct RenewalCollector {
    shared: Arc<CollectorState>,
}

pub(super) struct CollectorState {
    dependencies: CollectorDependencies,
    config: RenewalCollectorConfig,
    queue: Mutex<Vec<StreamBatch>>,
    tick: Arc<BatchTimer>,
    /// The keep-alive streams of agents. May include streams that have already ended.
    agent_streams: Mutex<Vec<Weak<KeepAliveMailbox>>>,
}

/// Renewals that arrived together on one keep-alive stream.
pub(super) struct StreamBatch {
    pub mailbox: Arc<KeepAliveMailbox>,
    pub received: ClockReading,
    pub renewals: Vec<RenewalWithReport>,
}

/// A renewal that is being forwarded to the Raft leader.
struct InFlightRenewal {
    renewal: Renewal,
    report: Option<Box<PrimaryRenewalReport>>,
    received: ClockReading,
    ttl_ms: u64,
    mailbox_index: usize,
    /// Lower-numbered renewals from the same client process. They are not sent, and are answered
    /// together with this renewal.
    superseded: Vec<InFlightRenewal>,
}

impl InFlightRenewal {
    /// True if the renewal is too old under the stale renewal rule (C5). Checked again just before
    /// sending, because the wait for a free batch slot counts too.
    fn is_late(&self, now: ClockReading) -> bool {
        gate::is_renewal_too_old(self.received, now, self.ttl_ms)
    }
}

/// Replies to renewals, grouped by the stream that they go to.
struct RepliesByStream {
    mailboxes: Vec<Arc<KeepAliveMailbox>>,
    by_mailbox: Vec<Vec<QueuedRenewalReply>>,
}

impl RepliesByStream {
    fn new(mailboxes: Vec<Arc<KeepAliveMailbox>>) -> Self {
        let by_mailbox = mailboxes.iter().map(|_| Vec::new()).collect();
        Self { mailboxes, by_mailbox }
    }

    fn add(&mut self, cell: usize, answer: QueuedRenewalReply) {
        self.by_mailbox[cell].push(answer);
    }

    /// Adds the replies for `flight` and for the renewals that it superseded.
    fn add_outcome(&mut self, flight: &InFlightRenewal, outcome: RenewalOutcome) {
        self.add(flight.mailbox_index, QueuedRenewalReply::outcome(&flight.renewal, outcome));
        for older in &flight.superseded {
            self.add(
                older.mailbox_index,
                QueuedRenewalReply::outcome(&older.renewal, superseded_outcome(outcome)),
            );
        }
    }

    /// Adds replies that ask the client to resend `flight` and the renewals that it superseded.
    fn add_resend(&mut self, flight: &InFlightRenewal) {
        for flight in std::iter::once(flight).chain(&flight.superseded) {
            self.add(
                flight.mailbox_index,
                QueuedRenewalReply::new(&flight.renewal, RenewalReply::Resend),
            );
        }
    }

    fn deliver(self) {
        for (cell, answers) in self.mailboxes.iter().zip(self.by_mailbox) {
            if !answers.is_empty() {
                cell.queue_replies(answers);
            }
        }
    }
}

impl RenewalCollector {
    /// Starts the loop on the current tokio runtime.
    pub fn start(
        config: RenewalCollectorConfig,
        dependencies: CollectorDependencies,
        duties: &BackgroundTasks,
    ) -> Self {
        let (queue, tick, agent_streams) = Default::default();
        let shared = Arc::new(CollectorState { dependencies, config, queue, tick, agent_streams });
        duties.spawn("renewals", run(Arc::downgrade(&shared)));
        Self { shared }
    }

    /// Serves one client's keep-alive stream. `identity` comes from the client's TLS certificate.
    /// The stream ends when the client has closed its side and all renewals are answered.
    pub fn handle_stream<S>(&self, identity: Principal, incoming: S) -> KeepAliveStream<S>
    where
        S: Stream<Item = Result<v1::KeepAliveRequest, tonic::Status>> + Unpin,
    {
        self.shared.dependencies.metrics.keepalive_streams.inc();
        KeepAliveStream::new(self.shared.clone(), identity, incoming)
    }

    /// Warns every connected agent that this coordinator has lost contact with another coordinator,
    /// as part of the standby session keepalive rule (Q6).
    pub fn warn_agents_of_lost_peer(&self) {
        self.shared
            .agent_streams
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|cell| cell.queue_warning());
    }
}

impl Drop for CollectorState {
    /// Wakes the loop, which then ends.
    fn drop(&mut self) {
        self.tick.notify_queued(RenewalUrgency::AtOnce);
    }
}

impl CollectorState {
    pub(super) fn register_agent_stream(&self, cell: &Arc<KeepAliveMailbox>) {
        let mut agents = self.agent_streams.lock();
        if agents.len() == agents.capacity() {
            agents.retain(|cell| cell.strong_count() > 0);
        }
        agents.push(Arc::downgrade(cell));
    }

    /// Queues renewals that arrived on a stream.
    pub(super) fn enqueue(
        &self,
        cell: &Arc<KeepAliveMailbox>,
        renewals: Vec<RenewalWithReport>,
        requested: RenewalUrgency,
    ) {
        let received = self.now();
        self.count_waiting(renewals.len());
        let urgency = self.tick.urgency(&renewals, requested);
        self.queue.lock().push(StreamBatch { mailbox: cell.clone(), received, renewals });
        self.tick.notify_queued(urgency);
    }

    pub(super) fn now(&self) -> ClockReading {
        self.dependencies.clock.now()
    }

    /// Builds the reply to a clock probe, for the clock skew rule (C9). The clock is read just
    /// before sending, because the client allows for the round trip but not for time spent in a
    /// queue here.
    pub(super) fn clock_probe_reply(&self, probe: u64) -> v1::NodeClock {
        let incarnation = self.dependencies.state.read().incarnation().counter;
        let face = (self.dependencies.clock_reply_template)();
        let ClockReading { boottime_us, raw_us } = self.now();
        v1::NodeClock { probe, boottime_us, raw_us, incarnation, ..face }
    }

    pub(super) fn metrics(&self) -> &Metrics {
        &self.dependencies.metrics
    }

    fn count_waiting(&self, more: usize) {
        self.metrics().renewals_waiting.inc_by(i64::try_from(more).unwrap_or(i64::MAX));
    }

    /// Empties the queue and validates each renewal. Returns the valid renewals, sorted by session,
    /// and answers the others immediately.
    fn validate_queued(&self) -> (Vec<Arc<KeepAliveMailbox>>, Vec<InFlightRenewal>) {
        let batches = std::mem::take(&mut *self.queue.lock());
        let now = self.now();
        let mut cells: Vec<Arc<KeepAliveMailbox>> = Vec::with_capacity(batches.len());
        let mut flights = Vec::with_capacity(batches.iter().map(|b| b.renewals.len()).sum());
        let mut refused = Vec::new();
        let mut unknown = 0;
        let mut answers = RepliesByStream::new(Vec::new());
        {
            let state = self.dependencies.state.read();
            for StreamBatch { mailbox, received, renewals } in batches {
                let at = cells.len();
                let mut gates = mailbox.lock_gates();
                answers.by_mailbox.push(Vec::new());
                for RenewalWithReport { renewal, report } in renewals {
                    let row = state.sessions().get(&renewal.session);
                    if row.is_none() && state.has_applied_session_open(renewal.session) {
                        let gone = RenewalOutcome::SessionGone;
                        answers.add(at, QueuedRenewalReply::outcome(&renewal, gone));
                        continue;
                    }
                    let ttl_ms = row.map_or(UNKNOWN_SESSION_TTL_MS, |row| row.ttl_ms);
                    let resend = match row {
                        Some(row) if row.owner != *mailbox.owner() => {
                            refused.push((at, renewal.session));
                            // The answer is the same as for a session that does not exist: a caller
                            // must not learn which sessions others have.
                            let gone = RenewalOutcome::SessionGone;
                            answers.add(at, QueuedRenewalReply::outcome(&renewal, gone));
                            continue;
                        }
                        Some(row) => {
                            let verdict = gates.check_renewal(&renewal, row, received, now);
                            verdict != RenewalGateVerdict::Pass
                        }
                        None => {
                            unknown += 1;
                            unknown > MAX_UNKNOWN_SESSION_RENEWALS
                                || gate::is_renewal_too_old(received, now, ttl_ms)
                        }
                    };
                    if resend {
                        answers.add(at, QueuedRenewalReply::new(&renewal, RenewalReply::Resend));
                    } else {
                        let superseded = Vec::new();
                        flights.push(InFlightRenewal {
                            renewal,
                            report,
                            received,
                            ttl_ms,
                            mailbox_index: at,
                            superseded,
                        });
                    }
                }
                drop(gates);
                cells.push(mailbox);
            }
        }
        for (at, session) in refused {
            (self.dependencies.on_refused)(cells[at].owner(), session);
            self.metrics().renewals.get_or_create(&KindLabel { kind: "refused" }).inc();
        }
        let flights = dedup_renewals(
            flights,
            |flight| &flight.renewal,
            |superseded, kept| {
                let InFlightRenewal { renewal, received, ttl_ms, mailbox_index: mailbox, .. } =
                    *superseded;
                let report = superseded.report.take();
                let superseded = Vec::new();
                kept.superseded.push(InFlightRenewal {
                    renewal,
                    report,
                    received,
                    ttl_ms,
                    mailbox_index: mailbox,
                    superseded,
                });
            },
        );
        answers.mailboxes.clone_from(&cells);
        answers.deliver();
        (cells, flights)
    }

    /// Requeues renewals that were certainly not proposed.
    fn requeue(&self, cells: &[Arc<KeepAliveMailbox>], flights: Vec<InFlightRenewal>) {
        let mut flights: Vec<InFlightRenewal> = flights
            .into_iter()
            .flat_map(|mut flight| {
                let older = std::mem::take(&mut flight.superseded);
                std::iter::once(flight).chain(older)
            })
            .collect();
        flights.sort_by_key(|flight| (flight.mailbox_index, flight.received.boottime_us));
        let mut batches: Vec<StreamBatch> = Vec::new();
        let mut last = usize::MAX;
        for flight in flights {
            let cell = &cells[flight.mailbox_index];
            let full = RenewalWithReport { renewal: flight.renewal, report: flight.report };
            match batches.last_mut() {
                Some(batch)
                    if last == flight.mailbox_index && batch.received == flight.received =>
                {
                    batch.renewals.push(full);
                }
                _ => batches.push(StreamBatch {
                    mailbox: cell.clone(),
                    received: flight.received,
                    renewals: vec![full],
                }),
            }
            last = flight.mailbox_index;
        }
        self.queue.lock().append(&mut batches);
    }

    /// Returns the time until the first renewal of the batch becomes too old under the stale
    /// renewal rule (C5).
    fn batch_timeout(&self, flights: &[InFlightRenewal]) -> Duration {
        let now = self.now();
        let left = flights.iter().map(|flight| {
            let age = now.since(flight.received).0;
            (flight.ttl_ms * 500).saturating_sub(age)
        });
        Duration::from_micros(left.min().unwrap_or(0))
            .clamp(BATCH_TIMEOUT_RANGE.0, BATCH_TIMEOUT_RANGE.1)
    }

    /// Sends one batch to the Raft leader and delivers the replies. Returns true if the batch was
    /// requeued for a retry.
    async fn send_batch(
        &self,
        cells: Vec<Arc<KeepAliveMailbox>>,
        flights: Vec<InFlightRenewal>,
    ) -> bool {
        let now = self.now();
        let (late, flights): (Vec<_>, Vec<_>) = flights.into_iter().partition(|f| f.is_late(now));
        let mut answers = RepliesByStream::new(cells.clone());
        late.iter().for_each(|flight| answers.add_resend(flight));
        answers.deliver();
        if flights.is_empty() {
            return false;
        }
        let deadline = self.batch_timeout(&flights);
        let full = |it: &InFlightRenewal| RenewalWithReport {
            renewal: it.renewal,
            report: it.report.clone(),
        };
        let renewals: Vec<RenewalWithReport> = flights.iter().map(full).collect();
        let flying = self.dependencies.sink.renew_batch(renewals, deadline);
        let outcome = match tokio::time::timeout(deadline, flying).await {
            Ok(Ok(outcomes)) if outcomes.len() == flights.len() => Ok(outcomes),
            Ok(Ok(outcomes)) => Err(RenewError::Unknown(format!(
                "received {} results for {} lease renewals",
                outcomes.len(),
                flights.len()
            ))),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(RenewError::Unknown("no answer in time".into())),
        };
        match outcome {
            Ok(outcomes) => {
                let mut answers = RepliesByStream::new(cells);
                for (flight, outcome) in flights.iter().zip(outcomes) {
                    answers.add_outcome(flight, outcome);
                }
                answers.deliver();
                false
            }
            Err(RenewError::NotProposed(why)) => {
                tracing::debug!(
                    %why,
                    count = flights.len(),
                    "lease renewals are waiting for a Raft leader"
                );
                self.requeue(&cells, flights);
                true
            }
            Err(RenewError::Unknown(why)) => {
                tracing::debug!(
                    %why,
                    count = flights.len(),
                    "the outcome of some lease renewals is unknown; clients must send them again"
                );
                let mut answers = RepliesByStream::new(cells);
                flights.iter().for_each(|flight| answers.add_resend(flight));
                answers.deliver();
                false
            }
        }
    }
}

/// Runs the batching loop. It holds only a weak reference while it waits, so that dropping the last
/// handle ends the loop.
async fn run(collector: Weak<CollectorState>) {
    let under_way = Arc::new(Semaphore::new(MAX_BATCHES_IN_FLIGHT));
    let timing = |it: Arc<CollectorState>| {
        (it.tick.clone(), it.config.window, it.dependencies.clock.clone())
    };
    while let Some((tick, window, clock)) = collector.upgrade().map(timing) {
        tick.wait_until_due(window, || until_aligned_send(clock.wall(), window)).await;
        let Some(shared) = collector.upgrade() else { return };
        let (cells, flights) = shared.validate_queued();
        if flights.is_empty() {
            continue;
        }
        shared.metrics().renewals_per_tick.observe(flights.len());
        for flights in chunks(flights) {
            let Ok(permit) = under_way.clone().acquire_owned().await else { return };
            let (shared, cells) = (shared.clone(), cells.clone());
            regent_tasks::spawn(async move {
                let again = shared.send_batch(cells, flights).await;
                drop(permit);
                if again {
                    tokio::time::sleep(RETRY_DELAY).await;
                    shared.tick.notify_queued(RenewalUrgency::Usual);
                }
            });
        }
    }
}

/// Splits renewals into chunks that each fit into one Raft log entry. Usually there is only one
/// chunk.
fn chunks(mut flights: Vec<InFlightRenewal>) -> Vec<Vec<InFlightRenewal>> {
    let mut pieces = Vec::with_capacity(1 + flights.len() / MAX_RENEWALS_PER_ENTRY);
    while flights.len() > MAX_RENEWALS_PER_ENTRY {
        pieces.push(flights.split_off(flights.len() - MAX_RENEWALS_PER_ENTRY));
    }
    pieces.push(flights);
    pieces
}
