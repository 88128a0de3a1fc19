//! Guarantees that a primary makes in its lease renewals, and that depend on particular standbys,
//! called its *witnesses*.
//!
//! One guarantee limits how long an asynchronous primary continues in failsafe mode, under the
//! witness confirmation rule (K7). The other limits how far the witnesses may lag, under the
//! recovery point deadline rule (H7). If the primary becomes unreachable, the coordinators use its
//! last committed guarantees to prove that it has stopped, and to bound the data loss.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Nonce};
use crate::mutant::{Mutant, is_rule_disabled};

/// The guarantees in one lease renewal that depend on particular standbys (witnesses). They count
/// only if the fencer is guaranteed to kill the primary at its deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WitnessGuarantees {
    /// The limit on failsafe mode for an asynchronous (lease mode) primary. `None` means that such
    /// a primary stops when its lease expires.
    #[n(0)]
    pub hold: Option<FailsafeGuarantee>,
    /// The limit on replication lag. `None` if no hard RPO is in effect.
    #[n(1)]
    pub rpo: Option<RpoGuarantee>,
}

/// A primary's guarantee about failsafe mode: after its lease expires, it runs for at most one TTL
/// beyond the last write that all listed standbys have flushed. Detaching one of them therefore
/// stops the primary. See the witness confirmation rule (K7).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FailsafeGuarantee {
    /// The standbys that must keep flushing the primary's writes. Empty if no other instance can
    /// become the primary, in which case failsafe mode never ends.
    #[n(0)]
    pub witnesses: BTreeSet<InstanceName>,
    /// Identifies the run of the fencer process that enforces this guarantee.
    #[n(1)]
    pub run: Nonce,
}

/// A primary's guarantee that none of the listed standbys lacks more than `ms` milliseconds of
/// acknowledged commits. See the recovery point deadline rule (H7).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RpoGuarantee {
    /// The recovery point objective, in milliseconds.
    #[n(0)]
    pub ms: u64,
    /// The standbys in other regions to which the guarantee applies.
    #[n(1)]
    pub witnesses: BTreeSet<InstanceName>,
}

impl WitnessGuarantees {
    /// Returns the guarantees in the form that a renewal's report stores: boxed, or `None` if there
    /// are none.
    pub fn into_boxed_option(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    /// Returns the stricter combination of both sets of guarantees: the witnesses of both, and the
    /// smaller RPO. Failsafe mode is allowed only if both allow it.
    #[must_use]
    pub fn stricter_with(&self, other: &Self) -> Self {
        let own = self
            .hold
            .as_ref()
            .or(other.hold.as_ref().filter(|_| is_rule_disabled(Mutant::HoldAfterCommit)));
        let hold = own.zip(other.hold.as_ref());
        let hold = hold
            .map(|(a, b)| FailsafeGuarantee { witnesses: &a.witnesses | &b.witnesses, run: b.run });
        let rpo = match (&self.rpo, &other.rpo) {
            (Some(a), Some(b)) => {
                Some(RpoGuarantee { ms: a.ms.min(b.ms), witnesses: &a.witnesses | &b.witnesses })
            }
            (a, b) => a.clone().or_else(|| b.clone()),
        };
        Self { hold, rpo }
    }
}
