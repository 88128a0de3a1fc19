//! The lease timing budget (C6): the shortest TTL with which a lease survives a change of Raft
//! leader.
//!
//! `2·renew_interval + commit_tick + T_elect + T_reconnect + fence_budget + rho·ttl <= ttl`
//!
//! Here rho is the bound on clock drift. All coordinators check against the same replicated
//! [`RaftTimingProfile`], so one with different flags cannot accept a shorter TTL. A coordinator whose own
//! timing is slower than the replicated one refuses to run
//! ([`RaftTimingProfile::first_slower_setting`]), because accepted leases might not survive it.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_CLOCK_DRIFT_PPM, MAX_TIMING_PROFILE_MS, MAX_TTL_MS};
use crate::reason;
use crate::reason::Reason;

/// The Raft timing profile that the cluster guarantees to lease holders. It is part of the
/// replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RaftTimingProfile {
    /// The Raft leader's heartbeat interval.
    #[n(0)]
    pub heartbeat_ms: u64,
    /// Shortest random election timeout.
    #[n(1)]
    pub election_min_ms: u64,
    /// Longest random election timeout; also how long followers wait for a silent leader.
    #[n(2)]
    pub election_max_ms: u64,
    /// Renewals are committed together once per tick.
    #[n(3)]
    pub commit_tick_ms: u64,
    /// Time for one round trip and disk flush on a majority of the coordinators.
    #[n(4)]
    pub round_ms: u64,
    /// Time to connect to another coordinator, including the TLS handshake.
    #[n(5)]
    pub dial_ms: u64,
}

impl RaftTimingProfile {
    /// The default profile, for zones of one region with round trips of up to 2 ms.
    pub const LAN: Self = Self {
        heartbeat_ms: 50,
        election_min_ms: 150,
        election_max_ms: 300,
        commit_tick_ms: 20,
        round_ms: 20,
        dial_ms: 50,
    };
    /// The profile with the fastest Raft leader election, for one building without stalls.
    pub const FAST: Self = Self {
        heartbeat_ms: 20,
        election_min_ms: 60,
        election_max_ms: 120,
        commit_tick_ms: 10,
        round_ms: 10,
        dial_ms: 30,
    };
    /// The profile for several regions, with round trips of up to 80 ms to a majority.
    pub const WAN: Self = Self {
        heartbeat_ms: 150,
        election_min_ms: 500,
        election_max_ms: 1_000,
        commit_tick_ms: 50,
        round_ms: 160,
        dial_ms: 300,
    };

    /// Checks that the profile's values are consistent with each other.
    ///
    /// # Errors
    /// Returns the field, the problem and the fix.
    pub fn check(&self) -> Result<(), TimingError> {
        let err = |field, problem, fix| Err(TimingError { field, problem, fix });
        for (field, ms) in [
            ("heartbeat_ms", self.heartbeat_ms),
            ("election_min_ms", self.election_min_ms),
            ("election_max_ms", self.election_max_ms),
            ("commit_tick_ms", self.commit_tick_ms),
            ("round_ms", self.round_ms),
            ("dial_ms", self.dial_ms),
        ] {
            if ms > MAX_TIMING_PROFILE_MS {
                let problem = reason!(above, value = ms, most = MAX_TIMING_PROFILE_MS);
                return err(field, problem, reason!(fix_ten_minutes));
            }
        }
        if self.heartbeat_ms == 0 {
            return err("heartbeat_ms", reason!(is_zero), reason!(fix_at_least_one));
        }
        if self.election_min_ms < 3 * self.heartbeat_ms {
            return err(
                "election_min_ms",
                reason!(
                    below_three_heartbeats,
                    election_min_ms = self.election_min_ms,
                    heartbeat_ms = self.heartbeat_ms
                ),
                reason!(fix_heartbeats),
            );
        }
        if self.election_max_ms <= self.election_min_ms {
            return err(
                "election_max_ms",
                reason!(
                    not_above_election_min,
                    election_max_ms = self.election_max_ms,
                    election_min_ms = self.election_min_ms
                ),
                reason!(fix_twice_election_min),
            );
        }
        if self.election_min_ms < 3 * self.round_ms {
            return err(
                "election_min_ms",
                reason!(
                    below_three_rounds,
                    election_min_ms = self.election_min_ms,
                    round_ms = self.round_ms
                ),
                reason!(fix_wan_profile),
            );
        }
        if self.commit_tick_ms == 0 || self.commit_tick_ms > self.election_max_ms {
            return err(
                "commit_tick_ms",
                reason!(tick_out_of_range, commit_tick_ms = self.commit_tick_ms),
                reason!(fix_usual_tick),
            );
        }
        Ok(())
    }

    /// Returns the first setting in which this profile is slower than `promised`, or `None` if
    /// there is none. The lease timing budget (C6) holds only if no coordinator is slower. Each
    /// term is compared separately, because slow terms on different coordinators add up.
    pub fn first_slower_setting(&self, promised: &Self) -> Option<TimingTooSlow> {
        let elect = match self.max_leaderless_ms() > promised.max_leaderless_ms() {
            false => ("election_max_ms", 0, 0),
            true if self.election_max_ms > promised.election_max_ms => {
                ("election_max_ms", self.election_max_ms, promised.election_max_ms)
            }
            true => ("round_ms", self.round_ms, promised.round_ms),
        };
        [
            elect,
            ("commit_tick_ms", self.commit_tick_ms, promised.commit_tick_ms),
            ("dial_ms", self.dial_ms, promised.dial_ms),
        ]
        .into_iter()
        .find(|(_, own_ms, promised_ms)| own_ms > promised_ms)
        .map(|(field, own_ms, promised_ms)| TimingTooSlow { field, own_ms, promised_ms })
    }

    /// Longest time without a leader after one was lost: followers wait out its vote lease
    /// (`election_max_ms`) plus a random draw (up to the same), then a round, then at worst one
    /// split vote.
    pub fn max_leaderless_ms(&self) -> u64 {
        self.election_max_ms.saturating_mul(3).saturating_add(self.round_ms)
    }

    /// Returns the time that the requested TTL must cover under the lease timing budget (C6).
    pub fn lease_budget(&self, ask: &TtlRequest) -> LeaseBudget {
        let silent_ms = (ask.ttl_ms / 8).min(300);
        let reconnect_ms = silent_ms.saturating_add(self.dial_ms);
        let clock_drift_ms = (ask.ttl_ms.saturating_mul(MAX_CLOCK_DRIFT_PPM)).div_ceil(1_000_000);
        // Use saturating arithmetic, because the values come from a client. A sum that wraps in one
        // build and panics in another would make replicas diverge.
        let total_ms = [
            self.commit_tick_ms,
            self.max_leaderless_ms(),
            reconnect_ms,
            ask.fence_budget_ms,
            clock_drift_ms,
        ]
        .into_iter()
        .fold(ask.renew_interval_ms.saturating_mul(2), u64::saturating_add);
        LeaseBudget { total_ms, reconnect_ms, clock_drift_ms }
    }

    /// True if the requested TTL fits the lease timing budget (C6).
    pub fn allows_ttl(&self, ask: &TtlRequest) -> bool {
        ask.ttl_ms <= MAX_TTL_MS
            && ask.renew_interval_ms > 0
            && self.lease_budget(ask).total_ms <= ask.ttl_ms
    }

    /// Returns the smallest TTL that fits the lease timing budget (C6) with the default renewal
    /// interval, `min(500 ms, ttl/10)`, or [`MAX_TTL_MS`] if none fits.
    pub fn min_ttl_ms(&self, fence_budget_ms: u64) -> u64 {
        Self::search_min_ttl(|ttl_ms| {
            self.allows_ttl(&TtlRequest::with_default_interval(ttl_ms, fence_budget_ms))
        })
    }

    /// Returns the smallest TTL that fits the lease timing budget (C6) with the renewal interval
    /// and fencing time of `ask`, or [`MAX_TTL_MS`] if none fits.
    pub fn min_ttl_for_request(&self, ask: &TtlRequest) -> u64 {
        Self::search_min_ttl(|ttl_ms| self.allows_ttl(&TtlRequest { ttl_ms, ..*ask }))
    }

    /// Lists the terms of the lease timing budget (C6) in milliseconds, to explain to a user what a
    /// TTL must cover.
    pub fn explain_lease_budget(&self, ask: &TtlRequest) -> Reason {
        let need = self.lease_budget(ask);
        reason!(
            ttl_terms,
            renew_interval_ms = ask.renew_interval_ms,
            commit_tick_ms = self.commit_tick_ms,
            elect_ms = self.max_leaderless_ms(),
            reconnect_ms = need.reconnect_ms,
            fence_budget_ms = ask.fence_budget_ms,
            rho_ms = need.clock_drift_ms,
            total_ms = need.total_ms
        )
    }

    /// Finds the smallest TTL that satisfies `ok` by binary search. `ok` is monotonic, because each
    /// added millisecond of TTL increases the required time by at most 0.34 ms.
    fn search_min_ttl(ok: impl Fn(u64) -> bool) -> u64 {
        let (mut low, mut high) = (1, MAX_TTL_MS);
        while low < high {
            let mid = low + (high - low) / 2;
            if ok(mid) { high = mid } else { low = mid + 1 }
        }
        low
    }
}

/// The lease timing that a client requests for its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TtlRequest {
    /// How long a lease may go without a renewal.
    pub ttl_ms: u64,
    /// How often the client renews.
    pub renew_interval_ms: u64,
    /// How long the client needs to stop acting once its time is up.
    pub fence_budget_ms: u64,
}

impl TtlRequest {
    /// The default renew interval for a ttl: `min(500 ms, ttl/10)`, at least 1 ms.
    pub fn default_interval_ms(ttl_ms: u64) -> u64 {
        (ttl_ms / 10).clamp(1, 500)
    }

    /// Creates a request with the default renewal interval.
    pub fn with_default_interval(ttl_ms: u64, fence_budget_ms: u64) -> Self {
        Self { ttl_ms, renew_interval_ms: Self::default_interval_ms(ttl_ms), fence_budget_ms }
    }
}

/// The time that a TTL must cover under the lease timing budget (C6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseBudget {
    /// The sum of all terms, which must not exceed the TTL.
    pub total_ms: u64,
    /// Time for a client to notice a silent coordinator and connect to another.
    pub reconnect_ms: u64,
    /// The allowance for clock drift over one TTL.
    pub clock_drift_ms: u64,
}

/// Error for a coordinator whose timing profile is slower than the one that the lease timing budget
/// (C6) assumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {own_ms} ms here, but the cluster promised its leases {promised_ms} ms")]
pub struct TimingTooSlow {
    /// The name of the setting that is too slow.
    pub field: &'static str,
    /// This coordinator's value.
    pub own_ms: u64,
    /// The value in the cluster's replicated profile.
    pub promised_ms: u64,
}

/// Error for a timing profile whose values are inconsistent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}; {fix}")]
pub struct TimingError {
    pub field: &'static str,
    /// What is wrong.
    pub problem: Reason,
    /// What to do.
    pub fix: Reason,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_profiles_are_consistent() {
        for profile in [RaftTimingProfile::LAN, RaftTimingProfile::FAST, RaftTimingProfile::WAN] {
            profile.check().expect("a shipped profile");
        }
    }

    #[test]
    fn the_least_ttl_is_allowed_and_one_below_is_not() {
        for profile in [RaftTimingProfile::LAN, RaftTimingProfile::FAST, RaftTimingProfile::WAN] {
            let least = profile.min_ttl_ms(250);
            assert!(profile.allows_ttl(&TtlRequest::with_default_interval(least, 250)));
            assert!(!profile.allows_ttl(&TtlRequest::with_default_interval(least - 1, 250)));
        }
    }

    #[test]
    fn a_profile_is_too_slow_for_a_promise_exactly_if_one_of_its_terms_is() {
        for (own, promised, field) in [
            (RaftTimingProfile::WAN, RaftTimingProfile::LAN, Some("election_max_ms")),
            (RaftTimingProfile::LAN, RaftTimingProfile::FAST, Some("election_max_ms")),
            (RaftTimingProfile::LAN, RaftTimingProfile::LAN, None),
            (RaftTimingProfile::FAST, RaftTimingProfile::WAN, None),
            (
                RaftTimingProfile { heartbeat_ms: 10, ..RaftTimingProfile::LAN },
                RaftTimingProfile::LAN,
                None,
            ),
            (
                RaftTimingProfile { round_ms: 21, ..RaftTimingProfile::LAN },
                RaftTimingProfile::LAN,
                Some("round_ms"),
            ),
            (
                RaftTimingProfile { commit_tick_ms: 21, ..RaftTimingProfile::LAN },
                RaftTimingProfile::LAN,
                Some("commit_tick_ms"),
            ),
            // A fast election does not pay for a slow dial: another node may be the slow candidate.
            (
                RaftTimingProfile { dial_ms: 51, ..RaftTimingProfile::FAST },
                RaftTimingProfile::LAN,
                Some("dial_ms"),
            ),
            // Both are parts of one term.
            (
                RaftTimingProfile { round_ms: 25, election_max_ms: 298, ..RaftTimingProfile::LAN },
                RaftTimingProfile::LAN,
                None,
            ),
        ] {
            let found = own.first_slower_setting(&promised).map(|slow| slow.field);
            assert_eq!(found, field, "{own:?} under {promised:?}");
        }
    }

    #[test]
    fn an_ask_of_enormous_numbers_is_refused_and_nothing_overflows() {
        let ask =
            TtlRequest { ttl_ms: u64::MAX, renew_interval_ms: u64::MAX, fence_budget_ms: u64::MAX };
        for profile in [RaftTimingProfile::LAN, RaftTimingProfile::FAST, RaftTimingProfile::WAN] {
            assert!(!profile.allows_ttl(&ask));
            assert_eq!(profile.min_ttl_for_request(&ask), MAX_TTL_MS);
            assert!(!profile.explain_lease_budget(&ask).is_empty());
        }
        let huge = RaftTimingProfile { election_min_ms: u64::MAX, ..RaftTimingProfile::LAN };
        assert_eq!(huge.check().expect_err("too long").field, "election_min_ms");
    }

    #[test]
    fn a_profile_that_contradicts_itself_names_the_field() {
        let bad = RaftTimingProfile { election_min_ms: 100, ..RaftTimingProfile::LAN };
        assert_eq!(bad.check().expect_err("too short").field, "election_min_ms");
    }
}
