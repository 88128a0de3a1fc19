//! Group commit: drains a queue, appends once per batch, completes callbacks in order.
//!
//! The same driver runs on a thread of its own over a real disk, and inline, without a thread,
//! in a simulation. It must never complete a request before its group is synced, nor two requests
//! out of order: the layer above takes a completion as a promise about everything before it.
//!
//! A full disk is waited out: the batch is held and tried again, and nothing behind it is
//! acknowledged meanwhile, except purge marks of entries that are durable already, because purging
//! is what makes room. A failed disk ends everything.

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
use super::segment::{SegmentPreallocation, ZeroedFile};
use super::stats::{LogCounters, LogStats};
use super::wal::{Wal, WalError};

/// Called once, when the records are durable, or never will be.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Why the driver waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriterPause {
    /// A group is written and not yet synced: the time that an fdatasync takes. A simulator that
    /// crashes here meets unsynced writes.
    Sync,
    /// The disk is full; the same batch is tried again after this pause.
    Retry,
}

/// How long a full disk is left alone before the held batch is tried again.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Requests in one group at most; keeps the wait of the first one short.
const MAX_BATCH_REQUESTS: usize = 1024;
/// Bytes in one group at most, unless a single request is larger: a few milliseconds of writing.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A handle to the driver of a log; clones share it. The queue has no limit of its own: the layer
/// above bounds what is under way and looks at [`Writer::queued`].
#[derive(Clone)]
pub struct WalWriter(Arc<WalWriterHandle>);

struct WalWriterHandle {
    queue: UnboundedSender<WriterMessage>,
    shared: Arc<WalWriterStatus>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Drop for WalWriterHandle {
    fn drop(&mut self) {
        // Not joined here: the last clone may be dropped by a callback, on the driver itself.
        let _ = self.queue.unbounded_send(WriterMessage::Close);
    }
}

#[derive(Default)]
struct WalWriterStatus {
    queued: AtomicUsize,
    counters: LogCounters,
    /// Why nothing is acknowledged; empty while the log can be written.
    problem: Mutex<String>,
    /// What is wrong and stops nothing.
    warning: Mutex<String>,
}

struct WriteRequest {
    records: Vec<RaftLogRecord>,
    done: WriteCallback,
}

enum WriterMessage {
    Request(WriteRequest),
    Prepared(io::Result<ZeroedFile>),
    Close,
}

/// Where segments are zeroed ahead of need.
enum Preallocator {
    /// On another thread, which answers through the queue.
    Thread(mpsc::Sender<SegmentPreallocation>),
    /// At once, because simulated zeros cost nothing.
    Inline,
}

impl WalWriter {
    /// Drives the log on a thread of its own; a second one zeroes segments ahead.
    pub fn spawn_thread(wal: Wal) -> io::Result<Self> {
        let (queue, messages) = unbounded();
        let (prepare, preparations) = mpsc::channel::<SegmentPreallocation>();
        let answers = queue.clone();
        let ahead = std::thread::Builder::new().name("wal-ahead".into()).spawn(move || {
            while let Ok(mut preparation) = preparations.recv() {
                // If the writer is gone, the file is not needed any more.
                let _ = answers.unbounded_send(WriterMessage::Prepared(preparation.run()));
            }
        })?;
        let shared = Arc::new(WalWriterStatus::default());
        let driver =
            GroupCommitLoop::new(wal, messages, shared.clone(), Preallocator::Thread(prepare));
        let main = std::thread::Builder::new().name("wal".into()).spawn(move || {
            futures::executor::block_on(driver.run(|pause| {
                if pause == WriterPause::Retry {
                    // This thread has nothing else to do while the disk is full.
                    std::thread::sleep(RETRY_PAUSE);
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

    /// Drives the log by the returned future, without a thread; `pause` says how long to wait.
    /// Dropping the future is a crash: callbacks that have not run never will.
    pub fn task<P, F>(wal: Wal, pause: P) -> (Self, impl Future<Output = ()> + Send + 'static)
    where
        P: FnMut(WriterPause) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (queue, messages) = unbounded();
        let shared = Arc::new(WalWriterStatus::default());
        let driver = GroupCommitLoop::new(wal, messages, shared.clone(), Preallocator::Inline);
        let writer = Self(Arc::new(WalWriterHandle { queue, shared, threads: Mutex::default() }));
        (writer, driver.run(pause))
    }

    /// Queues records; `done` runs on the driver, in the order of the calls. After
    /// [`Writer::close`] it runs here, with an error.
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

    /// Requests that wait or are under way.
    pub fn queued(&self) -> usize {
        self.0.shared.queued.load(Ordering::Relaxed)
    }

    /// What was done so far: requests against flushes says how well they share them.
    pub fn stats(&self) -> LogStats {
        self.0.shared.counters.read()
    }

    /// Why nothing is acknowledged, for people; empty while the log can be written.
    pub fn storage_problem(&self) -> String {
        self.0.shared.problem.lock().clone()
    }

    /// What is wrong and stops nothing, for people: no reason to refuse anything or to step aside.
    pub fn warning(&self) -> String {
        self.0.shared.warning.lock().clone()
    }

    /// Finishes what is queued, then ends the driver and joins its threads. Afterwards every
    /// submit fails. What a full disk holds back fails too. Must not be called by a callback.
    pub fn close(&self) {
        let _ = self.0.queue.unbounded_send(WriterMessage::Close);
        for thread in self.0.threads.lock().drain(..) {
            // A panic of the driver has been reported by the thread itself.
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
        P: FnMut(WriterPause) -> F + Send + 'static,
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
        // Ends the other thread, before the lock of the directory could be taken again.
        self.messages.close();
    }

    /// Waits for something to do and takes all there is; `false` at the end.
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

    /// Makes one batch durable, however long the disk is full; the error is final.
    async fn commit<P, F>(
        &mut self,
        wal: &mut Wal,
        mut batch: VecDeque<WriteRequest>,
        pause: &mut P,
    ) -> Result<(), String>
    where
        P: FnMut(WriterPause) -> F,
        F: Future<Output = ()>,
    {
        loop {
            let records: Vec<RaftLogRecord> =
                batch.iter().flat_map(|request| request.records.iter().cloned()).collect();
            let outcome = match wal.write_group(&records) {
                Ok(()) => {
                    pause(WriterPause::Sync).await;
                    let begun = Instant::now();
                    let synced = wal.sync_group();
                    self.shared.counters.record_flush(begun.elapsed());
                    synced
                }
                Err(error) => Err(error),
            };
            match outcome {
                Ok(()) => {
                    self.shared.counters.record_durable(batch.len(), wal.written_bytes());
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
                        RETRY_PAUSE.as_millis()
                    ));
                    self.write_purges_first(wal, &mut batch);
                    self.set_warning(wal.warning().unwrap_or_default());
                    if batch.is_empty() {
                        // All of it was written after all: nothing is held any more.
                        self.set_problem("");
                        return Ok(());
                    }
                    if self.closing {
                        for request in batch.into_iter().rev() {
                            self.waiting.push_front(request);
                        }
                        return Err(format!("{error}, and the log is being closed"));
                    }
                    pause(WriterPause::Retry).await;
                    while let Some(Some(message)) = self.messages.next().now_or_never() {
                        self.handle_message(message, wal);
                    }
                }
                Err(error) => {
                    // Kept, so that they fail in order, ahead of what waits.
                    for request in batch.into_iter().rev() {
                        self.waiting.push_front(request);
                    }
                    return Err(error.to_string());
                }
            }
        }
    }

    /// Writes the purge marks among what is held: they make room. Only marks of entries that are
    /// durable already may pass the entries before them.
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
                self.shared.counters.record_durable(1, wal.written_bytes());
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

    /// The disk has failed: nothing that waits or comes later is ever acknowledged.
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
