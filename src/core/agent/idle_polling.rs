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
use crate::lease::holder::{IDLE_STANDBY_RENEW_INTERVAL, RenewalRate};
use crate::role::DesiredRole;
use crate::time::Micros;

/// After this long without a word an agent is silent: even a calm one has missed two reports. Goal of
/// the whole failover of a silent host: 0.9 s.
pub const SILENT_AFTER: Micros = Micros::from_ms(600);
/// An agent is calm after this long without news, and rests after this long without a doubt.
pub const IDLE_AFTER: Micros = Micros::from_ms(2_000);

/// A little less than the default interval of renewals, so that each renewal finds a report to go with.
pub const TICK_INTERVAL: Micros = Micros::from_ms(290);
/// Between two reports of a resting primary whose certificates can stand in for its lease.
pub const PRIMARY_IDLE_INTERVAL: Micros = Micros(2 * TICK_INTERVAL.0);
/// Between two reports of a resting standby.
pub const STANDBY_IDLE_INTERVAL: Micros = Micros(4 * TICK_INTERVAL.0);
/// Between two test commits, and between two logins, of a resting primary: 27,100 of each a day.
pub const IDLE_TEST_INTERVAL: Micros = Micros(11 * TICK_INTERVAL.0);
/// A report and its renewal wait so long for a query of the server that is late.
pub const LATE_QUERY_GRACE: Micros = Micros::from_ms(60);
/// Q2: a standby reports a ping that the primary has not answered within this time.
pub const PING_WITHIN: Micros = Micros::from_ms(120);
/// Q3: a resting agent must answer the leader's call within this time.
pub const WAKE_UP_TIMEOUT: Micros = Micros::from_ms(180);
/// The nodes may hold the renewal of a resting agent back for so long, to put more of them into one entry.
pub const RENEWAL_BATCH_DELAY: Micros = Micros::from_ms(100);
/// Q5: a renewal is late when the newest acknowledged one was sent so long ago.
pub const RENEWAL_LATE_AFTER: Micros = Micros::from_ms(850);

// The leader hears of a calm agent in time although one of its reports is a whole interval late.
const _: () = assert!(2 * TICK_INTERVAL.0 <= SILENT_AFTER.0);
// A rare renewal goes with each eighth report.
const _: () =
    assert!(8 * STANDBY_IDLE_INTERVAL.0 + LATE_QUERY_GRACE.0 == IDLE_STANDBY_RENEW_INTERVAL.0);
// A silent primary is found as early as if each agent reported at each beat.
const _: () = assert!(TICK_INTERVAL.0 + PING_WITHIN.0 + WAKE_UP_TIMEOUT.0 <= SILENT_AFTER.0);
const _: () = assert!(
    PRIMARY_IDLE_INTERVAL.0 + LATE_QUERY_GRACE.0 + RENEWAL_BATCH_DELAY.0 < RENEWAL_LATE_AFTER.0
);

/// How often an agent probes and reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PollingMode {
    /// At its configured interval: it has had news lately.
    #[default]
    Busy,
    /// At each beat.
    Idle,
    /// It reports at this interval, and its probes start no process.
    Rest(Micros),
}

impl PollingMode {
    /// The tempo at these times after the last news and the last doubt. `rest_ms` is that of the instruction.
    pub fn choose(since_news: Micros, since_doubt: Micros, rest_ms: u64) -> Self {
        if since_news < IDLE_AFTER {
            Self::Busy
        } else if since_doubt < IDLE_AFTER || rest_ms == 0 {
            Self::Idle
        } else {
            Self::Rest(Micros::from_ms(rest_ms).clamp(TICK_INTERVAL, STANDBY_IDLE_INTERVAL))
        }
    }

    /// The interval of a resting agent's reports.
    pub const fn idle_polling_interval(self) -> Option<Micros> {
        match self {
            Self::Rest(every) => Some(every),
            Self::Busy | Self::Idle => None,
        }
    }

    /// The value of [`crate::role::observe::Observation::rest_ms`].
    pub fn idle_polling_interval_ms(self) -> u64 {
        self.idle_polling_interval().map_or(0, Micros::as_ms)
    }

    /// Between two reports of an agent that is configured to report each `every`.
    pub const fn report_interval(self, every: Micros) -> Micros {
        match self {
            Self::Busy => every,
            Self::Idle => idle_report_interval(every),
            Self::Rest(every) => every,
        }
    }

    /// The pace of renewals, for an agent that renews at `awake` unless it leaves out beats.
    pub fn renewal_schedule(self, awake: RenewalRate) -> RenewalRate {
        match (self, awake) {
            (Self::Rest(every), RenewalRate::Usual | RenewalRate::Idle)
                if every > TICK_INTERVAL =>
            {
                RenewalRate::Seldom(every.saturating_add(LATE_QUERY_GRACE))
            }
            _ => awake,
        }
    }

    /// The same, with as few renewals and comparisons of clocks as the instruction allows.
    pub fn instructed_renewal_schedule(
        self,
        awake: RenewalRate,
        instruction: &Instruction,
    ) -> RenewalRate {
        match self.renewal_schedule(awake) {
            RenewalRate::Seldom(wait) if instruction.renews_rarely => RenewalRate::Rare(wait),
            RenewalRate::Seldom(wait) if instruction.compares_clocks_rarely => {
                RenewalRate::Unproving(wait)
            }
            schedule => schedule,
        }
    }
}

/// The interval of a calm agent that otherwise reports each `every`.
pub const fn idle_report_interval(every: Micros) -> Micros {
    let slower = every.0.saturating_add(every.0 / 2);
    if every.0 >= TICK_INTERVAL.0 {
        every
    } else if slower > TICK_INTERVAL.0 {
        TICK_INTERVAL
    } else {
        Micros(slower)
    }
}

/// Whether an agent under this order holds no role and expects none, so that its session may idle.
pub const fn allows_idle_session(order: &DesiredRole) -> bool {
    matches!(order, DesiredRole::Follow { .. } | DesiredRole::Quarantined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calm_slows_a_short_interval_by_half_and_never_a_long_one() {
        for (every, calm) in [(20, 30), (100, 150), (200, 290), (290, 290), (5_000, 5_000)] {
            assert_eq!(idle_report_interval(Micros::from_ms(every)), Micros::from_ms(calm));
        }
    }
}
