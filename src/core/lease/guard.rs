//! Lets a resource reject requests from a former lease holder, by using the epoch as a fencing
//! token.
//!
//! Each request carries the writer's epoch, and the resource rejects any epoch below the highest
//! that it has accepted. This is the stale command rule (S4). A holder that was frozen between
//! checking its lease and writing therefore cannot overwrite its successor's work, whatever its
//! clock says.

use crate::id::Epoch;
use crate::mutant::{Mutant, is_rule_disabled};

/// Error for a request whose epoch is lower than one that the resource has already accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "epoch {given} is over: this resource has already accepted the newer epoch {highest} (fencing \
     token), so the request is refused; check who holds the lease now"
)]
pub struct EpochOver {
    /// The epoch that the rejected request carried.
    pub given: Epoch,
    /// The highest epoch that the resource has accepted.
    pub highest: Epoch,
}

/// Tracks the highest epoch that a resource has accepted, and rejects lower ones.
///
/// If the resource's data outlives its process, store [`EpochGuard::highest`] in the same
/// transaction as the data, and restore it with [`EpochGuard::since`]. Otherwise the resource would
/// accept a former holder's requests again after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochGuard {
    highest: Epoch,
}

impl EpochGuard {
    /// Creates a guard for a resource that has not accepted any epoch yet.
    pub const fn new() -> Self {
        Self { highest: Epoch::NONE }
    }

    /// Creates a guard for a resource that has already accepted epochs up to `highest`.
    pub const fn since(highest: Epoch) -> Self {
        Self { highest }
    }

    /// Accepts a request with `epoch`, and rejects all lower epochs from then on. The same epoch
    /// can be accepted any number of times.
    ///
    /// # Errors
    /// Returns [`EpochOver`] if a higher epoch was accepted before. The caller must not carry out
    /// the request.
    pub fn admit(&mut self, epoch: Epoch) -> Result<(), EpochOver> {
        if epoch < self.highest && !is_rule_disabled(Mutant::GuardCompares) {
            return Err(EpochOver { given: epoch, highest: self.highest });
        }
        self.highest = epoch;
        Ok(())
    }

    /// Returns the highest epoch accepted so far.
    pub const fn highest(&self) -> Epoch {
        self.highest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::Revision;

    fn epoch(incarnation: u64, revision: u64) -> Epoch {
        Epoch { incarnation, revision: Revision(revision) }
    }

    #[test]
    fn a_stale_epoch_is_refused_and_the_error_names_the_newer_epoch() {
        let mut guard = EpochGuard::new();
        assert_eq!(guard.admit(epoch(1, 7)), Ok(()));
        assert_eq!(guard.admit(epoch(1, 7)), Ok(()));
        assert_eq!(guard.admit(epoch(2, 3)), Ok(()));
        let over = guard.admit(epoch(1, 9)).expect_err("2.3 has acted");
        assert_eq!(over, EpochOver { given: epoch(1, 9), highest: epoch(2, 3) });
        assert!(over.to_string().contains("has already accepted the newer epoch 2.3"));
        // A restart that keeps the highest epoch changes nothing. One that forgets it admits every
        // epoch.
        assert!(EpochGuard::since(guard.highest()).admit(epoch(1, 9)).is_err());
        assert!(EpochGuard::new().admit(epoch(1, 9)).is_ok());
    }

    proptest! {
        /// Whatever comes in whatever order, what has an effect never goes back (S4), and nothing
        /// is refused that is as new as anything before it.
        #[test]
        fn effects_never_go_back(requests in prop::collection::vec((0_u64..3, 0_u64..5), 0..40)) {
            let mut guard = EpochGuard::new();
            let mut highest = Epoch::NONE;
            for (incarnation, revision) in requests {
                let epoch = epoch(incarnation, revision);
                prop_assert_eq!(guard.admit(epoch).is_ok(), epoch >= highest);
                highest = highest.max(epoch);
            }
        }
    }
}
