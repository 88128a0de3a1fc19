//! Reserves a few file descriptors, so that the Raft log keeps working when the process runs out of
//! them.
//!
//! A directory must be opened and synced after a rename, and a failure there stops the log
//! permanently. When an open fails for lack of descriptors, one spare is closed and the open is
//! retried.

use std::fs::File;
use std::io;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;

/// Number of reserved descriptors. The log writer, a snapshot and the identity file may each need
/// one for a file and one for a directory at the same time.
const SPARE_COUNT: usize = 8;
/// Delay between attempts when no spare is left, so that other code can close files.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Number of attempts for a caller that can retry later. They take about two seconds.
const MAX_OPEN_ATTEMPTS: u32 = 100;
const ATTEMPTS_PER_WARNING: u32 = 500;

static SPARE_FILES: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Opens spare descriptors until the reserve is full.
fn refill_spares() {
    let mut kept = SPARE_FILES.lock();
    while kept.len() < SPARE_COUNT {
        let Ok(file) = File::open("/dev/null") else { return };
        kept.push(file);
    }
}

/// Runs `open`, which must be safe to repeat. If the process is out of file descriptors, releases a
/// spare and retries for up to two seconds.
pub(super) fn open_with_retries<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    retry_open(MAX_OPEN_ATTEMPTS, open)
}

/// Like [`open_with_retries`], but retries indefinitely. Used when an earlier step cannot be
/// undone, so that giving up would stop the log permanently.
pub(super) fn open_retrying_forever<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    retry_open(u32::MAX, open)
}

fn retry_open<T>(max_attempts: u32, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for attempt in 1..max_attempts {
        match open() {
            Err(error) if is_out_of_files(&error) => {
                if attempt % ATTEMPTS_PER_WARNING == 0 {
                    tracing::warn!(
                        %error,
                        "out of file descriptors; Raft log writes wait until one is free"
                    );
                }
                // Another thread may take the released descriptor first.
                if SPARE_FILES.lock().pop().is_none() {
                    sleep(RETRY_DELAY);
                }
            }
            opened => {
                if attempt == 1 {
                    refill_spares();
                }
                return opened;
            }
        }
    }
    open()
}

fn is_out_of_files(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}
