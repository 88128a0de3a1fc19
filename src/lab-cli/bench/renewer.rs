//! Keeps many sessions alive over a few streams, in batches: what a sidecar of a host with many
//! services does, and what 100,000 of them look like to the cluster.
//!
//! This does not use the client library, which keeps each lease by the book and costs accordingly.
//! It only counts what was extended, what had to be sent again, and what was lost.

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

use super::report::{Latencies, new_histogram, record_latency};

/// Renewals in one message; the nodes take 1,000.
const MAX_RENEWALS_PER_MESSAGE: usize = 1_000;
/// How often a stream looks for sessions that are due: as often as the cluster commits.
const TICK: Duration = Duration::from_millis(20);
/// Adding up histograms costs thousands of additions: twice a second is enough.
const TICKS_PER_LATENCY_FLUSH: u32 = 25;
/// Before a broken stream is opened again, at another connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// One session to be kept.
#[derive(Clone, Copy, Debug)]
pub struct RenewedSession {
    /// Its id.
    pub session: u64,
    /// Its nonce.
    pub nonce: u64,
    /// Highest grant it holds; 0: none.
    pub grant: u64,
    /// Its ttl, in milliseconds.
    pub ttl_ms: u64,
}

/// What happened.
#[derive(Default)]
pub struct RenewalCounters {
    /// Renewals acknowledged.
    pub extended: AtomicU64,
    /// Renewals to be sent again (too old, half-dead link).
    pub resent: AtomicU64,
    /// Sessions that are gone.
    pub lost: AtomicU64,
    /// Sessions whose acknowledgement came later than their ttl after the one before.
    pub overdue: AtomicU64,
    /// Streams that broke.
    pub broken: AtomicU64,
}

/// Streams that keep sessions alive until dropped.
pub struct Renewer {
    /// What happened so far.
    pub counts: Arc<RenewalCounters>,
    latencies: Arc<Mutex<Latencies>>,
    inputs: Vec<mpsc::UnboundedSender<RenewedSession>>,
    next_stream: AtomicU64,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Renewer {
    /// Starts `streams` streams over these connections.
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

    /// Keeps one more session alive from now on.
    pub fn add_session(&self, kept: RenewedSession) {
        let at = self.next_stream.fetch_add(1, Ordering::Relaxed) as usize % self.inputs.len();
        // A stream ends only with the whole renewer.
        let _ = self.inputs[at].send(kept);
    }

    /// Latencies since the last call, from sending to acknowledgement.
    pub async fn take_latencies(&self) -> Latencies {
        std::mem::replace(&mut *self.latencies.lock().await, new_histogram())
    }
}

impl Drop for Renewer {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

struct SessionRenewalState {
    identity: RenewedSession,
    last_sent_number: u64,
    last_acked_number: u64,
    /// When `number` was sent first.
    sent_at: Instant,
    /// When the newest acknowledged one was sent: the lease counts from there.
    lease_start: Instant,
    is_lost: bool,
}

struct BatchRenewalStream {
    channels: Vec<Channel>,
    channel_index: usize,
    interval: Duration,
    counts: Arc<RenewalCounters>,
    latencies: Arc<Mutex<Latencies>>,
    local_latencies: Latencies,
    sessions: Vec<SessionRenewalState>,
    index_by_session: HashMap<u64, usize>,
    /// Which session is to be renewed when.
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

    /// One stream, until it breaks.
    async fn serve(
        &mut self,
        channel: Channel,
        added: &mut mpsc::UnboundedReceiver<RenewedSession>,
    ) {
        // Few: a stream that does not take more is slow, and old renewals are of no use (C5).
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
        // The first renewals are spread over the interval, or all would always come at once.
        let spread = self.interval.mul_f64(rand::random_range(0.0..1.0));
        let now = Instant::now();
        let sent_at = now.checked_sub(spread).unwrap_or(now);
        // No renewal has named this grant yet, so the first one is due at once (C8).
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

    /// The session to renew next, if its time has come.
    fn next_due(&mut self, now: Instant) -> Option<usize> {
        let Reverse((due, at)) = *self.queue.peek()?;
        (due <= now).then(|| {
            self.queue.pop();
            at
        })
    }

    /// The next message: sessions whose time has come, the most urgent first.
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

    /// Adds the latencies to the shared histogram now and then. It never waits for the lock.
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
