//! Reads the two clocks that time leases: `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC_RAW`.
//!
//! The agent sends the fencer its deadlines as absolute readings of these clocks, within one boot
//! of the machine. Do not use `Instant` here: it stops while the machine is suspended, so a primary
//! could resume and keep running after its lease had expired.

use regent_core::time::ClockReading;
use rustix::time::{ClockId, Timespec, clock_gettime};

/// Reads `CLOCK_BOOTTIME` and then `CLOCK_MONOTONIC_RAW`, in microseconds.
pub fn now() -> ClockReading {
    regent_faults::apply_clock_fault(ClockReading {
        boottime_us: timespec_to_micros(clock_gettime(ClockId::Boottime)),
        raw_us: timespec_to_micros(clock_gettime(ClockId::MonotonicRaw)),
    })
}

fn timespec_to_micros(time: Timespec) -> u64 {
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000)
}

/// Converts microseconds to a `Timespec` for system calls.
pub(crate) fn micros_to_timespec(us: u64) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(us / 1_000_000).unwrap_or(i64::MAX),
        tv_nsec: i64::try_from((us % 1_000_000) * 1_000).unwrap_or(0),
    }
}

/// Returns the kernel's id for the current boot. Clock readings, pids and process start times from
/// different boots must never be compared.
///
/// # Errors
/// Fails if `/proc` is not mounted or not readable.
pub fn boot_id() -> std::io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}
