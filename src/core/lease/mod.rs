//! Lease timing: ensures that a lease holder has stopped before the coordinators can give its lease
//! to another.
//!
//! - `holder` computes until when a holder may act, under the early holder expiry rule (C1).
//! - `node_clock` computes when a coordinator may expire a lease, under the late coordinator expiry
//!   rule (C2), and how long it may advertise the holder, under the bounded staleness rule (C3).
//! - `gate` rejects renewals under the stale renewal rule (C5).
//! - `skew` detects an unreliable clock, under the clock skew rule (C9).
//! - `guard` needs no clock. It rejects late requests by their epoch, under the stale command rule
//!   (S4).
//!
//! ```text
//! holder       first sent renewal n ──ttl·(1−rho)──┬─fence budget─┤   has stopped by here
//! coordinator         applied n ─────────────ttl·(1+rho)──────────────┬─pause margin─┤ may expire
//! ```
//!
//! The holder starts counting earlier and counts a shorter time. The coordinator starts later and
//! counts a longer time. As long as clock rates differ by at most rho (1%), the lease is never
//! expired while its holder still relies on it. The fence budget is the time that the holder needs
//! to stop.
//!
//! Callers pass in a [`ClockReading`], so nothing here reads a clock. All state here is local to
//! one process: the replicated state machine never sees it.

pub mod gate;
pub mod guard;
pub mod holder;
pub mod node_clock;
pub mod skew;

pub use gate::RenewalGate;
pub use guard::EpochGuard;
pub use holder::HolderClock;
pub use node_clock::CoordinatorLeaseTimers;
pub use skew::SkewDetector;

use crate::limits::{CLOCK_PAUSE_MARGIN_MS, MAX_CLOCK_DRIFT_PPM};
use crate::time::{ClockReading, Micros};

const MILLION: u64 = 1_000_000;

/// The safety margins for clock error that all lease timing uses. Production code uses only
/// [`ClockMargins::PRODUCTION`]. Tests use smaller margins to show that they would detect
/// overlapping leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockMargins {
    /// Largest difference in clock rate that leases tolerate, in parts per million. The protocol
    /// calls it rho.
    pub max_drift_ppm: u64,
    /// Longest time for which one host's clock may stop while the others keep running, in
    /// milliseconds.
    pub pause_margin_ms: u64,
}

impl ClockMargins {
    /// The margins of the bounded clock drift assumption (A1): clock rates differ by at most 1%,
    /// and no clock stops for 250 ms or longer.
    pub const PRODUCTION: Self =
        Self { max_drift_ppm: MAX_CLOCK_DRIFT_PPM, pause_margin_ms: CLOCK_PAUSE_MARGIN_MS };

    /// Returns the TTL shortened by the maximum clock drift, `ttl·(1−rho)`, rounded down. This is
    /// how long a renewal may be relied on, under the early holder expiry (C1) and bounded
    /// staleness (C3) rules.
    pub fn shortened_ttl(&self, ttl_ms: u64) -> Micros {
        let ttl = Micros::from_ms(ttl_ms);
        ttl.saturating_sub(Micros(drift_margin_us(ttl.0, self.max_drift_ppm)))
    }

    /// Returns how long a coordinator must wait after a renewal before it expires the lease:
    /// `(ttl + pause_margin)·(1+rho)`, rounded up. This is the late coordinator expiry rule (C2).
    ///
    /// The pause margin is extended for drift too, because a coordinator with a fast clock would
    /// otherwise wait less than `pause_margin` of real time. For example, with a holder that is
    /// slow by rho and paused for 249 ms, and a coordinator that is fast by rho, two leases would
    /// overlap by 1.5 ms.
    pub fn extended_ttl(&self, ttl_ms: u64) -> Micros {
        let time = Micros::from_ms(ttl_ms.saturating_add(self.pause_margin_ms));
        time.saturating_add(Micros(drift_margin_us(time.0, self.max_drift_ppm)))
    }
}

/// Returns `ppm` parts per million of `us` microseconds. It rounds up, so that a drift margin is
/// never too small.
fn drift_margin_us(us: u64, ppm: u64) -> u64 {
    let exact = (u128::from(us) * u128::from(ppm)).div_ceil(u128::from(MILLION));
    u64::try_from(exact).unwrap_or(u64::MAX)
}

/// Returns the time from `earlier` to `now` on whichever of the host's two clocks measured less.
///
/// Code that expires a lease must use this shorter time, so that a clock that jumps ahead cannot
/// expire the lease early. Code that relies on a lease uses the longer time,
/// [`ClockReading::since`].
pub(crate) fn min_elapsed(now: ClockReading, earlier: ClockReading) -> Micros {
    let boot = now.boottime_us.saturating_sub(earlier.boottime_us);
    let raw = now.raw_us.saturating_sub(earlier.raw_us);
    Micros(boot.min(raw))
}

#[cfg(test)]
mod tests;
