//! Decides when a primary in lease mode (asynchronous replication) suspends its lease renewals
//! because its disk has stalled.
//!
//! ```text
//! disk stalls      last renewal      Raft leader declares the disk dead      lease expires
//!      |────────────────|────────────────────────|────────────────────────────────|
//!                       |─────────────────────────── TTL ─────────────────────────|
//! ```
//!
//! Another instance may accept writes only after the lease has expired. If the primary kept
//! renewing until the leader declared its disk dead, the failover would take most of a TTL longer.
//!
//! A disk that recovers before the leader's decision must not cause an outage, so the lease has to
//! outlast that decision. If the TTL is too short for this, the primary renews as usual.

use super::right::CLIENT_LOCKOUT_LEAD_TIME;
use crate::lease::holder::RenewalRate;
use crate::time::{ClockReading, Micros};

/// Time allowed for the Raft leader's decision that the disk is dead to be committed.
const DECIDED_WITHIN: Micros = Micros::from_ms(200);
/// Time allowed for the first lease renewal after the suspension to be acknowledged.
const RENEWED_WITHIN: Micros = Micros::from_ms(50);

/// Returns the lease renewal schedule for a primary whose stalled disk will be considered dead at
/// `dead`.
///
/// `lease` is the end of the current lease, and `renewed` is where the lease would end if a renewal
/// were sent at `now`. Renewals are suspended if the current lease outlasts the leader's decision,
/// and brought forward if one more renewal would achieve that.
pub fn renewal_schedule_for_stall(
    dead: Option<ClockReading>,
    lease: Option<ClockReading>,
    renewed: ClockReading,
    now: ClockReading,
) -> RenewalRate {
    let (Some(dead), Some(lease)) = (dead, lease) else { return RenewalRate::Usual };
    let decided = dead.plus(DECIDED_WITHIN);
    let needed = decided.plus(RENEWED_WITHIN).plus(CLIENT_LOCKOUT_LEAD_TIME);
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
            let schedule = renewal_schedule_for_stall(
                stalled.map(|ms| at(ms + 3_050)),
                lease.map(at),
                at(renewed),
                at(now),
            );
            assert_eq!(schedule, want, "{stalled:?} {lease:?} {now}");
        }
    }
}
