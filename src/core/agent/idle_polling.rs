//! Intervals at which an agent probes its database and reports to the coordinators while nothing
//! changes (protocol.md, section Q).
//!
//! A *busy* agent uses its configured interval. After two seconds without a change it is *idle*,
//! and reports at every tick of 290 ms. If it also sees no sign of a fault, and the coordinators
//! allow it, the agent switches to *idle polling*, in which it may skip ticks:
//!
//! ```text
//!   tick                    0         290       580       870       1160 ms
//!   idle, any role          report    report    report    report    report
//!   idle polling, primary   report              report              report   each with a renewal
//!   idle polling, standby   report                                  report   every eighth with one
//!                           ping      ping      ping      ping      ping     to the primary's server
//! ```
//!
//! During idle polling, an agent reports any change or sign of a fault immediately. The Raft leader
//! can therefore take the absence of a report to mean that nothing has changed.

use super::messages::Instruction;
use crate::lease::holder::{IDLE_STANDBY_RENEW_INTERVAL, RenewalRate};
use crate::role::DesiredRole;
use crate::time::Micros;

/// An agent that has not reported for this long is considered unresponsive: even at one report per
/// tick, it has missed two reports. The value is chosen so that the whole failover of a silent host
/// can take 0.9 s.
pub const AGENT_UNRESPONSIVE_AFTER: Micros = Micros::from_ms(600);
/// An agent becomes idle after this long without a change, and may begin idle polling after this
/// long without a sign of a fault.
pub const IDLE_AFTER: Micros = Micros::from_ms(2_000);

/// The basic interval of an idle agent's probes and reports. It is slightly shorter than the
/// default interval of lease renewals, so that each renewal can be sent together with a report.
pub const TICK_INTERVAL: Micros = Micros::from_ms(290);
/// Interval between the reports of a primary during idle polling. It applies only if the primary
/// could continue in failsafe mode should its lease expire.
pub const PRIMARY_IDLE_INTERVAL: Micros = Micros(2 * TICK_INTERVAL.0);
/// Interval between the reports of a standby during idle polling.
pub const STANDBY_IDLE_INTERVAL: Micros = Micros(4 * TICK_INTERVAL.0);
/// Interval between test commits, and between test logins, on a primary during idle polling. That
/// makes 27,100 of each per day.
pub const IDLE_TEST_PROBE_INTERVAL: Micros = Micros(11 * TICK_INTERVAL.0);
/// Longest time for which a report, and the lease renewal sent with it, wait for a slow query of
/// the database.
pub const LATE_QUERY_GRACE: Micros = Micros::from_ms(60);
/// A standby reports at once if the primary has not answered its ping within this time (the
/// immediate fault reporting rule, Q2).
pub const PRIMARY_PING_TIMEOUT: Micros = Micros::from_ms(120);
/// Time within which an idle agent must answer when the Raft leader asks it for a report (the idle
/// agent wake-up rule, Q3).
pub const WAKE_UP_TIMEOUT: Micros = Micros::from_ms(180);
/// Longest time for which the coordinators may delay an idle agent's lease renewal, in order to
/// batch several renewals into one Raft log entry.
pub const RENEWAL_BATCH_DELAY: Micros = Micros::from_ms(100);
/// Lease renewal counts as late when the newest acknowledged renewal was sent this long ago. The
/// primary then prepares for failsafe mode (the late renewal fallback rule, Q5).
pub const RENEWAL_LATE_AFTER: Micros = Micros::from_ms(850);

// An agent that reports at every tick is not considered unresponsive, even if one report is a whole
// tick late.
const _: () = assert!(2 * TICK_INTERVAL.0 <= AGENT_UNRESPONSIVE_AFTER.0);
// A standby that renews its session only rarely sends the renewal with every eighth report.
const _: () =
    assert!(8 * STANDBY_IDLE_INTERVAL.0 + LATE_QUERY_GRACE.0 == IDLE_STANDBY_RENEW_INTERVAL.0);
// Idle polling must not delay the detection of a silent primary, compared with a report at every
// tick.
const _: () = assert!(
    TICK_INTERVAL.0 + PRIMARY_PING_TIMEOUT.0 + WAKE_UP_TIMEOUT.0 <= AGENT_UNRESPONSIVE_AFTER.0
);
const _: () = assert!(
    PRIMARY_IDLE_INTERVAL.0 + LATE_QUERY_GRACE.0 + RENEWAL_BATCH_DELAY.0 < RENEWAL_LATE_AFTER.0
);

/// How often an agent probes its database and reports to the coordinators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PollingMode {
    /// Something changed recently, so the agent uses its configured interval.
    #[default]
    Busy,
    /// Nothing changed recently, so the agent slows down to about one report per tick.
    Idle,
    /// Idle polling: the agent reports at this interval, and uses probes that start no server
    /// process.
    Rest(Micros),
}

impl PollingMode {
    /// Chooses the mode from the time since the last change (`since_news`) and the time since the
    /// last sign of a fault (`since_doubt`). `rest_ms` is the idle polling interval that the
    /// coordinators allow, or 0 if they forbid idle polling.
    pub fn choose(since_news: Micros, since_doubt: Micros, rest_ms: u64) -> Self {
        if since_news < IDLE_AFTER {
            Self::Busy
        } else if since_doubt < IDLE_AFTER || rest_ms == 0 {
            Self::Idle
        } else {
            Self::Rest(Micros::from_ms(rest_ms).clamp(TICK_INTERVAL, STANDBY_IDLE_INTERVAL))
        }
    }

    /// Returns the interval between reports during idle polling, or `None` in the other modes.
    pub const fn idle_polling_interval(self) -> Option<Micros> {
        match self {
            Self::Rest(every) => Some(every),
            Self::Busy | Self::Idle => None,
        }
    }

    /// Returns the interval between reports during idle polling, or 0 in the other modes. The agent
    /// reports this value as `InstanceStatusReport::idle_interval_ms`.
    pub fn idle_polling_interval_ms(self) -> u64 {
        self.idle_polling_interval().map_or(0, Micros::as_ms)
    }

    /// Returns the interval between reports in this mode. `every` is the agent's configured
    /// interval.
    pub const fn report_interval(self, every: Micros) -> Micros {
        match self {
            Self::Busy => every,
            Self::Idle => idle_report_interval(every),
            Self::Rest(every) => every,
        }
    }

    /// Returns the schedule of lease renewals for this mode. An agent that skips ticks renews
    /// together with its less frequent reports. Otherwise the result is `awake`, the schedule that
    /// applies without idle polling.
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

    /// Returns the schedule of lease renewals for this mode, with as few renewals and clock
    /// comparisons as the coordinators' instruction allows. `awake` is the schedule that applies
    /// without idle polling.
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

/// Returns the report interval of an idle agent whose configured interval is `every`. The result is
/// half as long again, but at most one tick, and never shorter than `every`.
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

/// True if an instance with this desired role is not the primary and does not expect to become it,
/// so that its agent may renew its session less often.
pub const fn allows_idle_session(order: &DesiredRole) -> bool {
    matches!(order, DesiredRole::Follow { .. } | DesiredRole::Quarantined)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_polling_extends_a_short_interval_by_half_and_never_a_long_one() {
        for (every, idle) in [(20, 30), (100, 150), (200, 290), (290, 290), (5_000, 5_000)] {
            assert_eq!(idle_report_interval(Micros::from_ms(every)), Micros::from_ms(idle));
        }
    }
}
