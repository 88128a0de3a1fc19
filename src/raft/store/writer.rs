//! Group commit for the Raft log: drains a queue of write requests, appends them as one batch, and
//! runs their callbacks. It runs on a dedicated thread in production, and as an async task in
//! simulations.
//!
//! Requests complete in order and only after their batch is synced, because Raft treats a
//! completion as covering all earlier requests. On a full disk the batch is retried until space is
//! available, and only purges of already durable entries may overtake it, because they free space.
//! Any other disk error fails all current and future requests.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;

use super::record::{self, RaftLogRecord};
use super::segment::{PreallocatedSegmentFile, SegmentPreallocation};
use super::stats::{LogCounters, LogStats};
use super::wal::{Wal, WalError};

/// A callback that runs once, when the records are durable or have failed permanently.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The points at which the log writer waits, so that a simulator can control the delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalWriterPausePoint {
    /// A batch is written but not yet synced. A simulated crash at this point has unsynced writes.
    Sync,
    /// The disk is full, and the same batch is retried after this pause.
    Retry,
}

/// Delay before retrying a batch on a full disk.
pub const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of requests in one batch, which limits the latency of the first request.
const MAX_BATCH_REQUESTS: usize = 1024;
/// Maximum size of one batch, unless a single request is larger. It takes a few milliseconds to
/// write.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A cloneable handle for submitting writes to the Raft log. The queue is unbounded, so the caller
/// must limit its outstanding requests (see [`WalWriter::pending_request_count`]).
#[derive(Clone)]
pub struct WalWriter(Arc<WalWriterHandle>);

struct WalWriterHandle {
    queue: UnboundedSender<WriterMessage>,
    shared: Arc<WalWriterStatus>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Drop for WalWriterHandle {
    fn drop(&mut self) {
        // Do not join the threads here, because a callback on the writer thread itself may drop the
        // last clone.
        let _ = self.queue.unbounded_send(WriterMessage::Close);
    }
}

#[derive(Default)]
struct WalWriterStatus {
    queued: AtomicUsize,
    counters: LogCounters,
    /// Describes why writes are blocked. Empty while the log is writable.
    problem: Mutex<String>,
    /// Describes a problem that does not block writes. Empty if there is none.
    warning: Mutex<String>,
}

struct WriteRequest {
    records: Vec<RaftLogRecord>,
    done: WriteCallback,
}

enum WriterMessage {
    Request(WriteRequest),
    Prepared(io::Result<PreallocatedSegmentFile>),
    Close,
}

/// Selects where the next segment is zeroed in advance.
enum Preallocator {
    /// On a separate thread, which returns the result through the writer's queue.
    Thread(mpsc::Sender<SegmentPreallocation>),
    /// Immediately in the writer task, because zeroing a simulated disk takes no time.
    Inline,
}

impl WalWriter {
    /// Starts the writer on its own thread, with a second thread that preallocates segments.
    pub fn spawn_thread(wal: Wal) -> io::Result<Self> {
        let (queue, messages) = unbounded();
        let (prepare, preparations) = mpsc::channel::<SegmentPreallocation>();
        let answers = queue.clone();
        let ahead = std::thread::Builder::new().name("wal-ahead".into()).spawn(move || {
            while let Ok(mut preparation) = preparations.recv() {
                // If the writer has stopped, the file is no longer needed.
                let _ = answers.unbounded_send(WriterMessage::Prepared(preparation.run()));
            }
        })?;
        let shared = Arc::new(WalWriterStatus::default());
        let driver =
            GroupCommitLoop::new(wal, messages, shared.clone(), Preallocator::Thread(prepare));
        let main = std::thread::Builder::new().name("wal".into()).spawn(move || {
            futures::executor::block_on(driver.run(|pause| {
                if pause == WalWriterPausePoint::Retry {
                    // This thread has nothing else to do while the disk is full.
                    std::thread::sleep(DISK_FULL_RETRY_DELAY);
                }
                std::future::ready(())
            }));
        })?;
        Ok(Self(Arc::new(WalWriterHandle {
            queue,
            shared,
            threads: Mutex::new(vec![main, ahead]),
        })))
    }

    /// Creates a writer that runs in the returned future instead of a thread. `pause` supplies the
    /// delays. Dropping the future simulates a crash, so outstanding callbacks never run.
    pub fn new_with_future<P, F>(
        wal: Wal,
        pause: P,
    ) -> (Self, impl Future<Output = ()> + Send + 'static)
    where
        P: FnMut(WalWriterPausePoint) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (queue, messages) = unbounded();
        let shared = Arc::new(WalWriterStatus::default());
        let driver = GroupCommitLoop::new(wal, messages, shared.clone(), Preallocator::Inline);
        let writer = Self(Arc::new(WalWriterHandle { queue, shared, threads: Mutex::default() }));
        (writer, driver.run(pause))
    }

    /// Queues records for writing. The `done` callbacks run on the writer, in submission order.
    /// After [`WalWriter::close`], `done` is called immediately with an error.
    pub fn submit(&self, records: Vec<RaftLogRecord>, done: WriteCallback) {
        self.0.shared.queued.fetch_add(1, Ordering::Relaxed);
        let message = WriterMessage::Request(WriteRequest { records, done });
        if let Err(refused) = self.0.queue.unbounded_send(message)
            && let WriterMessage::Request(request) = refused.into_inner()
        {
            self.0.shared.queued.fetch_sub(1, Ordering::Relaxed);
            (request.done)(Err(log_closed_error()));
        }
    }

    /// Returns the number of requests that are queued or being written.
    pub fn pending_request_count(&self) -> usize {
        self.0.shared.queued.load(Ordering::Relaxed)
    }

    /// Returns the log's statistics. The ratio of requests to flushes shows how well writes are
    /// batched.
    pub fn stats(&self) -> LogStats {
        self.0.shared.counters.read()
    }

    /// Returns a message that explains why writes are blocked. Empty while the log is writable.
    pub fn storage_problem(&self) -> String {
        self.0.shared.problem.lock().clone()
    }

    /// Returns a message about a problem that blocks nothing, and is no reason to give up
    /// leadership. Empty if there is none.
    pub fn warning(&self) -> String {
        self.0.shared.warning.lock().clone()
    }

    /// Finishes the queued writes, then stops the writer and joins its threads. Later writes fail,
    /// as do writes that a full disk is blocking. Must not be called from a callback.
    pub fn close(&self) {
        let _ = self.0.queue.unbounded_send(WriterMessage::Close);
        for thread in self.0.threads.lock().drain(..) {
            // If the thread panicked, it has already reported the panic.
            let _ = thread.join();
        }
    }
}

fn log_closed_error() -> io::Error {
    io::Error::other("the Raft log is closed")
}

struct GroupCommitLoop {
    wal: Option<Wal>,
    messages: UnboundedReceiver<WriterMessage>,
    waiting: VecDeque<WriteRequest>,
    closing: bool,
    shared: Arc<WalWriterStatus>,
    preallocator: Preallocator,
}

impl GroupCommitLoop {
    fn new(
        wal: Wal,
        messages: UnboundedReceiver<WriterMessage>,
        shared: Arc<WalWriterStatus>,
        preallocator: Preallocator,
    ) -> Self {
        Self {
            wal: Some(wal),
            messages,
            waiting: VecDeque::new(),
            closing: false,
            shared,
            preallocator,
        }
    }

    async fn run<P, F>(mut self, mut pause: P)
    where
        P: FnMut(WalWriterPausePoint) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(mut wal) = self.wal.take() else {
            return;
        };
        while self.receive_requests(&mut wal).await {
            let batch = self.next_batch();
            if let Err(what) = self.commit(&mut wal, batch, &mut pause).await {
                self.fail_all(&what).await;
                return;
            }
            self.preallocate_next_segment(&mut wal);
        }
        if let Err(error) = wal.close() {
            tracing::warn!(%error, "cannot mark the Raft log as cleanly closed; no entry is lost");
        }
        // Stop the preallocation thread before the directory can be locked again.
        self.messages.close();
    }

    /// Waits for requests, and receives all that are queued. Returns false when the writer must
    /// stop.
    async fn receive_requests(&mut self, wal: &mut Wal) -> bool {
        loop {
            while let Some(Some(message)) = self.messages.next().now_or_never() {
                self.handle_message(message, wal);
            }
            if !self.waiting.is_empty() {
                return true;
            }
            if self.closing {
                return false;
            }
            match self.messages.next().await {
                Some(message) => self.handle_message(message, wal),
                None => return false,
            }
        }
    }

    fn handle_message(&mut self, message: WriterMessage, wal: &mut Wal) {
        match message {
            WriterMessage::Request(request) => self.waiting.push_back(request),
            WriterMessage::Prepared(outcome) => wal.finish_preallocation(outcome),
            WriterMessage::Close => {
                self.closing = true;
                self.messages.close();
            }
        }
    }

    fn next_batch(&mut self) -> VecDeque<WriteRequest> {
        let mut batch = VecDeque::new();
        let mut bytes = 0usize;
        while let Some(request) = self.waiting.front() {
            let more: usize = request.records.iter().map(record::payload_bytes).sum();
            let full = batch.len() >= MAX_BATCH_REQUESTS || bytes + more > MAX_BATCH_BYTES;
            if full && !batch.is_empty() {
                break;
            }
            bytes += more;
            batch.extend(self.waiting.pop_front());
        }
        batch
    }

    /// Makes one batch durable, and retries for as long as the disk is full. An error is permanent.
    async fn commit<P, F>(
        &mut self,
        wal: &mut Wal,
        mut batch: VecDeque<WriteRequest>,
        pause: &mut P,
    ) -> Result<(), String>
    where
        P: FnMut(WalWriterPausePoint) -> F,
        F: Future<Output = ()>,
    {
        loop {
            let records: Vec<RaftLogRecord> =
                batch.iter().flat_map(|request| request.records.iter().cloned()).collect();
            let outcome = match wal.write_batch(&records) {
                Ok(()) => {
                    pause(WalWriterPausePoint::Sync).await;
                    let begun = Instant::now();
                    let synced = wal.sync_batch();
                    self.shared.counters.record_flush(begun.elapsed());
                    synced
                }
                Err(error) => Err(error),
            };
            match outcome {
                Ok(()) => {
                    self.shared.counters.record_durable_requests(batch.len(), wal.written_bytes());
                    self.set_problem("");
                    self.set_warning(wal.warning().unwrap_or_default());
                    for request in batch {
                        self.complete(request, Ok(()));
                    }
                    return Ok(());
                }
                Err(error @ WalError::Full(_)) => {
                    self.set_problem(&format!(
                        "{error}. No entries are acknowledged until disk space is available; \
                         retrying every {} ms",
                        DISK_FULL_RETRY_DELAY.as_millis()
                    ));
                    self.write_purges_first(wal, &mut batch);
                    self.set_warning(wal.warning().unwrap_or_default());
                    if batch.is_empty() {
                        // The batch contained only purges, and all were written, so nothing is
                        // blocked any more.
                        self.set_problem("");
                        return Ok(());
                    }
                    if self.closing {
                        for request in batch.into_iter().rev() {
                            self.waiting.push_front(request);
                        }
                        return Err(format!("{error}, and the log is being closed"));
                    }
                    pause(WalWriterPausePoint::Retry).await;
                    while let Some(Some(message)) = self.messages.next().now_or_never() {
                        self.handle_message(message, wal);
                    }
                }
                Err(error) => {
                    // Requeue the batch at the front, so that all requests fail in order.
                    for request in batch.into_iter().rev() {
                        self.waiting.push_front(request);
                    }
                    return Err(error.to_string());
                }
            }
        }
    }

    /// Writes blocked purge requests out of order, because they free disk space. Only a purge of
    /// entries that are already durable may overtake earlier requests.
    fn write_purges_first(&mut self, wal: &mut Wal, batch: &mut VecDeque<WriteRequest>) {
        let durable = wal.last_index();
        let frees = |request: &WriteRequest| {
            !request.records.is_empty()
                && request.records.iter().all(
                    |record| matches!(record, RaftLogRecord::Purge { index, .. } if Some(*index) <= durable),
                )
        };
        for held in [batch, &mut self.waiting] {
            let mut at = 0;
            while at < held.len() {
                if !frees(&held[at]) || wal.append(&held[at].records).is_err() {
                    at += 1;
                    continue;
                }
                self.shared.counters.record_durable_requests(1, wal.written_bytes());
                if let Some(request) = held.remove(at) {
                    self.shared.queued.fetch_sub(1, Ordering::Relaxed);
                    (request.done)(Ok(()));
                }
            }
        }
    }

    fn preallocate_next_segment(&mut self, wal: &mut Wal) {
        let Some(mut preparation) = wal.start_preallocation() else {
            return;
        };
        match &self.preallocator {
            Preallocator::Inline => wal.finish_preallocation(preparation.run()),
            Preallocator::Thread(thread) => {
                if let Err(refused) = thread.send(preparation) {
                    drop(refused);
                    wal.finish_preallocation(Err(log_closed_error()));
                }
            }
        }
    }

    /// Fails all queued and future requests after a permanent disk error.
    async fn fail_all(mut self, what: &str) {
        self.set_problem(what);
        tracing::error!(
            what,
            "the Raft log has failed; this coordinator can no longer vote or acknowledge entries"
        );
        loop {
            while let Some(request) = self.waiting.pop_front() {
                self.complete(request, Err(io::Error::other(what.to_string())));
            }
            match self.messages.next().await {
                Some(WriterMessage::Request(request)) => self.waiting.push_back(request),
                Some(WriterMessage::Prepared(_)) => {}
                Some(WriterMessage::Close) => self.messages.close(),
                None => return,
            }
        }
    }

    fn complete(&self, request: WriteRequest, outcome: io::Result<()>) {
        self.shared.queued.fetch_sub(1, Ordering::Relaxed);
        (request.done)(outcome);
    }

    fn set_warning(&self, what: &str) {
        let mut trouble = self.shared.warning.lock();
        if *trouble != what {
            if !what.is_empty() {
                tracing::warn!(
                    what,
                    "cannot remove an old segment of the Raft log; writes continue"
                );
            }
            what.clone_into(&mut trouble);
        }
    }

    fn set_problem(&self, what: &str) {
        let mut problem = self.shared.problem.lock();
        if *problem != what {
            if what.is_empty() {
                tracing::info!("the Raft log accepts writes again");
            } else {
                tracing::warn!(what, "the Raft log cannot be written");
            }
            what.clone_into(&mut problem);
        }
    }
}
