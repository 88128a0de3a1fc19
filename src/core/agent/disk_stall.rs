//! When a primary in lease mode stops renewing its lease because its disk has stalled.
//!
//! ```text
//! the disk stalls    last renewal    the leader gives the disk up    the lease has lapsed
//!       |─────────────────|───────────────────|──────────────────────────────|
//!                         |────────────────────── ttl ───────────────────────|
//! ```
//! Another instance may write once the lease has lapsed. A primary that renewed until the leader gives its
//! disk up would delay that by most of a ttl.
//!
//! A disk that recovers before that must cost nothing: the lease has to outlast the leader's decision. With a
//! short ttl it cannot, and the primary renews as always.

use super::right::CLIENT_LOCKOUT_LEAD;
use crate::lease::holder::RenewalRate;
use crate::time::{ClockReading, Micros};

/// How long the leader's decision may take to reach the log.
const DECIDED_WITHIN: Micros = Micros::from_ms(200);
/// How long the first renewal after the rest may take to be acknowledged.
const RENEWED_WITHIN: Micros = Micros::from_ms(50);

/// How a primary renews whose stalled disk counts as dead at `dead`: `lease` is the end of the right that it
/// has, `renewed` the end of the one that it would have by a renewal sent at `now`.
pub fn renewal_schedule_for_stall(
    dead: Option<ClockReading>,
    lease: Option<ClockReading>,
    renewed: ClockReading,
    now: ClockReading,
) -> RenewalRate {
    let (Some(dead), Some(lease)) = (dead, lease) else { return RenewalRate::Usual };
    let decided = dead.plus(DECIDED_WITHIN);
    let needed = decided.plus(RENEWED_WITHIN).plus(CLIENT_LOCKOUT_LEAD);
    if !now.is_before(decided) {
        RenewalRate::Usual
    } else if needed.is_before(lease) {
        RenewalRate::Rest(decided)
    } else if needed.is_before(renewed) {
        RenewalRate::Soon
    } else {
        RenewalRate::Usual
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_grows_old_only_if_it_outlasts_the_decision_and_only_until_then() {
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        let rest = RenewalRate::Rest(at(4_250));
        for (stalled, lease, renewed, now, want) in [
            (None, Some(9_000), 9_000, 1_500, RenewalRate::Usual),
            (Some(1_000), None, 9_000, 1_500, RenewalRate::Usual),
            // 3.05 s, the way of the decision, a renewal, and the time to shut clients out.
            (Some(1_000), Some(4_500), 4_700, 2_200, RenewalRate::Usual),
            (Some(1_000), Some(4_500), 4_701, 2_201, RenewalRate::Soon),
            (Some(1_000), Some(4_701), 4_750, 2_250, rest),
            (Some(1_000), Some(4_701), 6_749, 4_249, rest),
            (Some(1_000), Some(4_701), 6_750, 4_250, RenewalRate::Usual),
        ] {
            let pace = renewal_schedule_for_stall(
                stalled.map(|ms| at(ms + 3_050)),
                lease.map(at),
                at(renewed),
                at(now),
            );
            assert_eq!(pace, want, "{stalled:?} {lease:?} {now}");
        }
    }
}
