//! Writes log lines to standard error without blocking the task that logs, because standard error
//! may be a file on a stalled disk.
//!
//! A dedicated thread writes the lines from a bounded queue. Lines that do not fit are dropped, and
//! their number is logged when writing resumes.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use tracing_subscriber::fmt::MakeWriter;

/// Maximum number of queued log lines, which take a few megabytes at most.
const MAX_QUEUED_LINES: usize = 8_192;
/// How long the process waits at exit for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

enum LogQueueItem {
    Line(Vec<u8>),
    /// A flush request, which is acknowledged once all earlier lines are written.
    Flush(SyncSender<()>),
}

/// A non-blocking writer that queues log lines for the writer thread.
#[derive(Clone, Debug)]
pub(super) struct QueuedLogWriter {
    queue: SyncSender<LogQueueItem>,
    dropped: Arc<AtomicU64>,
}

impl QueuedLogWriter {
    /// Starts the thread that writes the queued lines to `to`.
    pub(super) fn new(to: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, entries) = sync_channel(MAX_QUEUED_LINES);
        let dropped = Arc::new(AtomicU64::new(0));
        let lines = Self { queue, dropped: Arc::clone(&dropped) };
        let work = move || write_forever(&entries, &dropped, to);
        std::thread::Builder::new().name("log".to_owned()).spawn(work)?;
        Ok(lines)
    }
}

fn write_forever(entries: &Receiver<LogQueueItem>, dropped: &AtomicU64, mut to: impl Write) {
    while let Ok(entry) = entries.recv() {
        // Write errors are ignored, because a logging failure must not stop the process.
        match entry {
            LogQueueItem::Line(line) => drop(to.write_all(&line)),
            LogQueueItem::Flush(done) => drop(done.send(())),
        }
        let lost = dropped.swap(0, Ordering::Relaxed);
        if lost > 0 {
            drop(writeln!(
                to,
                "{lost} log lines were dropped, because they could not be written fast enough"
            ));
        }
    }
}

impl Write for QueuedLogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.queue.try_send(LogQueueItem::Line(line.to_vec())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for QueuedLogWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

/// A guard that waits, when it is dropped, for the queued log lines to be written.
#[derive(Debug)]
pub(super) struct LogFlushGuard(pub(super) QueuedLogWriter);

impl Drop for LogFlushGuard {
    fn drop(&mut self) {
        let (done, written) = sync_channel(1);
        if self.0.queue.try_send(LogQueueItem::Flush(done)).is_ok() {
            let _ = written.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::mpsc::{Sender, channel};

    /// A disk that writes a line when it is told to.
    struct Slow(Receiver<()>, Sender<String>);

    impl Write for Slow {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.recv().map_err(io::Error::other)?;
            self.1.send(String::from_utf8_lossy(line).into_owned()).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn whoever_logs_never_waits_and_what_is_dropped_is_counted() {
        let ((go, gate), (tell, written)) = (channel(), channel());
        let mut lines = QueuedLogWriter::new(Slow(gate, tell)).unwrap();
        for at in 0..MAX_QUEUED_LINES + 100 {
            lines.write_all(format!("line {at}\n").as_bytes()).unwrap();
        }
        for _ in 0..MAX_QUEUED_LINES + 100 {
            go.send(()).unwrap();
        }
        assert_eq!(written.recv().unwrap(), "line 0\n");
        let said: Vec<_> = written.iter().take(MAX_QUEUED_LINES).collect();
        assert!(said.iter().any(|line| line.contains("dropped")), "{:?}", said.first());
    }
}
