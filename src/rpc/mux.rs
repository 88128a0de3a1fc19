//! The client side of a gRPC stream that multiplexes many unary calls.
//!
//! Calls that are queued together are sent in one message, because a separate stream per call would
//! cost more than the call itself. Every caller learns whether its call was answered, lost in
//! transit, or never sent.

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::calls::REQUEST_ID_METADATA_KEY;
use crate::pb::v1;
use crate::pb::v1::answer::Outcome;

/// Maximum number of queued calls. It exceeds the number of concurrent requests that a coordinator
/// admits by default.
const MAX_WAITING: usize = 8_192;
/// Maximum number of calls in one message.
pub const MAX_CALLS_PER_BATCH: usize = 512;
/// The server's deadline is this much earlier than the caller's, so that the server's error still
/// arrives in time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(5);

/// The outcome of a multiplexed call.
#[derive(Debug)]
pub enum MuxOutcome {
    /// The server's response or error status.
    Answer(Result<Bytes, Status>),
    /// The stream ended with this status, and the call may or may not have arrived.
    Lost(Status),
    /// The call was certainly not sent, for this reason.
    NotSent(Status),
}

/// A call to be sent over the multiplexed stream.
#[derive(Debug)]
pub struct MuxRequest {
    /// The gRPC method path. See [`v1::Call::method`].
    pub method: &'static str,
    /// The encoded request.
    pub body: Bytes,
    /// The time by which the response must arrive.
    pub deadline: Instant,
    /// The id under which the server logs the call. See [`v1::Call::request_id`].
    pub request_id: String,
}

impl MuxRequest {
    /// Creates a call without a request id.
    pub fn new(method: &'static str, body: Bytes, deadline: Instant) -> Self {
        Self { method, body, deadline, request_id: String::new() }
    }
}

struct QueuedCall {
    request: MuxRequest,
    outcome_sender: oneshot::Sender<MuxOutcome>,
}

/// A cloneable handle to one multiplexed stream. The stream ends when all handles are dropped and
/// all calls are answered.
#[derive(Clone)]
pub struct Mux {
    queue: mpsc::Sender<QueuedCall>,
    shared: Arc<MuxShared>,
}

/// Limits of a multiplexed stream.
#[derive(Clone, Copy, Debug)]
pub struct MuxLimits {
    /// Size at which a batch of requests is sent, in bytes. The last request may take the batch
    /// beyond it.
    pub batch_bytes: usize,
    /// Maximum number of unanswered calls. It must not exceed the server's limit, at which the
    /// server stops reading. Calls waiting in transit would later run even if their callers had
    /// given up.
    pub max_in_flight: usize,
}

/// The state that the sending and receiving halves of the stream share.
struct MuxShared {
    calls: Mutex<OutstandingCalls>,
    /// Wakes the sending half when responses free capacity for more calls.
    capacity_waker: AtomicWaker,
}

struct OutstandingCalls {
    /// The callers of sent calls, by call id. Becomes an error when the stream ends and those
    /// callers are notified, so that no call can be added afterwards.
    sent: Result<HashMap<u64, oneshot::Sender<MuxOutcome>>, Status>,
    /// Calls that will never be sent. Their callers are notified once the reason is known.
    unsent: Vec<QueuedCall>,
}

impl MuxShared {
    fn lock(&self) -> MutexGuard<'_, OutstandingCalls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail_all(&self, why: &Status) {
        let mut calls = self.lock();
        let sent = std::mem::replace(&mut calls.sent, Err(why.clone()));
        let left = std::mem::take(&mut calls.unsent);
        drop(calls);
        for (_, outcome_sender) in sent.into_iter().flatten() {
            let _ = outcome_sender.send(MuxOutcome::Lost(why.clone()));
        }
        for item in left {
            let _ = item.outcome_sender.send(MuxOutcome::NotSent(why.clone()));
        }
    }
}

impl Mux {
    /// Starts a multiplexed stream. `open` starts the RPC that sends the outgoing batches. Must be
    /// called in a tokio runtime.
    pub fn start<F, O, S>(limits: MuxLimits, open: F) -> Self
    where
        F: FnOnce(OutgoingBatches) -> O + Send + 'static,
        O: Future<Output = Result<S, Status>> + Send,
        S: Stream<Item = Result<v1::AnswerBatch, Status>> + Send + Unpin,
    {
        let (queue, waiting) = mpsc::channel(MAX_WAITING);
        let calls = Mutex::new(OutstandingCalls { sent: Ok(HashMap::new()), unsent: Vec::new() });
        let shared = Arc::new(MuxShared { calls, capacity_waker: AtomicWaker::new() });
        let outgoing = OutgoingBatches {
            waiting: Some(waiting),
            shared: shared.clone(),
            next_call_id: 0,
            limits,
        };
        let mux = Self { queue, shared: shared.clone() };
        tokio::spawn(async move {
            let why = match open(outgoing).await {
                Ok(answers) => deliver(answers, &shared).await,
                Err(status) => status,
            };
            tracing::debug!(%why, "the shared RPC stream to a coordinator ended");
            shared.fail_all(&why);
        });
        mux
    }

    /// True if the stream accepts no more calls.
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed() || self.shared.lock().sent.is_err()
    }

    /// Queues a call, and returns a future for its outcome that waits as long as the stream lasts.
    /// If the future is dropped, the call may still take effect.
    pub fn call(&self, request: MuxRequest) -> impl Future<Output = MuxOutcome> + Send + use<> {
        let (outcome_sender, outcome_receiver) = oneshot::channel();
        let queued = self.queue.try_send(QueuedCall { request, outcome_sender });
        async move {
            match queued {
                Ok(()) => outcome_receiver
                    .await
                    .unwrap_or_else(|_| MuxOutcome::Lost(stream_ended_status())),
                Err(mpsc::error::TrySendError::Closed(_)) => {
                    MuxOutcome::NotSent(stream_ended_status())
                }
                Err(mpsc::error::TrySendError::Full(_)) => MuxOutcome::NotSent(
                    Status::unavailable("too many calls are queued for the shared RPC stream"),
                ),
            }
        }
    }
}

fn stream_ended_status() -> Status {
    Status::unavailable("the shared RPC stream has ended")
}

/// Delivers each response to its caller, and returns the reason why the stream ended.
async fn deliver(
    mut answers: impl Stream<Item = Result<v1::AnswerBatch, Status>> + Unpin,
    shared: &MuxShared,
) -> Status {
    loop {
        match answers.next().await {
            Some(Ok(batch)) => {
                let mut calls = shared.lock();
                for answer in batch.answers {
                    let outcome_sender =
                        calls.sent.as_mut().ok().and_then(|sent| sent.remove(&answer.id));
                    if let Some(outcome_sender) = outcome_sender {
                        // Sending fails only if the caller has given up.
                        let _ = outcome_sender.send(MuxOutcome::Answer(answer_to_result(answer)));
                    }
                }
                drop(calls);
                shared.capacity_waker.wake();
            }
            None => return stream_ended_status(),
            Some(Err(status)) => return status,
        }
    }
}

fn answer_to_result(answer: v1::Answer) -> Result<Bytes, Status> {
    match answer.outcome {
        Some(Outcome::Response(response)) => Ok(response),
        Some(Outcome::Failure(failed)) => {
            let code = match Code::from_i32(failed.code) {
                // A correct server never sends a failure with the code `Ok`.
                Code::Ok => Code::Internal,
                code => code,
            };
            let mut status = Status::with_details(code, failed.message, failed.details);
            if let Ok(id) = MetadataValue::try_from(failed.request_id)
                && !id.is_empty()
            {
                status.metadata_mut().insert(REQUEST_ID_METADATA_KEY, id);
            }
            Err(status)
        }
        None => Err(Status::internal("the answer is empty")),
    }
}

/// The sending half of a multiplexed stream. Whenever the connection can take a message, it yields
/// the queued calls as one batch.
pub struct OutgoingBatches {
    waiting: Option<mpsc::Receiver<QueuedCall>>,
    shared: Arc<MuxShared>,
    next_call_id: u64,
    limits: MuxLimits,
}

impl OutgoingBatches {
    fn add_to_batch(&mut self, item: QueuedCall, batch: &mut v1::CallBatch) -> usize {
        let QueuedCall { request, outcome_sender } = item;
        let left = request.deadline.saturating_duration_since(Instant::now());
        // Skip the call if its caller has given up or its deadline has passed.
        if outcome_sender.is_closed() || left.is_zero() {
            let _ = outcome_sender.send(MuxOutcome::NotSent(Status::deadline_exceeded(
                "the call waited too long in the queue",
            )));
            return 0;
        }
        let ttl = left.saturating_sub(DEADLINE_MARGIN).max(Duration::from_millis(1));
        let ttl_ms = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX);
        let id = self.next_call_id;
        self.next_call_id += 1;
        match self.shared.lock().sent.as_mut() {
            Ok(sent) => sent.insert(id, outcome_sender),
            Err(why) => {
                let _ = outcome_sender.send(MuxOutcome::NotSent(why.clone()));
                return 0;
            }
        };
        let bytes = request.body.len();
        batch.calls.push(v1::Call {
            id,
            ttl_ms,
            method: request.method.to_owned(),
            request: request.body,
            request_id: request.request_id,
        });
        bytes
    }
}

impl Stream for OutgoingBatches {
    type Item = v1::CallBatch;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch = v1::CallBatch::default();
        let mut bytes = 0;
        // Register the waker before checking the capacity, so that a response that arrives in
        // between wakes this task.
        self.shared.capacity_waker.register(cx.waker());
        let under_way = self.shared.lock().sent.as_ref().map_or(0, HashMap::len);
        let most = MAX_CALLS_PER_BATCH.min(self.limits.max_in_flight.saturating_sub(under_way));
        while batch.calls.len() < most && bytes < self.limits.batch_bytes {
            let Some(waiting) = &mut self.waiting else { break };
            match waiting.poll_recv(cx) {
                Poll::Ready(Some(item)) => bytes += self.add_to_batch(item, &mut batch),
                Poll::Ready(None) => self.waiting = None,
                Poll::Pending => break,
            }
        }
        match (batch.calls.is_empty(), self.waiting.is_some()) {
            (false, _) => Poll::Ready(Some(batch)),
            (true, true) => Poll::Pending,
            (true, false) => Poll::Ready(None),
        }
    }
}

impl Drop for OutgoingBatches {
    /// Reports the queued calls as not sent, so that their callers can try another coordinator. A
    /// failed connection attempt drops this value before it reports its error, so the calls are
    /// kept until that error is known.
    fn drop(&mut self) {
        let Some(waiting) = &mut self.waiting else { return };
        waiting.close();
        let mut calls = self.shared.lock();
        while let Ok(item) = waiting.try_recv() {
            match &calls.sent {
                Ok(_) => calls.unsent.push(item),
                Err(why) => drop(item.outcome_sender.send(MuxOutcome::NotSent(why.clone()))),
            }
        }
    }
}
