//! Until when an instance may serve writes: by its lease (C1), or by a certificate
//! (K), an own commit that standbys have flushed; and for how long it may be named the primary (S8).
//!
//! It must never let a certificate be renewed after the knowledge of a fence or a refusal: the notebook's
//! latch says so, and what was certified before ends in its time.

use serde::{Deserialize, Serialize};

use super::PrimaryTerms;
use crate::id::{Epoch, RenewalNumber, Revision};
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, leaves_out};
use crate::spec::ReplicationMode;
use crate::time::{ClockReading, Micros};

/// How long before the end of its right an instance begins to shut its clients out: its fencer ends
/// everything at that end.
pub const CLIENT_LOCKOUT_LEAD: Micros = Micros::from_ms(400);

/// A deadline for the fencer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencerDeadline {
    /// Epoch of the lease.
    pub epoch: Epoch,
    /// The renewal that was acknowledged, or the agent's number of the certificate; never falls
    /// inside an epoch.
    pub number: RenewalNumber,
    /// Absolute, on both clocks of this machine; whichever is reached first counts.
    pub until: ClockReading,
}

/// The rights of an instance that leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WritePermission {
    /// Until when the confirmed lease lasts, as the holder's clock says.
    pub lease: Option<ClockReading>,
    /// The newest certificate: when its first byte was sent, and the set it returned under.
    pub quorum_confirmation: Option<(ClockReading, Revision)>,
    /// In lease mode: the end of the newest certificate of the witnesses (K7).
    pub witnessed_until: Option<ClockReading>,
}

/// Whether a primary that is shut to clients may run without a deadline (K): only where a session
/// that slipped through while it was shut is never answered, because its commits wait for standbys.
/// In lease mode, or after a set that waits for no standby, such a session would be acknowledged after
/// the next epoch began (S1): there the fencer's deadline stands.
pub fn may_run_locked_out(terms: &PrimaryTerms, may_hold: bool) -> bool {
    terms.holds && terms.mode == ReplicationMode::Quorum && may_hold
        || leaves_out(Mutant::ShutKeepsDeadline)
}

/// For how long an agent may name its instance the primary, judged anew at each question (S8):
/// what was true when its loop last turned may be over while that waits for a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrimaryValidity {
    /// It serves nothing.
    #[default]
    Never,
    /// Until its right ends.
    Until(ClockReading),
    /// A pause of its service lets it serve without a right.
    Paused,
}

impl PrimaryValidity {
    /// What one that leads may do at `now`, whose right lasts until `until`; `is_free`: its fencer goes by
    /// a pause (E5). Too late to shut clients out in time is too late to serve.
    pub fn decide(until: Option<ClockReading>, is_free: bool, now: ClockReading) -> Self {
        match until {
            Some(until) if now.plus(CLIENT_LOCKOUT_LEAD).is_before(until) => Self::Until(until),
            _ if is_free => Self::Paused,
            _ => Self::Never,
        }
    }

    /// Whether writes may be served as of the turn that decided this.
    pub fn may_serve(self) -> bool {
        self != Self::Never
    }

    /// Whether it may be named now.
    pub fn is_valid_at(self, now: ClockReading) -> bool {
        match self {
            Self::Never => false,
            Self::Until(until) => now.is_before(until) || leaves_out(Mutant::NamingEnds),
            Self::Paused => true,
        }
    }
}

impl WritePermission {
    /// A synchronous commit, begun at `sent`, returned under the set. Older ones change nothing, and
    /// none does once the agent knows of a fence or a refusal (K).
    pub fn record_quorum_confirmation(&mut self, sent: ClockReading, set: Revision, latched: bool) {
        if latched {
            return;
        }
        let rises = self
            .quorum_confirmation
            .is_none_or(|(at, _)| sent.boottime_us >= at.boottime_us && sent.raw_us >= at.raw_us);
        if rises {
            self.quorum_confirmation = Some((sent, set));
        }
    }

    /// Until when writes may be served; `None`: not at all. `unprotected`: commits may wait for
    /// no standby, so that a certificate proves nothing.
    pub fn valid_until(
        &self,
        terms: &PrimaryTerms,
        set: Option<Revision>,
        unprotected: bool,
        fence_budget_ms: u64,
        now: ClockReading,
    ) -> Option<ClockReading> {
        let holds = terms.allows_quorum_confirmation() && !unprotected;
        let certificate = self.quorum_confirmation.filter(|(_, of)| holds && Some(*of) == set).map(
            |(sent, _)| {
                let lasts = ClockMargins::PRODUCTION.shortened_ttl(terms.ttl_ms);
                sent.plus(lasts.saturating_sub(Micros::from_ms(fence_budget_ms)))
            },
        );
        let ends = [self.lease, certificate, self.witnessed_until].into_iter().flatten();
        ends.filter(|until| now.is_before(*until)).reduce(ClockReading::later)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_decided_in_time_to_shut_clients_out_is_named_until_the_right_ends_and_no_longer() {
        let until = ClockReading::at_us(1_000_000);
        let decide =
            |at, is_free| PrimaryValidity::decide(Some(until), is_free, ClockReading::at_us(at));
        assert_eq!(decide(599_999, false), PrimaryValidity::Until(until));
        assert_eq!(
            decide(600_000, false),
            PrimaryValidity::Never,
            "too late to shut clients out in time"
        );
        assert_eq!(decide(600_000, true), PrimaryValidity::Paused);
        assert_eq!(
            PrimaryValidity::decide(None, false, ClockReading::at_us(1)),
            PrimaryValidity::Never
        );
        let named = decide(0, false);
        assert!(named.is_valid_at(ClockReading::at_us(999_999)));
        // One clock that has reached the end is enough.
        for (boottime_us, raw_us) in [(1_000_000, 5), (5, 1_000_000)] {
            assert!(!named.is_valid_at(ClockReading { boottime_us, raw_us }));
        }
        assert!(
            PrimaryValidity::Paused.is_valid_at(until)
                && !PrimaryValidity::Never.is_valid_at(ClockReading::at_us(0))
        );
    }
}
