//! Enforces the failsafe time limit (K5) in the primary's agent.
//!
//! In failsafe mode, a primary continues without the coordinators as long as its standbys
//! acknowledge its commits. The policy can limit how long that lasts after the last lease renewal.
//! Renewals announce the limit, and the coordinators treat the primary as stopped once the limit in
//! the last committed renewal has passed.
//!
//! The agent must therefore obey a limit before it announces the limit, and for as long as a
//! renewal that announced it can be the last one in the Raft log. Otherwise the coordinators could
//! promote a standby while this primary still accepts writes.
//!
//! ```text
//! limit is set     ──> the agent obeys it ──> the fencer has a deadline ──> renewals announce it
//! limit is removed ──> renewals omit it ──> no renewal with it can be the last ──> it is dropped
//! ```
//!
//! A pause of the service removes the limit in the same way. While a limit applies, the fencer
//! always has a deadline, which is never later than the end of failsafe mode. So the fencer does
//! not need to know the limit (docs/adr/0022).

use serde::{Deserialize, Serialize};

use super::WritePermission;
use crate::id::RenewalNumber;
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::time::{ClockReading, Micros};

/// How long a primary may continue in failsafe mode after its last lease renewal. Shorter limits
/// compare as smaller, and `None` is the largest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailsafeLimit {
    /// Failsafe mode ends after this many milliseconds.
    Ms(u64),
    /// Failsafe mode has no time limit.
    #[default]
    None,
}

impl FailsafeLimit {
    /// Converts from milliseconds as policies and lease renewals store them, where 0 means no
    /// limit.
    pub const fn from_ms(ms: u64) -> Self {
        if ms == 0 { Self::None } else { Self::Ms(ms) }
    }

    /// Returns the limit in milliseconds, or 0 if there is no limit.
    pub const fn as_ms(self) -> u64 {
        if let Self::Ms(ms) = self { ms } else { 0 }
    }
}

/// One agent process's knowledge of the time limit on failsafe mode: which limit the primary must
/// obey, and which limit its lease renewals may announce.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailsafeLimitTracker {
    /// The limit in the coordinators' latest instruction.
    instructed: FailsafeLimit,
    /// The shortest limit announced by any renewal that could be the last one in the Raft log.
    promised: FailsafeLimit,
    /// When the newest acknowledged lease renewal was sent. `None` if there has been none.
    renewal_sent_at: Option<ClockReading>,
    /// The latest deadline that the fencer has received, or is about to receive.
    latest_deadline: ClockReading,
    /// Number of the last deadline before the agent asked the fencer to drop its deadline.
    /// Deadlines up to this number cannot be relied on.
    disarmed_after: RenewalNumber,
}

impl FailsafeLimitTracker {
    /// Creates the state for a new agent process. `last_deadline` is the number of the last
    /// deadline that the fencer has received. Those deadlines are not relied on, because a previous
    /// agent process may have asked the fencer to drop them.
    pub fn new(last_deadline: RenewalNumber) -> Self {
        Self { disarmed_after: last_deadline, ..Self::default() }
    }

    /// Stores the limit from the coordinators' latest instruction.
    pub fn set_instructed_limit(&mut self, limit: FailsafeLimit) {
        self.instructed = limit;
    }

    /// Restores the limit that bound the previous agent process, and the time at which that process
    /// sent an acknowledged renewal (the failsafe state persistence rule, K10).
    pub fn restore(&mut self, promised: FailsafeLimit, renewed: Option<ClockReading>) {
        self.promised = promised;
        self.renewal_sent_at = renewed;
    }

    /// Returns the instant from which the limit is measured, which is when the newest acknowledged
    /// renewal was sent. `None` if there has been no such renewal.
    pub fn renewed_at(&self) -> Option<ClockReading> {
        self.renewal_sent_at
    }

    /// Records that a lease renewal sent at `sent` was acknowledged. `promised` is the shortest
    /// limit that the last renewal in the Raft log may announce (see
    /// `RenewalReports::shortest_failsafe_limit`). If that is unknown (`None`), the previous value
    /// remains in effect.
    pub fn record_renewal(&mut self, sent: ClockReading, promised: Option<FailsafeLimit>) {
        self.renewal_sent_at = Some(sent);
        self.promised = promised.unwrap_or(self.promised);
    }

    /// Records that the agent is asking the fencer to drop its deadline. `after` is the number of
    /// the last deadline sent before that request.
    pub fn record_disarm_request(&mut self, after: RenewalNumber) {
        self.disarmed_after = after;
    }

    /// Returns the limit that the agent must obey: the shorter of the instructed limit and any
    /// limit that the coordinators may still rely on.
    pub fn binding_limit(&self) -> FailsafeLimit {
        if is_rule_disabled(Mutant::PromiseBinds) {
            self.instructed
        } else {
            self.instructed.min(self.promised)
        }
    }

    /// True if the agent must obey a time limit. The fencer then keeps its deadline, even while the
    /// server rejects clients.
    pub fn is_limited(&self) -> bool {
        self.binding_limit() != FailsafeLimit::None
    }

    /// Caps `until`, the time until which the primary may accept writes (see
    /// `WritePermission::valid_until`), at the end of failsafe mode. The cap never shortens the
    /// lease itself. The result is remembered as the fencer's next deadline.
    ///
    /// Returns `None` if `until` is `None`, or if a limit applies and no renewal has been
    /// acknowledged.
    pub fn cap_deadline(
        &mut self,
        permission: &WritePermission,
        until: Option<ClockReading>,
        fence_budget_ms: u64,
    ) -> Option<ClockReading> {
        let until = match self.binding_limit() {
            FailsafeLimit::Ms(ms) if !is_rule_disabled(Mutant::CertificatesEnd) => {
                let usable_limit = ClockMargins::PRODUCTION
                    .shortened_ttl(ms)
                    .saturating_sub(Micros::from_ms(fence_budget_ms));
                let failsafe_end = self.renewal_sent_at?.plus(usable_limit);
                let cap = permission
                    .lease
                    .map_or(failsafe_end, |lease_end| lease_end.later(failsafe_end));
                until?.earlier(cap)
            }
            _ => until?,
        };
        self.latest_deadline = self.latest_deadline.later(until);
        Some(until)
    }

    /// Returns the latest deadline that the fencer has or is about to receive, or `None` if the
    /// fencer may have no deadline. `fencer` is the deadline that the fencer has confirmed, with
    /// its number.
    pub fn latest_fencer_deadline(
        &self,
        fencer: Option<(RenewalNumber, ClockReading)>,
    ) -> Option<ClockReading> {
        let (_, confirmed) = fencer.filter(|(number, _)| *number > self.disarmed_after)?;
        Some(confirmed.later(self.latest_deadline))
    }

    /// Returns the limit, in milliseconds, that lease renewals announce from now on, and binds the
    /// agent to it. `fencer` is the deadline that the fencer has confirmed, with its number.
    ///
    /// Returns 0 (no limit) until the fencer has a deadline within the limit. Otherwise the
    /// coordinators would rely on a limit that nothing enforces if the agent hangs.
    pub fn announce_limit_ms(
        &mut self,
        fencer: Option<(RenewalNumber, ClockReading)>,
        now: ClockReading,
    ) -> u64 {
        let FailsafeLimit::Ms(ms) = self.instructed else { return 0 };
        let Some(deadline) = self.latest_fencer_deadline(fencer) else { return 0 };
        let limit_end = now.plus(ClockMargins::PRODUCTION.shortened_ttl(ms));
        if !deadline.is_before(limit_end) {
            return 0;
        }
        self.promised = self.promised.min(self.instructed);
        ms
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::agent::RenewalReports;
    use crate::id::Revision;
    use crate::role::{FencerGuarantee, LeaseHolderInstant, MachineBoot, PrimaryRenewalReport};

    const TTL_MS: u64 = 3_000;

    /// What can happen to an agent whose quorum confirmations always succeed.
    #[derive(Clone, Copy, Debug)]
    pub enum Event {
        Passes(u64),
        Instructed(u64),
        /// A renewal is sent: whether the log takes it, and whether the answer comes.
        Renews(bool, bool),
        Shuts,
    }

    fn report(hold_limit_ms: u64) -> PrimaryRenewalReport {
        let (armed, boot, sent) = (FencerGuarantee::Armed, MachineBoot(1), LeaseHolderInstant(0));
        let policy = Revision(1);
        PrimaryRenewalReport {
            armed,
            boot,
            sent,
            watermark: None,
            pause: None,
            policy,
            set: None,
            hold_limit_ms,
            promises: None,
        }
    }

    /// Asserts after each event that the fencer's deadline is within the limit that the last
    /// committed renewal announced.
    pub fn keeps_its_word(events: &[Event]) {
        let (mut hold, mut reports) = (FailsafeLimitTracker::default(), RenewalReports::default());
        let (mut now, mut fencer, mut end) = (ClockReading::at_us(1), None, None);
        for (number, event) in (1..).map(RenewalNumber).zip(events) {
            match *event {
                Event::Passes(ms) => now = now.plus(Micros::from_ms(ms)),
                Event::Instructed(ms) => hold.set_instructed_limit(FailsafeLimit::from_ms(ms)),
                Event::Renews(commits, answered) => {
                    let ms = reports.record_sent(number, now).map_or(0, |sent| sent.hold_limit_ms);
                    if commits {
                        end = (ms > 0).then(|| now.plus(Micros::from_ms(ms)));
                    }
                    if commits && answered {
                        reports.record_committed(number);
                        hold.record_renewal(now, reports.shortest_failsafe_limit());
                    }
                }
                Event::Shuts => {}
            }
            let certified = Some(now.plus(Micros::from_ms(TTL_MS)));
            if matches!(event, Event::Shuts) && !hold.is_limited() {
                hold.record_disarm_request(number);
                fencer = None;
            } else if let Some(until) =
                hold.cap_deadline(&WritePermission::default(), certified, 250)
            {
                fencer = Some((number, fencer.map_or(until, |(_, had)| until.later(had))));
            }
            reports.set_next_report(Some(report(hold.announce_limit_ms(fencer, now))));
            let ends = |end| fencer.is_some_and(|(_, deadline)| deadline.is_before(end));
            assert!(end.is_none_or(ends), "{fencer:?} is not before {end:?}");
        }
    }

    proptest! {
        #[test]
        fn the_fencer_ends_the_primary_within_the_limit_of_the_last_committed_renewal(
            events in prop::collection::vec(prop_oneof![
                (1..6_000_u64).prop_map(Event::Passes),
                prop::sample::select(vec![0, 4_000, 9_000]).prop_map(Event::Instructed),
                any::<(bool, bool)>().prop_map(|(commits, answered)| Event::Renews(commits, answered)),
                Just(Event::Shuts),
            ], 0..80),
        ) {
            keeps_its_word(&events);
        }
    }

    #[test]
    fn a_limit_ends_only_when_the_log_has_a_renewal_without_it() {
        let mut hold = FailsafeLimitTracker::default();
        let now = ClockReading::at_us(1);
        let fencer = Some((RenewalNumber(1), now));
        hold.set_instructed_limit(FailsafeLimit::Ms(9_000));
        assert_eq!(
            hold.cap_deadline(&WritePermission::default(), Some(now), 250),
            None,
            "no renewal, no hold"
        );
        assert_eq!(
            (hold.announce_limit_ms(None, now), hold.announce_limit_ms(fencer, now)),
            (0, 9_000)
        );
        hold.set_instructed_limit(FailsafeLimit::None);
        assert_eq!((hold.announce_limit_ms(fencer, now), hold.is_limited()), (0, true));
        hold.record_renewal(now, Some(FailsafeLimit::None));
        assert!(!hold.is_limited());
    }
}
