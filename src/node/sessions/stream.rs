//! Serves one keep-alive stream: passes incoming renewals to the renewal collector, and sends the
//! collector's replies back.
//!
//! The task that writes the gRPC response also reads the requests, so no task is spawned. Once
//! [`MAX_PENDING`] renewals are unanswered, reading stops, so the backlog of a client that ignores
//! its replies stays in its own socket.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::Renewal;
use regent_core::id::{RenewalNumber, SessionId};
use regent_core::lease::gate::{RenewalGate, RenewalGateVerdict};
use regent_core::lease::holder::RenewalReply;
use regent_core::reply::RenewalOutcome;
use regent_core::state::session::SessionRow;
use regent_core::time::ClockReading;
use regent_rpc::convert::election::{renewal_response_to_proto, renewals_from_proto};
use regent_rpc::pb::v1;

use super::collector::CollectorState;
use super::tick::RenewalUrgency;
use crate::http::metrics::KindLabel;

/// Maximum number of unanswered renewals per stream. This is more than two ticks' worth for a
/// client with 100,000 sessions.
const MAX_PENDING: usize = 50_000;
/// Maximum number of renewal replies in one response message, which is about 60 KiB.
const MAX_REPLIES_PER_MESSAGE: usize = 4_096;
/// Maximum number of messages to read before yielding to other tasks.
const MAX_READS_PER_POLL: usize = 32;

/// The reply to one renewal, in compact form before its conversion to protobuf.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedRenewalReply {
    pub session: SessionId,
    pub number: RenewalNumber,
    pub answer: RenewalReply,
}

impl QueuedRenewalReply {
    pub(super) fn new(renewal: &Renewal, answer: RenewalReply) -> Self {
        Self { session: renewal.session, number: renewal.number, answer }
    }

    pub(super) fn outcome(renewal: &Renewal, outcome: RenewalOutcome) -> Self {
        Self::new(renewal, RenewalReply::Outcome(outcome))
    }

    /// Returns the index of this reply's metric label in `REPLY_LABELS`.
    fn label_index(&self) -> usize {
        match self.answer {
            RenewalReply::Outcome(RenewalOutcome::Extended { .. }) => 0,
            RenewalReply::Outcome(RenewalOutcome::SessionGone) => 1,
            RenewalReply::Outcome(RenewalOutcome::NonceStale) => 2,
            RenewalReply::Outcome(RenewalOutcome::NumberStale { .. }) => 3,
            RenewalReply::Resend => 4,
        }
    }
}

const REPLY_LABELS: [&str; 5] =
    ["extended", "session_gone", "nonce_stale", "number_stale", "resend"];

/// The state that one keep-alive stream shares with the renewal collector.
pub(super) struct KeepAliveMailbox {
    owner: Principal,
    inner: Mutex<KeepAliveMailboxState>,
    waker: AtomicWaker,
}

#[derive(Default)]
struct KeepAliveMailboxState {
    answers: Vec<QueuedRenewalReply>,
    pending: usize,
    /// Id of the newest unanswered clock probe, or 0 if there is none.
    probe: u64,
    /// True if the client must be warned that this coordinator has lost contact with another
    /// coordinator.
    warning_pending: bool,
    closed: bool,
    gates: HashMap<SessionId, RenewalGate>,
}

/// Locked access to a stream's per-session filters for stale renewals.
pub(super) struct RenewalGatesGuard<'a>(MutexGuard<'a, KeepAliveMailboxState>);

impl RenewalGatesGuard<'_> {
    /// Applies the stale renewal rule (C5) to one renewal. Only existing sessions that belong to
    /// this stream's client get here, so a client cannot grow the table beyond its own sessions.
    pub(super) fn check_renewal(
        &mut self,
        renewal: &Renewal,
        row: &SessionRow,
        received: ClockReading,
        now: ClockReading,
    ) -> RenewalGateVerdict {
        let new = || RenewalGate::new(row.ttl_ms, row.renew_interval_ms);
        let gate = self.0.gates.entry(renewal.session).or_insert_with(new);
        gate.check_renewal(renewal.acked, received, now)
    }
}

impl KeepAliveMailbox {
    fn new(owner: Principal) -> Self {
        Self { owner, inner: Mutex::default(), waker: AtomicWaker::new() }
    }

    pub(super) fn owner(&self) -> &Principal {
        &self.owner
    }

    pub(super) fn lock_gates(&self) -> RenewalGatesGuard<'_> {
        RenewalGatesGuard(self.inner.lock())
    }

    pub(super) fn queue_warning(&self) {
        self.inner.lock().warning_pending = true;
        self.waker.wake();
    }

    /// Queues replies, which the stream sends when it is next polled.
    pub(super) fn queue_replies(&self, answers: Vec<QueuedRenewalReply>) {
        {
            let mut inner = self.inner.lock();
            if inner.closed {
                return;
            }
            if inner.answers.is_empty() {
                inner.answers = answers;
            } else {
                inner.answers.extend(answers);
            }
        }
        self.waker.wake();
    }
}

/// The response stream of `ElectionService.KeepAlive`.
pub struct KeepAliveStream<S> {
    collector: Arc<CollectorState>,
    mailbox: Arc<KeepAliveMailbox>,
    incoming: S,
    ended: bool,
}

impl<S> KeepAliveStream<S> {
    pub(super) fn new(collector: Arc<CollectorState>, owner: Principal, incoming: S) -> Self {
        let mailbox = Arc::new(KeepAliveMailbox::new(owner));
        if mailbox.owner.role == AccessRole::Agent {
            collector.register_agent_stream(&mailbox);
        }
        Self { collector, mailbox, incoming, ended: false }
    }

    /// Builds the next response from up to [`MAX_REPLIES_PER_MESSAGE`] queued replies. For the
    /// stale renewal rule (C5), they count as sent only from now.
    fn next_response(&self) -> Option<v1::KeepAliveResponse> {
        let mut inner = self.mailbox.inner.lock();
        let (probe, warns) =
            (std::mem::take(&mut inner.probe), std::mem::take(&mut inner.warning_pending));
        if inner.answers.is_empty() && probe == 0 && !warns {
            return None;
        }
        let now = self.collector.now();
        let most = inner.answers.len().min(MAX_REPLIES_PER_MESSAGE);
        let rest = inner.answers.split_off(most);
        let sent = std::mem::replace(&mut inner.answers, rest);
        inner.pending = inner.pending.saturating_sub(sent.len());
        let mut renewed = Vec::with_capacity(sent.len());
        for answer in &sent {
            inner.record_reply_sent(answer, now);
            renewed.push(renewal_response_to_proto(answer.session, answer.number, answer.answer));
        }
        drop(inner);
        self.record_reply_metrics(&sent);
        let clock = (probe != 0).then(|| self.collector.clock_probe_reply(probe));
        Some(v1::KeepAliveResponse { renewed, clock, warns })
    }

    fn record_reply_metrics(&self, sent: &[QueuedRenewalReply]) {
        let metrics = self.collector.metrics();
        metrics.renewals_waiting.dec_by(i64::try_from(sent.len()).unwrap_or(i64::MAX));
        let mut counts = [0_u64; REPLY_LABELS.len()];
        for answer in sent {
            counts[answer.label_index()] += 1;
        }
        for (kind, count) in REPLY_LABELS.into_iter().zip(counts).filter(|(_, count)| *count > 0) {
            metrics.renewals.get_or_create(&KindLabel { kind }).inc_by(count);
        }
    }

    /// Handles one request from the client: records its clock probe and queues its renewals.
    fn handle_request(&self, message: &v1::KeepAliveRequest) -> Result<(), tonic::Status> {
        let renewals = renewals_from_proto(message)?;
        if message.probe != 0 {
            self.mailbox.inner.lock().probe = message.probe;
        }
        if !renewals.is_empty() {
            self.mailbox.inner.lock().pending += renewals.len();
            let may_wait = message.renewals.iter().all(|renewal| renewal.may_wait);
            let asked = if may_wait { RenewalUrgency::MayWait } else { RenewalUrgency::Usual };
            self.collector.enqueue(&self.mailbox, renewals, asked);
        }
        Ok(())
    }
}

impl KeepAliveMailboxState {
    fn record_reply_sent(&mut self, answered: &QueuedRenewalReply, now: ClockReading) {
        match answered.answer {
            RenewalReply::Outcome(RenewalOutcome::SessionGone) => {
                self.gates.remove(&answered.session);
            }
            RenewalReply::Outcome(RenewalOutcome::Extended { number, .. }) => {
                if let Some(gate) = self.gates.get_mut(&answered.session) {
                    gate.record_ack_sent(number, now);
                }
            }
            RenewalReply::Outcome(_) | RenewalReply::Resend => {
                if let Some(gate) = self.gates.get_mut(&answered.session) {
                    gate.record_resend_sent(now);
                }
            }
        }
    }
}

impl<S> Stream for KeepAliveStream<S>
where
    S: Stream<Item = Result<v1::KeepAliveRequest, tonic::Status>> + Unpin,
{
    type Item = Result<v1::KeepAliveResponse, tonic::Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Register the waker first, so that a reply that arrives during this poll wakes the task.
        self.mailbox.waker.register(cx.waker());
        let mut reads = 0;
        while !self.ended && self.mailbox.inner.lock().pending < MAX_PENDING {
            if reads == MAX_READS_PER_POLL {
                cx.waker().wake_by_ref();
                break;
            }
            reads += 1;
            match Pin::new(&mut self.incoming).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    if let Err(invalid) = self.handle_request(&message) {
                        self.ended = true;
                        return Poll::Ready(Some(Err(invalid)));
                    }
                }
                // A disconnected client gets no replies, but the renewals that it has sent are
                // still processed.
                Poll::Ready(Some(Err(_))) => return Poll::Ready(None),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => break,
            }
        }
        if let Some(response) = self.next_response() {
            return Poll::Ready(Some(Ok(response)));
        }
        if self.ended && self.mailbox.inner.lock().pending == 0 {
            return Poll::Ready(None);
        }
        Poll::Pending
    }
}

impl<S> Drop for KeepAliveStream<S> {
    fn drop(&mut self) {
        let lost = {
            let mut inner = self.mailbox.inner.lock();
            inner.closed = true;
            inner.answers = Vec::new();
            inner.gates = HashMap::new();
            std::mem::take(&mut inner.pending)
        };
        let metrics = self.collector.metrics();
        metrics.renewals_waiting.dec_by(i64::try_from(lost).unwrap_or(i64::MAX));
        metrics.keepalive_streams.dec();
    }
}

#[cfg(test)]
mod tests {
    use regent_core::agent::idle_polling::{
        PRIMARY_IDLE_INTERVAL, RENEWAL_BATCH_DELAY, RENEWAL_LATE_AFTER,
    };

    use super::*;

    /// The gate forgets after two intervals of silence, so only the usual pace is sure to close it (C5).
    #[test]
    fn an_idle_primary_that_gets_no_reply_is_held_back_once_it_renews_at_the_usual_rate() {
        let (mut gate, heard) = (RenewalGate::new(3_000, 300), RenewalNumber(1));
        gate.record_ack_sent(heard, ClockReading::at_us(0));
        let seldom = PRIMARY_IDLE_INTERVAL.0 + RENEWAL_BATCH_DELAY.0;
        let usual = (1..20).map(|count| RENEWAL_LATE_AFTER.0 + count * 300_000);
        let mut passed = Vec::new();
        for (number, us) in (2..).zip(std::iter::once(seldom).chain(usual)) {
            let now = ClockReading::at_us(us);
            if gate.check_renewal(heard, now, now) == RenewalGateVerdict::Pass {
                gate.record_ack_sent(RenewalNumber(number), now);
                passed.push(number);
            } else {
                gate.record_resend_sent(now);
            }
        }
        assert_eq!(passed, [2, 3]);
    }
}
