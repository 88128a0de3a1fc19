//! Handles Ctrl-C and SIGTERM by ending the faults early, so that the suite can still remove its
//! test cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::error::Result;

static HAS_COME: AtomicBool = AtomicBool::new(false);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// From now on the signals do not end the process. It needs a runtime.
pub fn listen() -> Result {
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind)?;
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                HAS_COME.store(true, Ordering::Relaxed);
                eprintln!("interrupted: the suite removes its lab first");
            }
        });
    }
    Ok(())
}

pub fn has_come() -> bool {
    HAS_COME.load(Ordering::Relaxed)
}

/// Sleeps for `span`, or until an interrupt.
pub fn sleep(span: Duration) {
    let until = Instant::now() + span;
    while let Some(left) = until.checked_duration_since(Instant::now()).filter(|_| !has_come()) {
        std::thread::sleep(left.min(POLL_INTERVAL));
    }
}
