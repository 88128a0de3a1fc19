//! The agent state file. Each change is atomic, and is fsynced before the agent acts on it.
//!
//! A stalled disk must not block the agent, so a dedicated thread writes the file and the main loop
//! waits only briefly. A write that times out counts as not done: the next change starts from the
//! previous state and overwrites it.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::AgentState;
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_engine::is_local_resource_error;
use regent_fencer::two_slot;

const FILE: &str = "notebook";
/// How long the main loop waits for one write. This is enough for a busy disk, and short enough
/// that renewals, deadlines and reports stay on time, because a lease lasts seconds.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// Write timeout before the main loop starts, when a slow write delays nothing else.
const STARTUP_WRITE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Opens a spare file descriptor, which is closed to free a slot when the state file cannot be
/// opened.
fn open_spare_fd() -> Option<File> {
    File::open("/dev/null").ok()
}

/// The agent state file, with its current content and its writer thread.
#[derive(Debug)]
pub struct AgentStateFile {
    writer: StateFileWriter,
    write_timeout: Duration,
    /// The state that was last loaded or successfully stored.
    pub state: AgentState,
}

impl AgentStateFile {
    /// Reads the agent state file. If there is none, starts with an empty state and a random disk
    /// id.
    ///
    /// # Errors
    /// The directory cannot be created, or the file is unreadable or corrupt. The agent then does
    /// not know its durable promises, and must not guess them.
    pub fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let state = match two_slot::read(dir, FILE)? {
            Some(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other)?,
            None => AgentState { disk: rand::random(), ..AgentState::default() },
        };
        let dir = dir.to_owned();
        let mut spare = open_spare_fd();
        let writer = StateFileWriter::new(move |bytes| {
            // A durable promise must not have to wait until another program frees file descriptors.
            let written = match two_slot::write(&dir, FILE, bytes) {
                Err(error) if is_local_resource_error(&error) && spare.take().is_some() => {
                    two_slot::write(&dir, FILE, bytes)
                }
                written => written,
            };
            spare = spare.take().or_else(self::open_spare_fd);
            written
        })?;
        Ok(Self { writer, write_timeout: STARTUP_WRITE_TIMEOUT, state })
    }

    /// Switches to the short write timeout, so that a stalled disk causes an error instead of
    /// blocking the main loop.
    pub fn use_short_timeout(&mut self) {
        self.write_timeout = WRITE_TIMEOUT;
    }

    /// Applies `change` to the state, and returns once the result is durable.
    ///
    /// # Errors
    /// The write failed or timed out. The state in memory is then unchanged, and the disk has
    /// either the old or the new state.
    pub fn update_durably<T>(
        &mut self,
        change: impl FnOnce(&mut AgentState) -> T,
    ) -> io::Result<T> {
        let mut book = self.state.clone();
        let result = change(&mut book);
        if book != self.state {
            self.store(book)?;
        }
        Ok(result)
    }

    /// Replaces the state, and returns once the new state is durable.
    pub(crate) fn store(&mut self, book: AgentState) -> io::Result<()> {
        let is_fenced =
            book.directive.as_ref().is_some_and(|it| it.order.fence_to_acknowledge().is_some());
        if !(is_fenced && is_rule_disabled(Mutant::PromiseSynced)) {
            self.writer.write(serde_json::to_vec_pretty(&book)?, self.write_timeout)?;
        }
        self.state = book;
        Ok(())
    }

    /// True if a write that timed out is still in progress, so that another write would fail
    /// immediately.
    pub fn is_stalled(&mut self) -> bool {
        self.writer.is_busy()
    }
}

/// Handle to the thread that writes the state file, one record at a time.
#[derive(Debug)]
struct StateFileWriter {
    records: Sender<Vec<u8>>,
    write_results: Mutex<Receiver<io::Result<()>>>,
    /// True if a write timed out and its result has not been received yet.
    has_outstanding_write: bool,
}

impl StateFileWriter {
    fn new(mut write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static) -> io::Result<Self> {
        let (records, inbox) = channel::<Vec<u8>>();
        let (done, written) = channel();
        std::thread::Builder::new().name("notebook".to_owned()).spawn(move || {
            while let Ok(record) = inbox.recv() {
                if done.send(write(&record)).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { records, write_results: Mutex::new(written), has_outstanding_write: false })
    }

    fn is_busy(&mut self) -> bool {
        // The result of the timed-out write does not matter, because the next write overwrites it.
        self.has_outstanding_write = self.has_outstanding_write
            && matches!(self.write_results.lock().try_recv(), Err(TryRecvError::Empty));
        self.has_outstanding_write
    }

    fn write(&mut self, record: Vec<u8>, within: Duration) -> io::Result<()> {
        let late =
            || io::Error::new(ErrorKind::TimedOut, "a write to its disk has not finished in time");
        if self.is_busy() {
            return Err(late());
        }
        let gone = || io::Error::other("the thread that writes the file has exited");
        self.records.send(record).map_err(|_| gone())?;
        let written = self.write_results.lock().recv_timeout(within);
        match written {
            Ok(written) => written,
            Err(RecvTimeoutError::Timeout) => {
                self.has_outstanding_write = true;
                Err(late())
            }
            Err(RecvTimeoutError::Disconnected) => Err(gone()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_was_noted_is_there_after_a_restart_and_damage_is_an_error() {
        let name = format!("regent-notes-{}-{}", std::process::id(), rand::random::<u64>());
        let dir = std::env::temp_dir().join(name);
        let mut notes = AgentStateFile::open(&dir).unwrap();
        let disk = notes.state.disk;
        notes.update_durably(|book| book.boot = 7).unwrap();
        let again = AgentStateFile::open(&dir).unwrap();
        assert_eq!((again.state.boot, again.state.disk), (7, disk));
        std::fs::write(dir.join(FILE), b"{").unwrap();
        assert!(AgentStateFile::open(&dir).is_err());
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_stalled_disk_is_an_error_soon_and_what_comes_after_it_is_written() {
        let (go, gate) = channel::<()>();
        let (tell, kept) = channel();
        let mut writer = StateFileWriter::new(move |record: &[u8]| {
            gate.recv().unwrap();
            tell.send(record.to_vec()).unwrap();
            Ok(())
        })
        .unwrap();
        let soon = Duration::from_millis(20);
        let late = writer.write(b"first".to_vec(), soon).unwrap_err();
        assert_eq!(late.kind(), ErrorKind::TimedOut);
        let begun = std::time::Instant::now();
        assert!(
            writer.write(b"second".to_vec(), STARTUP_WRITE_TIMEOUT).is_err(),
            "it is not waited for again"
        );
        assert!(begun.elapsed() < STARTUP_WRITE_TIMEOUT);
        go.send(()).unwrap();
        assert_eq!(kept.recv().unwrap(), b"first");
        while writer.is_busy() {
            std::thread::yield_now();
        }
        go.send(()).unwrap();
        writer.write(b"third".to_vec(), STARTUP_WRITE_TIMEOUT).unwrap();
        assert_eq!(kept.recv().unwrap(), b"third", "what was refused is never written");
    }
}
