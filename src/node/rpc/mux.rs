//! The server side of a stream that multiplexes many calls.
//!
//! Calls run concurrently, and responses that are ready together are sent in one message. One task
//! drives the calls even if the client reads nothing, so each call still meets its deadline and
//! releases its request slot. Unread responses count toward the stream's limit, which applies
//! backpressure to the client.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use regent_rpc::mux::MAX_CALLS_PER_BATCH;
use regent_rpc::pb::v1::answer::Outcome;
use regent_rpc::pb::v1::{Answer, AnswerBatch, Call, CallBatch, Failure};
use tokio::sync::{Notify, mpsc};
use tonic::Status;

/// Maximum number of responses per message. The next constant is the size at which a message is
/// full.
const MAX_ANSWERS: usize = 512;
const MAX_ANSWER_BATCH_BYTES: usize = 128 * 1024;

/// Future that produces the response to one call.
pub type CallFuture = BoxFuture<'static, Answer>;

/// Serves a stream of calls. `start_call` starts one call, and `authorize` runs before each
/// incoming message and may end the stream. At most `max_pending` calls, plus one message's worth,
/// are running or have unread responses; the rest wait in the connection's flow control window.
pub fn serve<S, J, A>(
    calls: S,
    max_pending: usize,
    authorize: J,
    start_call: A,
) -> BoxStream<'static, Result<AnswerBatch, Status>>
where
    S: Stream<Item = Result<CallBatch, Status>> + Send + Unpin + 'static,
    J: FnMut() -> Result<(), Status> + Send + 'static,
    A: Fn(Call) -> CallFuture + Send + 'static,
{
    // Reserve one extra slot for a status that ends the stream.
    let (finished, answers) = mpsc::channel(max_pending + MAX_CALLS_PER_BATCH + 1);
    let read = Arc::new(Notify::new());
    let running = FuturesUnordered::new();
    let serving = MuxServerTask {
        calls,
        max_pending,
        authorize,
        start_call,
        running,
        finished,
        read: read.clone(),
    };
    regent_tasks::spawn(serving.run());
    ResponseBatchStream { answers, read, final_status: None }.boxed()
}

type QueuedResponse = Result<Answer, Status>;

/// The task that drives the calls of one stream.
struct MuxServerTask<S, J, A> {
    calls: S,
    max_pending: usize,
    authorize: J,
    start_call: A,
    running: FuturesUnordered<CallFuture>,
    finished: mpsc::Sender<QueuedResponse>,
    /// Notified when the client has read responses.
    read: Arc<Notify>,
}

impl<S, J, A> MuxServerTask<S, J, A>
where
    S: Stream<Item = Result<CallBatch, Status>> + Unpin,
    J: FnMut() -> Result<(), Status>,
    A: Fn(Call) -> CallFuture,
{
    async fn run(mut self) {
        let mut open = true;
        while open || !self.running.is_empty() {
            let unread = self.finished.max_capacity() - self.finished.capacity();
            let has_capacity = self.running.len() + unread < self.max_pending;
            tokio::select! {
                Some(answer) = self.running.next() => self.queue_responses(answer),
                batch = self.calls.next(), if open && has_capacity => match batch {
                    Some(Ok(batch)) => {
                        if let Err(status) = self.start_batch(batch) {
                            // The queue is full only if the client reads nothing, in which case it
                            // would not read this status either.
                            let _ = self.finished.try_send(Err(status));
                            return;
                        }
                    }
                    // The stream is broken: the client cannot receive the answers.
                    Some(Err(_)) => return,
                    None => open = false,
                },
                () = self.read.notified(), if open && !has_capacity => {}
                () = self.finished.closed() => return,
            }
        }
    }

    fn start_batch(&mut self, batch: CallBatch) -> Result<(), Status> {
        (self.authorize)()?;
        if batch.calls.len() > MAX_CALLS_PER_BATCH {
            return Err(Status::invalid_argument(format!(
                "a message may contain at most {MAX_CALLS_PER_BATCH} calls, but this one has {}",
                batch.calls.len()
            )));
        }
        self.running.extend(batch.calls.into_iter().map(&self.start_call));
        Ok(())
    }

    /// Queues a response, followed by all others that are ready.
    fn queue_responses(&mut self, first: Answer) {
        let mut next = Some(first);
        while let Some(answer) = next {
            let kept = self.finished.try_send(Ok(answer));
            debug_assert!(
                !matches!(kept, Err(mpsc::error::TrySendError::Full(_))),
                "there is room for all that may be under way"
            );
            next = self.running.next().now_or_never().flatten();
        }
    }
}

/// The stream of response batches that the client reads.
struct ResponseBatchStream {
    answers: mpsc::Receiver<QueuedResponse>,
    read: Arc<Notify>,
    /// The status that ends the stream after the preceding responses have been read.
    final_status: Option<Status>,
}

impl Stream for ResponseBatchStream {
    type Item = Result<AnswerBatch, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (mut answers, mut bytes, mut ended) = (Vec::new(), 0, false);
        while self.final_status.is_none()
            && answers.len() < MAX_ANSWERS
            && bytes < MAX_ANSWER_BATCH_BYTES
        {
            match self.answers.poll_recv(cx) {
                Poll::Ready(Some(Ok(answer))) => {
                    bytes += size(&answer);
                    answers.push(answer);
                }
                Poll::Ready(Some(Err(status))) => self.final_status = Some(status),
                Poll::Ready(None) => {
                    ended = true;
                    break;
                }
                Poll::Pending => break,
            }
        }
        if !answers.is_empty() {
            self.read.notify_one();
            return Poll::Ready(Some(Ok(AnswerBatch { answers })));
        }
        match self.final_status.take() {
            Some(status) => Poll::Ready(Some(Err(status))),
            None if ended => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

fn size(answer: &Answer) -> usize {
    match &answer.outcome {
        Some(Outcome::Response(response)) => response.len(),
        Some(Outcome::Failure(failure)) => failure.message.len() + failure.details.len(),
        None => 0,
    }
}

/// Converts a status into a call's failure outcome. `request_id` is the id that appears in the
/// coordinator's log.
pub fn failure_outcome(status: &Status, request_id: String) -> Outcome {
    Outcome::Failure(Failure {
        code: status.code() as i32,
        message: status.message().to_owned(),
        details: status.details().to_vec().into(),
        request_id,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Semaphore;

    /// Lets the stream's task do what it can do now.
    async fn settle() {
        for _ in 0..2_000 {
            tokio::task::yield_now().await;
        }
    }

    fn call(id: u64) -> Call {
        Call { id, ..Call::default() }
    }

    fn answer(id: u64) -> Answer {
        Answer { id, outcome: Some(Outcome::Response(bytes::Bytes::new())) }
    }

    fn batch(ids: std::ops::Range<u64>) -> Result<CallBatch, Status> {
        Ok(CallBatch { calls: ids.map(call).collect() })
    }

    /// Answers wait for permits of `gate`.
    fn gated(gate: &Arc<Semaphore>) -> impl Fn(Call) -> CallFuture + Send + Unpin + 'static {
        let gate = gate.clone();
        move |call| {
            let gate = gate.clone();
            async move {
                gate.acquire().await.expect("open").forget();
                answer(call.id)
            }
            .boxed()
        }
    }

    #[tokio::test]
    async fn what_is_ready_together_leaves_together_and_the_end_waits_for_all() {
        let gate = Arc::new(Semaphore::new(0));
        let calls = stream::iter([batch(0..3), batch(3..5)]);
        let mut answers = serve(calls, 10, || Ok(()), gated(&gate));
        settle().await;
        assert!(answers.next().now_or_never().is_none(), "nothing is done yet");
        gate.add_permits(4);
        settle().await;
        let first = answers.next().await.expect("more").expect("answers");
        assert_eq!(first.answers.len(), 4);
        settle().await;
        assert!(answers.next().now_or_never().is_none(), "one is under way");
        gate.add_permits(1);
        let second = answers.next().await.expect("more").expect("answers");
        assert_eq!(second.answers.len(), 1);
        assert!(answers.next().await.is_none());
    }

    /// Endless calls, and how many of them were read.
    fn counted() -> (impl Stream<Item = Result<CallBatch, Status>> + Unpin, Arc<AtomicU64>) {
        let read = Arc::new(AtomicU64::new(0));
        let counted = read.clone();
        let calls = stream::iter((0..).map(move |at| {
            counted.fetch_add(1, Ordering::Relaxed);
            batch(at..at + 1)
        }));
        (calls, read)
    }

    #[tokio::test]
    async fn no_more_is_read_than_may_be_under_way() {
        let gate = Arc::new(Semaphore::new(0));
        let (calls, read) = counted();
        let mut answers = serve(calls, 4, || Ok(()), gated(&gate));
        settle().await;
        assert_eq!(read.load(Ordering::Relaxed), 4);
        gate.add_permits(100);
        let mut seen = 0;
        while seen < 100 {
            seen += answers.next().await.expect("more").expect("answers").answers.len();
        }
    }

    #[tokio::test]
    async fn a_client_that_reads_no_answer_holds_up_no_work_and_is_read_no_more() {
        let gate = Arc::new(Semaphore::new(1_000));
        let (calls, read) = counted();
        let mut answers = serve(calls, 4, || Ok(()), gated(&gate));
        settle().await;
        assert_eq!(read.load(Ordering::Relaxed), 4);
        assert_eq!(gate.available_permits(), 996, "what was read is done");
        assert_eq!(answers.next().await.expect("more").expect("answers").answers.len(), 4);
        settle().await;
        assert_eq!(read.load(Ordering::Relaxed), 8, "once it reads, so do we");
    }

    #[tokio::test]
    async fn a_stream_that_is_judged_bad_or_sends_too_much_ends_with_the_reason() {
        let gate = Arc::new(Semaphore::new(10));
        let authorize = || Err(Status::permission_denied("gone"));
        let mut bad = serve(stream::iter([batch(0..1)]), 10, authorize, gated(&gate));
        let said = bad.next().await.expect("a status").expect_err("refused");
        assert_eq!(said.code(), tonic::Code::PermissionDenied);
        assert!(bad.next().await.is_none());
        let large = batch(0..MAX_CALLS_PER_BATCH as u64 + 1);
        let mut large = serve(stream::iter([large]), 10, || Ok(()), gated(&gate));
        let said = large.next().await.expect("a status").expect_err("refused");
        assert_eq!(said.code(), tonic::Code::InvalidArgument);
        assert_eq!(gate.available_permits(), 10, "nothing was begun");
    }

    #[tokio::test]
    async fn a_broken_stream_drops_what_is_under_way() {
        let gate = Arc::new(Semaphore::new(0));
        let calls = stream::iter([batch(0..3), Err(Status::cancelled("gone"))]);
        let mut answers = serve(calls, 10, || Ok(()), gated(&gate));
        assert!(answers.next().await.is_none());
        settle().await;
        assert_eq!(Arc::strong_count(&gate), 1);
    }

    #[tokio::test]
    async fn a_client_that_went_away_ends_the_work() {
        let gate = Arc::new(Semaphore::new(0));
        let calls = stream::iter([batch(0..3)]).chain(stream::pending());
        let answers = serve(calls, 10, || Ok(()), gated(&gate));
        settle().await;
        drop(answers);
        settle().await;
        assert_eq!(Arc::strong_count(&gate), 1);
    }
}
