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

use super::Right;
use crate::id::RenewalNumber;
use crate::lease::Rules;
use crate::mutant::{Mutant, leaves_out};
use crate::time::{Micros, Reading};

/// A hold limit. The shorter one is the lesser.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    /// So many milliseconds.
    Ms(u64),
    /// The hold has no end.
    #[default]
    None,
}

impl Limit {
    /// A limit as policies and renewals write it: 0 is none.
    pub const fn of_ms(ms: u64) -> Self {
        if ms == 0 { Self::None } else { Self::Ms(ms) }
    }

    /// The reverse of [`Self::of_ms`].
    pub const fn as_ms(self) -> u64 {
        if let Self::Ms(ms) = self { ms } else { 0 }
    }
}

/// What one start of an agent knows of its hold.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hold {
    told: Limit,
    /// The shortest limit that the last renewal in the log may name.
    promised: Limit,
    /// When the newest acknowledged renewal of the lease was sent.
    renewed: Option<Reading>,
    /// The latest deadline that the fencer was given, or is about to be given.
    armed: Reading,
    /// The fencer may lose each deadline up to this number: a request to disarm followed it.
    disarmed_after: RenewalNumber,
}

impl Hold {
    /// The hold of a start whose fencer has seen deadlines up to this number. An earlier start may have
    /// asked it to disarm.
    pub fn new(arms: RenewalNumber) -> Self {
        Self { disarmed_after: arms, ..Self::default() }
    }

    /// Takes the limit of an instruction.
    pub fn told(&mut self, limit: Limit) {
        self.told = limit;
    }

    /// An earlier start of the agent was bound by this limit, and had a renewal that was sent at `renewed`
    /// (K10).
    pub fn continues(&mut self, promised: Limit, renewed: Option<Reading>) {
        (self.promised, self.renewed) = (promised, renewed);
    }

    /// The instant from which the limit counts.
    pub fn renewed_at(&self) -> Option<Reading> {
        self.renewed
    }

    /// The lease is held by a renewal that was sent at `sent`. `promised` is [`super::Reports::promised`].
    pub fn renewed(&mut self, sent: Reading, promised: Option<Limit>) {
        self.renewed = Some(sent);
        self.promised = promised.unwrap_or(self.promised);
    }

    /// The fencer is asked to give up its deadline, after the one with this number.
    pub fn disarmed(&mut self, after: RenewalNumber) {
        self.disarmed_after = after;
    }

    /// The limit that the agent must obey.
    pub fn binds(&self) -> Limit {
        if leaves_out(Mutant::PromiseBinds) { self.told } else { self.told.min(self.promised) }
    }

    /// Whether a limit binds. The fencer then keeps its deadline, also while clients are shut out.
    pub fn is_limited(&self) -> bool {
        self.binds() != Limit::None
    }

    /// Cuts `until`, which is [`Right::until`], to the end of the hold. The lease itself always counts.
    pub fn bound(
        &mut self,
        right: &Right,
        until: Option<Reading>,
        fence_budget_ms: u64,
    ) -> Option<Reading> {
        let until = match self.binds() {
            Limit::Ms(ms) if !leaves_out(Mutant::CertificatesEnd) => {
                let lasts = Rules::LAW.short(ms).saturating_sub(Micros::from_ms(fence_budget_ms));
                let end = self.renewed?.plus(lasts);
                until?.earlier(right.lease.map_or(end, |lease| lease.later(end)))
            }
            _ => until?,
        };
        self.armed = self.armed.later(until);
        Some(until)
    }

    /// The latest deadline that the fencer has or is about to get. `None`: it may have none.
    pub fn deadline(&self, fencer: Option<(RenewalNumber, Reading)>) -> Option<Reading> {
        let (_, confirmed) = fencer.filter(|(number, _)| *number > self.disarmed_after)?;
        Some(confirmed.later(self.armed))
    }

    /// The limit that renewals name from now on, in milliseconds. `fencer` is the deadline that the fencer
    /// has confirmed, with its number.
    pub fn names(&mut self, fencer: Option<(RenewalNumber, Reading)>, now: Reading) -> u64 {
        let (Limit::Ms(ms), Some(deadline)) = (self.told, self.deadline(fencer)) else { return 0 };
        if !deadline.is_before(now.plus(Rules::LAW.short(ms))) {
            return 0;
        }
        self.promised = self.promised.min(self.told);
        ms
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::agent::Reports;
    use crate::id::Revision;
    use crate::role::{Armed, HolderInstant, HolderReport, MachineBoot};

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
        let (armed, boot, sent) = (Armed::Armed, MachineBoot(1), HolderInstant(0));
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
        let (mut hold, mut reports) = (Hold::default(), Reports::default());
        let (mut now, mut fencer, mut end) = (Reading::at_us(1), None, None);
        for (number, event) in (1..).map(RenewalNumber).zip(events) {
            match *event {
                Event::Passes(ms) => now = now.plus(Micros::from_ms(ms)),
                Event::Told(ms) => hold.told(Limit::of_ms(ms)),
                Event::Renews(commits, answered) => {
                    let ms = reports.sent(number, now).map_or(0, |sent| sent.hold_limit_ms);
                    if commits {
                        end = (ms > 0).then(|| now.plus(Micros::from_ms(ms)));
                    }
                    if commits && answered {
                        reports.committed(number);
                        hold.renewed(now, reports.promised());
                    }
                }
                Event::Shuts => {}
            }
            let certified = Some(now.plus(Micros::from_ms(TTL_MS)));
            if matches!(event, Event::Shuts) && !hold.is_limited() {
                hold.disarmed(number);
                fencer = None;
            } else if let Some(until) = hold.bound(&Right::default(), certified, 250) {
                fencer = Some((number, fencer.map_or(until, |(_, had)| until.later(had))));
            }
            reports.carry(Some(report(hold.names(fencer, now))));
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
        let mut hold = Hold::default();
        let now = Reading::at_us(1);
        let fencer = Some((RenewalNumber(1), now));
        hold.told(Limit::Ms(9_000));
        assert_eq!(hold.bound(&Right::default(), Some(now), 250), None, "no renewal, no hold");
        assert_eq!((hold.names(None, now), hold.names(fencer, now)), (0, 9_000));
        hold.told(Limit::None);
        assert_eq!((hold.names(fencer, now), hold.is_limited()), (0, true));
        hold.renewed(now, Some(Limit::None));
        assert!(!hold.is_limited());
    }
}
