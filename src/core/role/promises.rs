//! The promises of a renewal that rest on standbys, which are their *witnesses* (protocol.md K7, H7).

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Nonce};
use crate::mutant::{Mutant, leaves_out};

/// The promises of one renewal. They count only if the holder is armed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WitnessPromises {
    /// `None`: in lease mode the primary ends with its lease.
    #[n(0)]
    pub hold: Option<FailsafePromise>,
    /// `None`: no hard RPO is in force.
    #[n(1)]
    pub rpo: Option<RpoPromise>,
}

/// K7: past its lease, the primary runs for at most a ttl after a write that each witness has flushed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FailsafePromise {
    /// Empty: no other instance may be primary, and the hold has no end.
    #[n(0)]
    pub witnesses: BTreeSet<InstanceName>,
    /// The run of the fencer that guards the primary.
    #[n(1)]
    pub run: Nonce,
}

/// H7: no witness lacks the acknowledged commits of more than this time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RpoPromise {
    /// The time.
    #[n(0)]
    pub ms: u64,
    /// Standbys in other regions.
    #[n(1)]
    pub witnesses: BTreeSet<InstanceName>,
}

impl WitnessPromises {
    /// The form in a report.
    pub fn into_boxed_option(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    /// The promises that keep both these and the others.
    #[must_use]
    pub fn stricter_with(&self, other: &Self) -> Self {
        let own = self
            .hold
            .as_ref()
            .or(other.hold.as_ref().filter(|_| leaves_out(Mutant::HoldAfterCommit)));
        let hold = own.zip(other.hold.as_ref());
        let hold = hold
            .map(|(a, b)| FailsafePromise { witnesses: &a.witnesses | &b.witnesses, run: b.run });
        let rpo = match (&self.rpo, &other.rpo) {
            (Some(a), Some(b)) => {
                Some(RpoPromise { ms: a.ms.min(b.ms), witnesses: &a.witnesses | &b.witnesses })
            }
            (a, b) => a.clone().or_else(|| b.clone()),
        };
        Self { hold, rpo }
    }
}
