//! How seldom an agent speaks while nothing happens. What a node spends on an agent follows the number of
//! packets, and hardly their size.
//!
//! ```text
//!             0         290       580       870 ms
//!   primary   report    report    report    report
//!             renewal   renewal   renewal   renewal      each column is one packet
//!   standby   report    report    report    report
//!             renewal             renewal
//! ```
//! No failure is noticed later for it. News are reported at once, and the leader counts the same silence.

use crate::decide::roles::verdict::SILENT_AFTER;
use crate::role::Order;
use crate::time::Micros;

/// An agent is calm after this long without news.
pub const CALM_AFTER: Micros = Micros::from_ms(2_000);

/// A little less than the default interval of renewals, so that each renewal finds a report to go with.
const LONGEST: Micros = Micros::from_ms(290);

// The leader hears of an agent in time although one of its reports is a whole interval late.
const _: () = assert!(2 * LONGEST.0 <= SILENT_AFTER.0);

/// The interval of a calm agent that otherwise reports each `every`.
pub const fn interval(every: Micros) -> Micros {
    let slower = every.0.saturating_add(every.0 / 2);
    if every.0 >= LONGEST.0 {
        every
    } else if slower > LONGEST.0 {
        LONGEST
    } else {
        Micros(slower)
    }
}

/// Whether an agent under this order holds no role and expects none, so that its session may idle.
pub const fn idles(order: &Order) -> bool {
    matches!(order, Order::Follow { .. } | Order::Quarantined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calm_slows_a_short_interval_by_half_and_never_a_long_one() {
        for (every, calm) in [(20, 30), (100, 150), (200, 290), (290, 290), (5_000, 5_000)] {
            assert_eq!(interval(Micros::from_ms(every)), Micros::from_ms(calm));
        }
    }
}
