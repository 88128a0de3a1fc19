//! How seldom an agent probes and reports while nothing happens (protocol.md Q).
//!
//! ```text
//!   beat               0         290       580       870       1160 ms
//!   calm, any role     report    report    report    report    report
//!   resting primary    report              report              report     each with a renewal
//!   resting standby    report                                  report     each eighth with a renewal
//!                      ping      ping      ping      ping      ping       to the primary's server
//! ```
//! A resting agent reports news and doubts at once. So the leader may take its silence for "no change".

use super::messages::Instruction;
use crate::lease::holder::{Pace, RARE_INTERVAL};
use crate::role::Order;
use crate::time::Micros;

/// After this long without a word an agent is silent: even a calm one has missed two reports. Goal of
/// the whole failover of a silent host: 0.9 s.
pub const SILENT_AFTER: Micros = Micros::from_ms(600);
/// An agent is calm after this long without news, and rests after this long without a doubt.
pub const CALM_AFTER: Micros = Micros::from_ms(2_000);

/// A little less than the default interval of renewals, so that each renewal finds a report to go with.
pub const BEAT: Micros = Micros::from_ms(290);
/// Between two reports of a resting primary whose certificates can stand in for its lease.
pub const PRIMARY_REST: Micros = Micros(2 * BEAT.0);
/// Between two reports of a resting standby.
pub const STANDBY_REST: Micros = Micros(4 * BEAT.0);
/// Between two test commits, and between two logins, of a resting primary: 27,100 of each a day.
pub const TEST_EVERY: Micros = Micros(11 * BEAT.0);
/// A report and its renewal wait so long for a query of the server that is late.
pub const GRACE: Micros = Micros::from_ms(60);
/// Q2: a standby reports a ping that the primary has not answered within this time.
pub const PING_WITHIN: Micros = Micros::from_ms(120);
/// Q3: a resting agent must answer the leader's call within this time.
pub const CALL_WITHIN: Micros = Micros::from_ms(180);
/// The nodes may hold the renewal of a resting agent back for so long, to put more of them into one entry.
pub const RENEWAL_WAITS: Micros = Micros::from_ms(100);
/// Q5: a renewal is late when the newest acknowledged one was sent so long ago.
pub const RENEWAL_LATE: Micros = Micros::from_ms(850);

// The leader hears of a calm agent in time although one of its reports is a whole interval late.
const _: () = assert!(2 * BEAT.0 <= SILENT_AFTER.0);
// A rare renewal goes with each eighth report.
const _: () = assert!(8 * STANDBY_REST.0 + GRACE.0 == RARE_INTERVAL.0);
// A silent primary is found as early as if each agent reported at each beat.
const _: () = assert!(BEAT.0 + PING_WITHIN.0 + CALL_WITHIN.0 <= SILENT_AFTER.0);
const _: () = assert!(PRIMARY_REST.0 + GRACE.0 + RENEWAL_WAITS.0 < RENEWAL_LATE.0);

/// How often an agent probes and reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tempo {
    /// At its configured interval: it has had news lately.
    #[default]
    Busy,
    /// At each beat.
    Calm,
    /// It reports at this interval, and its probes start no process.
    Rest(Micros),
}

impl Tempo {
    /// The tempo at these times after the last news and the last doubt. `rest_ms` is that of the instruction.
    pub fn of(since_news: Micros, since_doubt: Micros, rest_ms: u64) -> Self {
        if since_news < CALM_AFTER {
            Self::Busy
        } else if since_doubt < CALM_AFTER || rest_ms == 0 {
            Self::Calm
        } else {
            Self::Rest(Micros::from_ms(rest_ms).clamp(BEAT, STANDBY_REST))
        }
    }

    /// The interval of a resting agent's reports.
    pub const fn rest(self) -> Option<Micros> {
        match self {
            Self::Rest(every) => Some(every),
            Self::Busy | Self::Calm => None,
        }
    }

    /// The value of [`crate::role::observe::Observation::rest_ms`].
    pub fn rest_ms(self) -> u64 {
        self.rest().map_or(0, Micros::as_ms)
    }

    /// Between two reports of an agent that is configured to report each `every`.
    pub const fn report_every(self, every: Micros) -> Micros {
        match self {
            Self::Busy => every,
            Self::Calm => interval(every),
            Self::Rest(every) => every,
        }
    }

    /// The pace of renewals, for an agent that renews at `awake` unless it leaves out beats.
    pub fn pace(self, awake: Pace) -> Pace {
        match (self, awake) {
            (Self::Rest(every), Pace::Usual | Pace::Idle) if every > BEAT => {
                Pace::Seldom(every.saturating_add(GRACE))
            }
            _ => awake,
        }
    }

    /// The same, with as few renewals and comparisons of clocks as the instruction allows.
    pub fn pace_as_told(self, awake: Pace, told: &Instruction) -> Pace {
        match self.pace(awake) {
            Pace::Seldom(wait) if told.renews_rarely => Pace::Rare(wait),
            Pace::Seldom(wait) if told.compares_rarely => Pace::Unproving(wait),
            pace => pace,
        }
    }
}

/// The interval of a calm agent that otherwise reports each `every`.
pub const fn interval(every: Micros) -> Micros {
    let slower = every.0.saturating_add(every.0 / 2);
    if every.0 >= BEAT.0 {
        every
    } else if slower > BEAT.0 {
        BEAT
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
