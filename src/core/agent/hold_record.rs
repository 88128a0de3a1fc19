//! What a primary's agent stores, so that its next start can continue a hold or a pause (protocol.md K10).
//!
//! The coordinators may not see that start. They prove the end of the primary by the promises of its last
//! committed renewal, so the record must cover each promise before a renewal makes it:
//!
//! ```text
//! a new promise ──> the record covers it ──> renewals make it ──> none of them can be the last in the log
//!                                                                 ──> the record may drop it
//! ```
//! Without a record any promise is safe, because the next start then has no right until it reaches a
//! coordinator.

use serde::{Deserialize, Serialize};

use super::hold::FailsafeLimit;
use super::terms::PrimaryTerms;
use crate::id::{Epoch, Nonce};
use crate::role::{FailsafePromise, RpoPromise, WitnessPromises};
use crate::time::ClockReading;

/// The record of one primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldRecord {
    /// The record is valid only while this server runs.
    pub server: ServerRun,
    /// The terms of the last instruction.
    pub terms: PrimaryTerms,
    /// The promises that the next start must keep.
    pub obligations: RenewalObligations,
    /// The ttl of the last lease. A certificate of the witnesses lasts as long (K7).
    pub lease_ttl_ms: u64,
    /// When an acknowledged renewal was sent. The hold limit counts from there, so a restart cannot extend
    /// it.
    pub renewed_at: Option<ClockReading>,
}

/// One run of a primary's server under one fencer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRun {
    /// The epoch in which it is primary.
    pub epoch: Epoch,
    /// The run of its fencer.
    pub fencer: Nonce,
    /// When that fencer started it.
    pub started_at: ClockReading,
}

/// Everything that renewals promise about the time after the lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalObligations {
    /// The witnesses of a hold and of a hard RPO.
    pub promises: WitnessPromises,
    /// The hold limit.
    pub limit: FailsafeLimit,
}

impl RenewalObligations {
    /// The obligations that keep both these and the others.
    #[must_use]
    pub fn combined_with(&self, other: &Self) -> Self {
        Self {
            promises: self.promises.stricter_with(&other.promises),
            limit: self.limit.min(other.limit),
        }
    }

    /// Whether an agent that keeps these also keeps the others.
    pub fn implies(&self, other: &Self) -> bool {
        let both = self.combined_with(other);
        let witnesses = |it: &'_ Self| it.promises.hold.as_ref().map(|hold| hold.witnesses.clone());
        (witnesses(&both), &both.promises.rpo, both.limit)
            == (witnesses(self), &self.promises.rpo, self.limit)
    }

    /// The part of `wanted` that these obligations cover. A renewal without a hold promises that the primary
    /// ends with its lease, so if too little is covered, `named` is repeated, the hold of the renewals so
    /// far.
    pub fn promisable_part(&self, desired: Self, named: Option<&FailsafePromise>) -> Self {
        let WitnessPromises { hold, rpo } = desired.promises;
        let hold = match (&self.promises.hold, hold) {
            (None, hold) => hold,
            (Some(own), Some(hold)) if hold.witnesses.is_subset(&own.witnesses) => Some(hold),
            (Some(own), _) => Some(named.unwrap_or(own).clone()),
        };
        let rpo = rpo.zip(self.promises.rpo.as_ref()).and_then(|(rpo, own)| {
            let witnesses = &rpo.witnesses & &own.witnesses;
            (own.ms <= rpo.ms && !witnesses.is_empty()).then_some(RpoPromise { witnesses, ..rpo })
        });
        let limit = if self.limit <= desired.limit { desired.limit } else { FailsafeLimit::None };
        Self { promises: WitnessPromises { hold, rpo }, limit }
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
        let hold = witnesses().prop_map(|witnesses| FailsafePromise { witnesses, run: Nonce(1) });
        let rpo = (1..3_u64, witnesses()).prop_map(|(ms, witnesses)| RpoPromise { ms, witnesses });
        (prop::option::of(hold), prop::option::of(rpo), 0..3_u64).prop_map(|(hold, rpo, ms)| {
            RenewalObligations {
                promises: WitnessPromises { hold, rpo },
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
