//! Files kept open for the moment in which the process can open no other.
//!
//! A directory must be synced after a rename, and an error there ends the log for good. So the log needs
//! a file exactly when connections, or other programs, have taken all of them. A few files that are open
//! for nothing are closed then, one for each call that finds none.

use std::fs::File;
use std::io;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;

/// The log's writer, a snapshot and the identity may need one each at the same time, and a directory
/// beside it.
const SPARE_COUNT: usize = 8;
/// Between two attempts: others close their files meanwhile.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Attempts of a call whose caller can wait and come again: two seconds.
const MAX_OPEN_ATTEMPTS: u32 = 100;
/// A warning comes after so many attempts.
const ATTEMPTS_PER_WARNING: u32 = 500;

static SPARE_FILES: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Opens the spare files that are missing.
fn refill_spares() {
    let mut kept = SPARE_FILES.lock();
    while kept.len() < SPARE_COUNT {
        let Ok(file) = File::open("/dev/null") else { return };
        kept.push(file);
    }
}

/// Runs `open`, which opens a file and does nothing else that must not be repeated. Where the process has
/// no file left, gives a spare one back and tries again, for two seconds at most.
pub(super) fn open_with_retries<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    retry_open(MAX_OPEN_ATTEMPTS, open)
}

/// As [`opening`], for as long as it takes: what was done before cannot be undone, and to give up would
/// end the log.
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
                // Another thread may be faster at taking what this one gave back.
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
