//! Calculates until when a primary may accept writes, and until when its agent may advertise it as
//! the primary.
//!
//! The permission to accept writes normally comes from the lease. See the early holder expiry rule
//! (C1). In failsafe mode, when the coordinators are unreachable, it comes from a quorum
//! confirmation (K1) instead: a commit by the agent itself that the synchronous standbys have
//! flushed. Advertising follows the route freshness rule (S8).
//!
//! Once the agent knows that a failover or switchover has begun, or that a renewal was refused, no
//! new quorum confirmation counts. Otherwise a primary that is being replaced could keep extending
//! its own permission. This is the failsafe latch rule (K2), and the latch is stored in the agent
//! state file. An earlier confirmation still lasts until its normal expiry.

use serde::{Deserialize, Serialize};

use super::PrimaryWriteLimits;
use crate::id::{Epoch, RenewalNumber, Revision};
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// How long before its permission to accept writes expires a primary starts to disconnect its
/// clients. It has to finish in time, because the fencer kills PostgreSQL at the expiry.
pub const CLIENT_LOCKOUT_LEAD_TIME: Micros = Micros::from_ms(400);

/// A deadline that the agent gives to the fencer. The fencer kills PostgreSQL at this time, unless
/// it receives a later deadline first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerDeadline {
    /// The epoch of the lease on which this deadline is based.
    pub epoch: Epoch,
    /// Sequence number that orders the deadlines, whether they come from a lease renewal or from a
    /// quorum confirmation. It never decreases within an epoch.
    pub number: RenewalNumber,
    /// The deadline as an absolute time on both of this host's clocks. It expires as soon as either
    /// clock reaches it.
    pub until: ClockReading,
}

/// The sources of a primary's permission to accept writes: its lease, and confirmations by its
/// standbys. The one that lasts longest applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritePermission {
    /// When the confirmed lease expires, on the primary's own clock. `None` if the primary holds no
    /// lease.
    pub lease: Option<ClockReading>,
    /// The newest quorum confirmation (a commit by the agent that the synchronous standbys
    /// acknowledged): when the agent began to send the commit, and the revision of the set of
    /// standbys that acknowledged it.
    pub quorum_confirmation: Option<(ClockReading, Revision)>,
    /// In lease mode, when the newest confirmation by the witness standbys expires. See the witness
    /// confirmation rule (K7).
    pub witnessed_until: Option<ClockReading>,
}

/// Returns true if a primary that has locked out its clients may keep running without a fencer
/// deadline. See the failsafe client lockout rule (K3).
///
/// This is safe only if commits wait for synchronous standbys, because a session that slipped past
/// the lockout then gets no commit acknowledged after a failover. In lease mode, or after a period
/// in which commits waited for no standby, such a session could commit after a new primary has
/// started, which violates the single writer rule (S1). In those cases the fencer keeps its
/// deadline.
///
/// `is_failsafe_unlimited` is true if the agent's state allows failsafe mode, and neither a time
/// limit nor a hard RPO applies.
pub fn may_run_locked_out(terms: &PrimaryWriteLimits, is_failsafe_unlimited: bool) -> bool {
    let is_safe = terms.holds && terms.mode == ReplicationMode::Quorum && is_failsafe_unlimited;
    is_safe || is_rule_disabled(Mutant::ShutKeepsDeadline)
}

/// For how long an agent may advertise its instance as the primary. See the route freshness rule
/// (S8).
///
/// The value is compared with the clock on every request, because the permission can expire while
/// the agent's main loop is blocked on a slow disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrimaryRouteValidity {
    /// The instance must not accept writes or be advertised as the primary.
    #[default]
    Never,
    /// The instance may be advertised as the primary until this time, when its permission to accept
    /// writes expires.
    Until(ClockReading),
    /// The service is paused for maintenance, so the primary may accept writes without a lease or a
    /// quorum confirmation.
    Paused,
}

impl PrimaryRouteValidity {
    /// Decides for how long a primary may be advertised, given that its permission to accept writes
    /// ends at `until`.
    ///
    /// A permission that leaves too little time to disconnect the clients counts as expired.
    /// `is_pause_exempt` is true if the fencer has no deadline and the primary may serve under the
    /// maintenance pause rule (E5).
    pub fn decide(until: Option<ClockReading>, is_pause_exempt: bool, now: ClockReading) -> Self {
        match until {
            Some(until) if now.plus(CLIENT_LOCKOUT_LEAD_TIME).is_before(until) => {
                Self::Until(until)
            }
            _ if is_pause_exempt => Self::Paused,
            _ => Self::Never,
        }
    }

    /// Returns true if the primary was allowed to accept writes when this value was calculated. It
    /// does not check the current time.
    pub fn may_serve(self) -> bool {
        self != Self::Never
    }

    /// Returns true if the instance may still be advertised as the primary at `now`.
    pub fn is_valid_at(self, now: ClockReading) -> bool {
        match self {
            Self::Never => false,
            Self::Until(until) => now.is_before(until) || is_rule_disabled(Mutant::NamingEnds),
            Self::Paused => true,
        }
    }
}

impl WritePermission {
    /// Records a quorum confirmation: a commit that the agent began at `sent` was acknowledged by
    /// the set of synchronous standbys with revision `set`.
    ///
    /// A confirmation older than the current one is ignored. So is every confirmation while
    /// `latched` is true, which means that the agent knows that it is being fenced or that a
    /// renewal was refused. See the failsafe latch rule (K2).
    pub fn record_quorum_confirmation(&mut self, sent: ClockReading, set: Revision, latched: bool) {
        if latched {
            return;
        }
        let is_newest = self.quorum_confirmation.is_none_or(|(previous, _)| {
            sent.boottime_us >= previous.boottime_us && sent.raw_us >= previous.raw_us
        });
        if is_newest {
            self.quorum_confirmation = Some((sent, set));
        }
    }

    /// Returns the time until which the primary may accept writes, or `None` if it may not accept
    /// any now.
    ///
    /// A quorum confirmation counts only if it came from the current set of synchronous standbys,
    /// `set`. It does not count if `unprotected` is true: commits may then wait for no standby, so
    /// a successful commit proves nothing.
    pub fn valid_until(
        &self,
        terms: &PrimaryWriteLimits,
        set: Option<Revision>,
        unprotected: bool,
        fence_budget_ms: u64,
        now: ClockReading,
    ) -> Option<ClockReading> {
        let confirmations_count = terms.allows_quorum_confirmation() && !unprotected;
        let confirmed_until = match self.quorum_confirmation {
            Some((sent, confirming_set)) if confirmations_count && Some(confirming_set) == set => {
                let ttl = ClockMargins::PRODUCTION.shortened_ttl(terms.ttl_ms);
                Some(sent.plus(ttl.saturating_sub(Micros::from_ms(fence_budget_ms))))
            }
            _ => None,
        };
        let ends = [self.lease, confirmed_until, self.witnessed_until].into_iter().flatten();
        ends.filter(|until| now.is_before(*until)).reduce(ClockReading::later)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_decided_in_time_to_shut_clients_out_is_named_until_the_right_ends_and_no_longer() {
        let until = ClockReading::at_us(1_000_000);
        let decide = |at, is_free| {
            PrimaryRouteValidity::decide(Some(until), is_free, ClockReading::at_us(at))
        };
        assert_eq!(decide(599_999, false), PrimaryRouteValidity::Until(until));
        assert_eq!(
            decide(600_000, false),
            PrimaryRouteValidity::Never,
            "too late to shut clients out in time"
        );
        assert_eq!(decide(600_000, true), PrimaryRouteValidity::Paused);
        assert_eq!(
            PrimaryRouteValidity::decide(None, false, ClockReading::at_us(1)),
            PrimaryRouteValidity::Never
        );
        let named = decide(0, false);
        assert!(named.is_valid_at(ClockReading::at_us(999_999)));
        // One clock that has reached the end is enough.
        for (boottime_us, raw_us) in [(1_000_000, 5), (5, 1_000_000)] {
            assert!(!named.is_valid_at(ClockReading { boottime_us, raw_us }));
        }
        assert!(
            PrimaryRouteValidity::Paused.is_valid_at(until)
                && !PrimaryRouteValidity::Never.is_valid_at(ClockReading::at_us(0))
        );
    }
}
