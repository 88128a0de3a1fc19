//! Feeds a watchdog device, which resets the machine if the fencer stalls. This backs up the fencer
//! liveness assumption (A3).
//!
//! While a server runs, the fencer feeds the watchdog only until one watchdog timeout before the
//! lease deadline. If the fencer is then stopped or no longer scheduled, the machine is reset by
//! the time the deadline passes.
//!
//! The operator must already have set the device's timeout to the value given in the options.
//! Setting it here would need an ioctl, and the default of a device that nobody configured should
//! not be trusted.
//!
//! If the fencer is killed, the watchdog keeps counting down. The agent must launch a new fencer
//! within the timeout, so that feeding resumes. Otherwise the machine is reset even though no
//! server is running.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

use regent_core::time::ClockReading;

use crate::lease::FencerLease;
use crate::options::WatchdogOptions;

/// Number of times that the watchdog is fed during one watchdog timeout.
const FEEDS_PER_TIMEOUT: u64 = 4;

/// An open watchdog device. Dropping this value without calling `Watchdog::close` deliberately
/// leaves the countdown running, so that a failed fencer still causes a reset.
pub(crate) struct Watchdog {
    file: File,
    timeout_us: u64,
    last_fed_at_us: Option<u64>,
}

impl Watchdog {
    pub(crate) fn open(options: &WatchdogOptions) -> io::Result<Self> {
        // Open for reading as well, so that opening a FIFO (used in tests) does not block until a
        // reader appears.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(nix::fcntl::OFlag::O_NONBLOCK.bits())
            .open(&options.path)
            .or_else(|_| OpenOptions::new().write(true).open(&options.path))?;
        let timeout_us = options.timeout_ms.max(1).saturating_mul(1000);
        Ok(Self { file, timeout_us, last_fed_at_us: None })
    }

    /// Feeds the watchdog if the feeding interval has elapsed, and returns the microseconds until
    /// the next call is due.
    ///
    /// While managed processes are `alive`, the watchdog is not fed if the lease has expired or has
    /// less than one watchdog timeout left. If no process is alive, nothing can outlive the
    /// deadline, so feeding is always allowed.
    pub(crate) fn feed_if_due(
        &mut self,
        lease: &FencerLease,
        alive: bool,
        now: ClockReading,
    ) -> u64 {
        let every = self.timeout_us / FEEDS_PER_TIMEOUT;
        let since = self.last_fed_at_us.map(|at| now.boottime_us.saturating_sub(at));
        if since.is_some_and(|since| since < every) {
            return every - since.unwrap_or(0);
        }
        let allowed =
            !alive || lease.remaining_us(now).is_none_or(|left_us| left_us >= self.timeout_us);
        if allowed && !(alive && lease.status().fired) && self.file.write_all(b"\0").is_ok() {
            self.last_fed_at_us = Some(now.boottime_us);
        }
        every
    }

    /// Disables the watchdog during a clean shutdown. Writing the magic character `V` before
    /// closing the device tells the driver to stop the countdown.
    pub(crate) fn close(mut self) {
        let _ = self.file.write_all(b"V");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::wire::FencerDeadline;
    use regent_core::id::{Epoch, RenewalNumber};

    #[test]
    fn it_is_fed_until_its_timeout_before_the_deadline_and_closed_by_the_magic_byte() {
        let path = std::env::temp_dir().join(format!("regent-watchdog-{}", std::process::id()));
        std::fs::write(&path, b"").unwrap();
        let options = WatchdogOptions { path: path.clone(), timeout_ms: 100 };
        let mut watchdog = Watchdog::open(&options).unwrap();
        let mut lease = FencerLease::default();
        let until = ClockReading::at_us(1_000_000);
        lease.arm(&FencerDeadline { epoch: Epoch::NONE, number: RenewalNumber(0), until }).unwrap();
        for us in (0..2_000_000).step_by(5_000) {
            watchdog.feed_if_due(&lease, true, ClockReading::at_us(us));
        }
        assert_eq!(watchdog.last_fed_at_us, Some(900_000));
        watchdog.feed_if_due(&lease, false, ClockReading::at_us(2_000_000));
        assert_eq!(watchdog.last_fed_at_us, Some(2_000_000));
        watchdog.close();
        let bytes = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!((bytes.len(), bytes.last()), (37 + 1 + 1, Some(&b'V')));
    }
}
