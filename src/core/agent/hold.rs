//! The end of the hold, as the primary's agent keeps it (protocol.md K5).
//!
//! ```text
//! a limit is set      ──> certificates end with it ──> the fencer has a deadline ──> renewals name it
//! a limit is removed  ──> renewals name none ──> no renewal that named it can be the last ──> no end
//! ```
//! The order is the rule: the nodes take the primary for ended by the last renewal in the log, so the agent
//! obeys a limit earlier and longer than it names it. A pause removes the limit in the same way.
//!
//! Under a limit the fencer always has a deadline, and none beyond the end of the hold. So the fencer needs
//! no knowledge of the limit (docs/adr/0022).

use serde::{Deserialize, Serialize};

use super::WritePermission;
use crate::id::RenewalNumber;
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, leaves_out};
use crate::time::{ClockReading, Micros};

/// A hold limit. The shorter one is the lesser.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FailsafeLimit {
    /// So many milliseconds.
    Ms(u64),
    /// The hold has no end.
    #[default]
    None,
}

impl FailsafeLimit {
    /// A limit as policies and renewals write it: 0 is none.
    pub const fn from_ms(ms: u64) -> Self {
        if ms == 0 { Self::None } else { Self::Ms(ms) }
    }

    /// The reverse of [`Self::of_ms`].
    pub const fn as_ms(self) -> u64 {
        if let Self::Ms(ms) = self { ms } else { 0 }
    }
}

/// What one start of an agent knows of its hold.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailsafeLimitTracker {
    instructed: FailsafeLimit,
    /// The shortest limit that the last renewal in the log may name.
    promised: FailsafeLimit,
    /// When the newest acknowledged renewal of the lease was sent.
    renewal_sent_at: Option<ClockReading>,
    /// The latest deadline that the fencer was given, or is about to be given.
    latest_deadline: ClockReading,
    /// The fencer may lose each deadline up to this number: a request to disarm followed it.
    disarmed_after: RenewalNumber,
}

impl FailsafeLimitTracker {
    /// The hold of a start whose fencer has seen deadlines up to this number. An earlier start may have
    /// asked it to disarm.
    pub fn new(arms: RenewalNumber) -> Self {
        Self { disarmed_after: arms, ..Self::default() }
    }

    /// Takes the limit of an instruction.
    pub fn set_instructed_limit(&mut self, limit: FailsafeLimit) {
        self.instructed = limit;
    }

    /// An earlier start of the agent was bound by this limit, and had a renewal that was sent at `renewed`
    /// (K10).
    pub fn restore(&mut self, promised: FailsafeLimit, renewed: Option<ClockReading>) {
        (self.promised, self.renewal_sent_at) = (promised, renewed);
    }

    /// The instant from which the limit counts.
    pub fn renewed_at(&self) -> Option<ClockReading> {
        self.renewal_sent_at
    }

    /// The lease is held by a renewal that was sent at `sent`. `promised` is [`super::Reports::promised`].
    pub fn record_renewal(&mut self, sent: ClockReading, promised: Option<FailsafeLimit>) {
        self.renewal_sent_at = Some(sent);
        self.promised = promised.unwrap_or(self.promised);
    }

    /// The fencer is asked to give up its deadline, after the one with this number.
    pub fn record_disarm_request(&mut self, after: RenewalNumber) {
        self.disarmed_after = after;
    }

    /// The limit that the agent must obey.
    pub fn binding_limit(&self) -> FailsafeLimit {
        if leaves_out(Mutant::PromiseBinds) {
            self.instructed
        } else {
            self.instructed.min(self.promised)
        }
    }

    /// Whether a limit binds. The fencer then keeps its deadline, also while clients are shut out.
    pub fn is_limited(&self) -> bool {
        self.binding_limit() != FailsafeLimit::None
    }

    /// Cuts `until`, which is [`Right::until`], to the end of the hold. The lease itself always counts.
    pub fn cap_deadline(
        &mut self,
        right: &WritePermission,
        until: Option<ClockReading>,
        fence_budget_ms: u64,
    ) -> Option<ClockReading> {
        let until = match self.binding_limit() {
            FailsafeLimit::Ms(ms) if !leaves_out(Mutant::CertificatesEnd) => {
                let lasts = ClockMargins::PRODUCTION
                    .shortened_ttl(ms)
                    .saturating_sub(Micros::from_ms(fence_budget_ms));
                let end = self.renewal_sent_at?.plus(lasts);
                until?.earlier(right.lease.map_or(end, |lease| lease.later(end)))
            }
            _ => until?,
        };
        self.latest_deadline = self.latest_deadline.later(until);
        Some(until)
    }

    /// The latest deadline that the fencer has or is about to get. `None`: it may have none.
    pub fn deadline(&self, fencer: Option<(RenewalNumber, ClockReading)>) -> Option<ClockReading> {
        let (_, confirmed) = fencer.filter(|(number, _)| *number > self.disarmed_after)?;
        Some(confirmed.later(self.latest_deadline))
    }

    /// The limit that renewals name from now on, in milliseconds. `fencer` is the deadline that the fencer
    /// has confirmed, with its number.
    pub fn announce_limit_ms(
        &mut self,
        fencer: Option<(RenewalNumber, ClockReading)>,
        now: ClockReading,
    ) -> u64 {
        let (FailsafeLimit::Ms(ms), Some(deadline)) = (self.instructed, self.deadline(fencer))
        else {
            return 0;
        };
        if !deadline.is_before(now.plus(ClockMargins::PRODUCTION.shortened_ttl(ms))) {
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
    use crate::role::{FencerGuarantee, HolderInstant, HolderReport, MachineBoot};

    const TTL_MS: u64 = 3_000;

    /// What can happen to an agent whose certificates always return.
    #[derive(Clone, Copy, Debug)]
    pub enum Event {
        Passes(u64),
        Told(u64),
        /// A renewal is sent: whether the log takes it, and whether the answer comes.
        Renews(bool, bool),
        Shuts,
    }

    fn report(hold_limit_ms: u64) -> HolderReport {
        let (armed, boot, sent) = (FencerGuarantee::Armed, MachineBoot(1), HolderInstant(0));
        let policy = Revision(1);
        HolderReport {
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

    /// Asserts after each event that the fencer's deadline is within what the last renewal in the log says.
    pub fn keeps_its_word(events: &[Event]) {
        let (mut hold, mut reports) = (FailsafeLimitTracker::default(), RenewalReports::default());
        let (mut now, mut fencer, mut end) = (ClockReading::at_us(1), None, None);
        for (number, event) in (1..).map(RenewalNumber).zip(events) {
            match *event {
                Event::Passes(ms) => now = now.plus(Micros::from_ms(ms)),
                Event::Told(ms) => hold.set_instructed_limit(FailsafeLimit::from_ms(ms)),
                Event::Renews(commits, answered) => {
                    let ms = reports.record_sent(number, now).map_or(0, |sent| sent.hold_limit_ms);
                    if commits {
                        end = (ms > 0).then(|| now.plus(Micros::from_ms(ms)));
                    }
                    if commits && answered {
                        reports.record_committed(number);
                        hold.record_renewal(now, reports.shortest_promised_limit());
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
                prop::sample::select(vec![0, 4_000, 9_000]).prop_map(Event::Told),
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
