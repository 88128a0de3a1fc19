//! Keeps many benchmark sessions alive by sending batched renewals over a few streams. This
//! imitates the sidecar of a host with many services, and the load that 100,000 sessions put on the
//! cluster.
//!
//! The client library is not used, because it tracks every lease exactly and is therefore more
//! expensive. This module only counts extended leases, renewals to resend and lost sessions.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::election_service_client::ElectionServiceClient;
use regent_rpc::pb::v1::renewed::Outcome as Renewal;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::report::{LatencyHistogram, new_histogram, record_latency};

/// Maximum number of renewals in one message; the coordinators accept 1,000.
const MAX_RENEWALS_PER_MESSAGE: usize = 1_000;
/// Interval at which a stream checks for sessions that need renewal. It matches the cluster's
/// commit interval.
const TICK: Duration = Duration::from_millis(20);
/// Number of ticks between merges into the shared latency histogram. A merge costs thousands of
/// additions, so it runs only twice a second.
const TICKS_PER_LATENCY_FLUSH: u32 = 25;
/// Delay before a broken stream is reopened on another connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// A session that the renewer keeps alive.
#[derive(Clone, Copy, Debug)]
pub struct RenewedSession {
    /// Id of the session.
    pub session: u64,
    /// Nonce with which the session was opened.
    pub nonce: u64,
    /// Highest grant (election win) that the session holds, or 0 if it holds none.
    pub grant: u64,
    pub ttl_ms: u64,
}

/// Counters of renewal outcomes, summed over all streams.
#[derive(Default)]
pub struct RenewalCounters {
    /// Number of renewals that extended a session.
    pub extended: AtomicU64,
    /// Number of renewals that must be sent again, because they were too old or the link worked in
    /// only one direction.
    pub resent: AtomicU64,
    /// Number of sessions that no longer exist.
    pub lost: AtomicU64,
    /// Number of acknowledgements that arrived more than one TTL after the previously acknowledged
    /// renewal was sent.
    pub overdue: AtomicU64,
    /// Number of times that a renewal stream broke.
    pub broken: AtomicU64,
}

/// A set of renewal streams that keep sessions alive until this value is dropped.
pub struct BenchSessionRenewer {
    /// Renewal outcomes so far.
    pub counts: Arc<RenewalCounters>,
    latencies: Arc<Mutex<LatencyHistogram>>,
    inputs: Vec<mpsc::UnboundedSender<RenewedSession>>,
    next_stream: AtomicU64,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl BenchSessionRenewer {
    /// Starts `streams` renewal streams, spread over `channels`. Each session is renewed once per
    /// `interval`.
    pub fn start(channels: &[Channel], streams: usize, interval: Duration) -> Self {
        let counts = Arc::new(RenewalCounters::default());
        let latencies = Arc::new(Mutex::new(new_histogram()));
        let mut inputs = Vec::new();
        let mut tasks = Vec::new();
        for channel_index in 0..streams.max(1) {
            let (input, added) = mpsc::unbounded_channel();
            let stream = BatchRenewalStream {
                channels: channels.to_vec(),
                channel_index,
                interval,
                counts: Arc::clone(&counts),
                latencies: Arc::clone(&latencies),
                local_latencies: self::new_histogram(),
                sessions: Vec::new(),
                index_by_session: HashMap::new(),
                queue: BinaryHeap::new(),
                ticks: 0,
            };
            inputs.push(input);
            tasks.push(tokio::spawn(stream.run(added)));
        }
        Self { counts, latencies, inputs, next_stream: AtomicU64::new(0), tasks }
    }

    /// Starts to keep the given session alive.
    pub fn add_session(&self, kept: RenewedSession) {
        let at = self.next_stream.fetch_add(1, Ordering::Relaxed) as usize % self.inputs.len();
        // The send cannot fail, because a stream's task ends only when the renewer is dropped.
        let _ = self.inputs[at].send(kept);
    }

    /// Returns the renewal latencies (from sending to acknowledgement) recorded since the previous
    /// call.
    pub async fn take_latencies(&self) -> LatencyHistogram {
        std::mem::replace(&mut *self.latencies.lock().await, new_histogram())
    }
}

impl Drop for BenchSessionRenewer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

struct SessionRenewalState {
    identity: RenewedSession,
    last_sent_number: u64,
    last_acked_number: u64,
    /// Time at which the latest renewal was first sent.
    sent_at: Instant,
    /// Time at which the latest acknowledged renewal was sent. The lease is counted from this time.
    lease_start: Instant,
    is_lost: bool,
}

struct BatchRenewalStream {
    channels: Vec<Channel>,
    channel_index: usize,
    interval: Duration,
    counts: Arc<RenewalCounters>,
    latencies: Arc<Mutex<LatencyHistogram>>,
    local_latencies: LatencyHistogram,
    sessions: Vec<SessionRenewalState>,
    index_by_session: HashMap<u64, usize>,
    /// Due time and index of each session, with the earliest due time first.
    queue: BinaryHeap<Reverse<(Instant, usize)>>,
    ticks: u32,
}

impl BatchRenewalStream {
    async fn run(mut self, mut added: mpsc::UnboundedReceiver<RenewedSession>) {
        loop {
            let channel = self.channels[self.channel_index % self.channels.len()].clone();
            self.serve(channel, &mut added).await;
            self.counts.broken.fetch_add(1, Ordering::Relaxed);
            self.channel_index += 1;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Opens one keep-alive stream and sends renewals until the stream breaks.
    async fn serve(
        &mut self,
        channel: Channel,
        added: &mut mpsc::UnboundedReceiver<RenewedSession>,
    ) {
        // Keep the buffer small. A full buffer means that the stream is slow, and delayed renewals
        // extend nothing under the stale renewal rule (C5).
        let (send, requests) = mpsc::channel(8);
        let mut client = ElectionServiceClient::new(channel);
        let opened = client.keep_alive(ReceiverStream::new(requests)).await;
        let Ok(response) = opened else { return };
        let mut answers = response.into_inner();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                answer = answers.message() => match answer {
                    Ok(Some(answer)) => self.record_response(&answer),
                    Ok(None) | Err(_) => return,
                },
                Some(kept) = added.recv() => self.add(kept),
                _ = tick.tick() => {
                    while let Some(message) = self.next_request() {
                        if send.try_send(message).is_err() {
                            break;
                        }
                    }
                    self.flush_latencies();
                }
            }
        }
    }

    fn add(&mut self, identity: RenewedSession) {
        self.index_by_session.insert(identity.session, self.sessions.len());
        // Spread the first renewals over the interval. Otherwise all sessions would always renew at
        // the same moment.
        let spread = self.interval.mul_f64(rand::random_range(0.0..1.0));
        let now = Instant::now();
        let sent_at = now.checked_sub(spread).unwrap_or(now);
        // No renewal has named this grant yet, so the first renewal is due immediately, as required
        // by the grant confirmation rule (C8).
        let due = if identity.grant > 0 { now } else { sent_at + self.interval };
        self.queue.push(Reverse((due, self.sessions.len())));
        self.sessions.push(SessionRenewalState {
            identity,
            last_sent_number: 0,
            last_acked_number: 0,
            sent_at,
            lease_start: now,
            is_lost: false,
        });
    }

    /// Removes and returns the index of the next session that is due for renewal, if any.
    fn next_due(&mut self, now: Instant) -> Option<usize> {
        let Reverse((due, at)) = *self.queue.peek()?;
        (due <= now).then(|| {
            self.queue.pop();
            at
        })
    }

    /// Builds a request that renews the sessions that are due, most urgent first. Returns `None` if
    /// no session is due.
    fn next_request(&mut self) -> Option<v1::KeepAliveRequest> {
        let now = Instant::now();
        let mut renewals = Vec::new();
        while renewals.len() < MAX_RENEWALS_PER_MESSAGE {
            let Some(at) = self.next_due(now) else {
                break;
            };
            let slot = &mut self.sessions[at];
            if slot.is_lost {
                continue;
            }
            slot.last_sent_number += 1;
            slot.sent_at = now;
            self.queue.push(Reverse((now + self.interval, at)));
            renewals.push(v1::Renewal {
                session: slot.identity.session,
                nonce: slot.identity.nonce,
                number: slot.last_sent_number,
                acked: slot.last_acked_number,
                known_grant: slot.identity.grant,
                report: None,
                may_wait: false,
            });
        }
        (!renewals.is_empty()).then_some(v1::KeepAliveRequest { renewals, probe: 0 })
    }

    fn record_response(&mut self, answer: &v1::KeepAliveResponse) {
        let now = Instant::now();
        for renewed in &answer.renewed {
            let Some(slot) = self
                .index_by_session
                .get(&renewed.session)
                .and_then(|at| self.sessions.get_mut(*at))
            else {
                continue;
            };
            match renewed.outcome() {
                Renewal::Extended => {
                    self.counts.extended.fetch_add(1, Ordering::Relaxed);
                    slot.last_acked_number = slot.last_acked_number.max(renewed.number);
                    slot.identity.grant = slot.identity.grant.max(renewed.grant);
                    if renewed.number == slot.last_sent_number {
                        record_latency(&mut self.local_latencies, now.duration_since(slot.sent_at));
                        let ttl = Duration::from_millis(slot.identity.ttl_ms);
                        if now.duration_since(slot.lease_start) > ttl {
                            self.counts.overdue.fetch_add(1, Ordering::Relaxed);
                        }
                        slot.lease_start = slot.sent_at;
                    }
                }
                Renewal::SessionGone | Renewal::NonceStale => {
                    if !slot.is_lost {
                        slot.is_lost = true;
                        self.counts.lost.fetch_add(1, Ordering::Relaxed);
                    }
                }
                Renewal::Resend | Renewal::NumberStale | Renewal::Unspecified => {
                    self.counts.resent.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }

    /// Periodically merges this stream's latencies into the shared histogram. Never waits for the
    /// lock.
    fn flush_latencies(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        if !self.ticks.is_multiple_of(TICKS_PER_LATENCY_FLUSH) || self.local_latencies.is_empty() {
            return;
        }
        if let Ok(mut all) = self.latencies.try_lock() {
            all.add(&self.local_latencies).expect("both histograms grow as needed");
            self.local_latencies.reset();
        }
    }
}
