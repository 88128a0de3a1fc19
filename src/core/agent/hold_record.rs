//! The record that a primary's agent stores so that, after an agent restart, the primary can
//! continue in failsafe mode or under a pause without reaching the coordinators. This implements
//! the failsafe state persistence rule (K10).
//!
//! The coordinators may never learn of the restart. They decide that the primary has stopped from
//! the promises in its last committed lease renewal, such as a time limit or the standbys that it
//! depends on. If the new agent did not know those promises, the primary could keep accepting
//! writes after a standby was promoted. So the record must include each promise before any renewal
//! makes it:
//!
//! ```text
//! new promise ──> the record includes it ──> renewals make it
//!             ──> none of those renewals can be the last in the Raft log ──> the record may drop it
//! ```
//!
//! Without a record, any promise is safe, because a restarted agent then may not accept writes
//! until it reaches a coordinator.

use serde::{Deserialize, Serialize};

use super::hold::FailsafeLimit;
use super::terms::PrimaryWriteLimits;
use crate::id::{Epoch, Nonce};
use crate::role::{FailsafeGuarantee, RpoGuarantee, WitnessGuarantees};
use crate::time::ClockReading;

/// The state that a restarted agent needs to keep its primary running in failsafe mode, or under a
/// pause, without the coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailsafeResumeRecord {
    /// The run of the database server to which this record applies. The record is invalid once that
    /// server has stopped.
    pub server: ServerRunIdentity,
    /// The part of the coordinators' last instruction that determines how long the primary may
    /// accept writes.
    pub terms: PrimaryWriteLimits,
    /// The promises from lease renewals that a restarted agent must keep.
    pub obligations: RenewalObligations,
    /// TTL of the last lease. In failsafe mode, each confirmation by the witness standbys is valid
    /// for the same time (the witness confirmation rule, K7).
    pub lease_ttl_ms: u64,
    /// When an acknowledged lease renewal was sent. The failsafe time limit counts from this
    /// instant, so that an agent restart cannot extend it. `None` if no limit applies, or no
    /// renewal was acknowledged.
    pub renewed_at: Option<ClockReading>,
}

/// Identifies one run of a primary's database server, from its start until it stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRunIdentity {
    /// The epoch in which the server is the primary.
    pub epoch: Epoch,
    /// Identifies the fencer process that started the server.
    pub fencer: Nonce,
    /// When the fencer started the server.
    pub started_at: ClockReading,
}

/// Everything that a primary's lease renewals promise about its behaviour after the lease has
/// expired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalObligations {
    /// The witnesses: the standbys that must keep flushing the primary's WAL, for failsafe mode and
    /// for a hard RPO.
    pub promises: WitnessGuarantees,
    /// How long the primary may continue in failsafe mode after its last renewal.
    pub limit: FailsafeLimit,
}

impl RenewalObligations {
    /// Returns the obligations that satisfy both `self` and `other`.
    #[must_use]
    pub fn combined_with(&self, other: &Self) -> Self {
        Self {
            promises: self.promises.stricter_with(&other.promises),
            limit: self.limit.min(other.limit),
        }
    }

    /// True if an agent that keeps these obligations also keeps `other`.
    pub fn implies(&self, other: &Self) -> bool {
        let both = self.combined_with(other);
        let witnesses = |obligations: &Self| {
            obligations.promises.hold.as_ref().map(|hold| hold.witnesses.clone())
        };
        (witnesses(&both), &both.promises.rpo, both.limit)
            == (witnesses(self), &self.promises.rpo, self.limit)
    }

    /// Returns the part of the `desired` obligations that a lease renewal may promise, given that
    /// `self` is what the stored record contains.
    ///
    /// An RPO or a time limit that the record does not cover is left out. The failsafe witnesses
    /// cannot be left out, because a renewal without them promises that the primary stops when its
    /// lease expires. If the record lacks a desired witness, the result therefore repeats
    /// `reported`, the failsafe promise of the renewals so far, or else the record's own.
    pub fn promisable_part(&self, desired: Self, reported: Option<&FailsafeGuarantee>) -> Self {
        let WitnessGuarantees { hold, rpo } = desired.promises;
        let hold = match (&self.promises.hold, hold) {
            (None, hold) => hold,
            (Some(recorded), Some(hold)) if hold.witnesses.is_subset(&recorded.witnesses) => {
                Some(hold)
            }
            (Some(recorded), _) => Some(reported.unwrap_or(recorded).clone()),
        };
        let rpo = rpo.zip(self.promises.rpo.as_ref()).and_then(|(rpo, recorded)| {
            let witnesses = &rpo.witnesses & &recorded.witnesses;
            let is_covered = recorded.ms <= rpo.ms && !witnesses.is_empty();
            is_covered.then_some(RpoGuarantee { witnesses, ..rpo })
        });
        let limit = if self.limit <= desired.limit { desired.limit } else { FailsafeLimit::None };
        Self { promises: WitnessGuarantees { hold, rpo }, limit }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn obligations() -> impl Strategy<Value = RenewalObligations> {
        let witnesses = || {
            let name = |name: String| name.parse().expect("a letter is a valid name");
            prop::collection::btree_set("[abc]".prop_map(name), 0..3)
        };
        let hold = witnesses().prop_map(|witnesses| FailsafeGuarantee { witnesses, run: Nonce(1) });
        let rpo =
            (1..3_u64, witnesses()).prop_map(|(ms, witnesses)| RpoGuarantee { ms, witnesses });
        (prop::option::of(hold), prop::option::of(rpo), 0..3_u64).prop_map(|(hold, rpo, ms)| {
            RenewalObligations {
                promises: WitnessGuarantees { hold, rpo },
                limit: FailsafeLimit::from_ms(ms),
            }
        })
    }

    proptest! {
        #[test]
        fn a_record_covers_whatever_it_allows(
            named in obligations(), other in obligations(), desired in obligations(),
        ) {
            let recorded = named.combined_with(&other);
            let allowed = recorded.promisable_part(desired.clone(), named.promises.hold.as_ref());
            prop_assert!(recorded.implies(&allowed), "{allowed:?}");
            let has_no_witness = desired.promises.rpo.iter().any(|it| it.witnesses.is_empty());
            prop_assert!(allowed == desired || !recorded.implies(&desired) || has_no_witness);
        }
    }
}
