//! Reads this machine's clocks. Other code receives [`ClockReading`] values, so that tests can
//! supply their own.
//!
//! `std::time::Instant` and tokio use `CLOCK_MONOTONIC`, which stops during a suspend and would
//! make a lease last too long. Leases therefore use both `CLOCK_BOOTTIME`, which keeps running, and
//! `CLOCK_MONOTONIC_RAW`, which is not slewed, and take the larger elapsed time.

use std::time::{SystemTime, UNIX_EPOCH};

use regent_core::agent::idle_polling::{STANDBY_IDLE_INTERVAL, TICK_INTERVAL};
use regent_core::time::{ClockReading, Micros, WallMs};
use rustix::time::{ClockId, Timespec, clock_gettime};

/// A source of time, which tests and simulations can replace.
pub trait Clock: Send + Sync + 'static {
    /// Reads `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC_RAW`, the two clocks that time leases.
    fn now(&self) -> ClockReading;
    /// Returns the wall-clock time, which is never used to time a lease.
    fn wall(&self) -> WallMs;
    /// Returns the id of the machine's current boot, or `None` if it is unknown.
    fn boot(&self) -> Option<String> {
        boot_id().ok()
    }
}

/// The clocks of the kernel this process runs on.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> ClockReading {
        regent_faults::apply_clock_fault(ClockReading {
            boottime_us: micros(clock_gettime(ClockId::Boottime)),
            raw_us: micros(clock_gettime(ClockId::MonotonicRaw)),
        })
    }

    fn wall(&self) -> WallMs {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let ahead_ms = regent_faults::injected_clock().map_or(0, |clock| clock.wall_offset_ms);
        WallMs(u64::try_from(since.as_millis()).unwrap_or(u64::MAX).saturating_add_signed(ahead_ms))
    }
}

fn micros(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000)
}

/// Returns the kernel's boot id. Clock readings from different boots must never be compared.
///
/// # Errors
/// Fails if `/proc` is missing or unreadable.
pub fn boot_id() -> std::io::Result<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(text.trim().to_owned())
}

/// Returns the time since the last wall-clock instant at which all idle agents of `service` report
/// together, so that their renewals share one Raft log entry. A wrong wall clock only costs CPU
/// time.
pub fn time_since_report_tick(service: &str, wall: WallMs) -> Micros {
    /// Spacing of the reporting instants. It is coarse enough that a coordinator wakes once for
    /// many packets, and fine enough to keep bursts short.
    const STEP_US: u64 = TICK_INTERVAL.0 / 2;
    let mix = |sum: u64, byte| (sum ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let ahead_us = (service.bytes().fold(0, mix) >> 32) * STEP_US;
    Micros(wall.0.wrapping_mul(1_000).wrapping_add(ahead_us) % STANDBY_IDLE_INTERVAL.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_reports_at_eight_instants_with_similar_shares() {
        let mut counts = std::collections::BTreeMap::new();
        for number in 0..1_000 {
            let since =
                time_since_report_tick(&format!("orders-{number}"), WallMs(1_800_000_000_000));
            *counts.entry(since.0).or_insert(0) += 1;
        }
        assert!(counts.len() == 8 && counts.values().all(|count| *count < 200), "{counts:?}");
    }

    #[test]
    fn both_clocks_move_forward_and_are_in_microseconds() {
        let clock = SystemClock;
        let (first, wall) = (clock.now(), std::time::Instant::now());
        while wall.elapsed().as_millis() < 2 {
            std::hint::spin_loop();
        }
        let passed = clock.now().since(first);
        assert!(passed.0 >= 1_900, "{passed}");
        assert!(passed.0 < 60_000_000, "{passed}");
        assert!(clock.wall().0 > 1_600_000_000_000);
    }

    #[test]
    fn a_boot_has_a_name() {
        assert_eq!(boot_id().expect("linux").len(), 36);
    }
}
