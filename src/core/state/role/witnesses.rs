//! Derives failover evidence from the promises in the primary's last lease renewal.
//!
//! A *witness* is a standby that the renewal lists, and whose WAL flushes the primary depends on.
//! In lease mode, the primary stays in failsafe mode only while every witness keeps flushing, so
//! one detached witness eventually stops it (the witness fencing rule, K8). With a hard recovery
//! point objective (RPO), the primary blocks commits before a witness falls further behind than the
//! RPO, which limits a failover's data loss (the recovery point bound, H8).

use std::collections::BTreeSet;

use super::grant_checks::FailoverEvidence;
use super::holder::LastLeaseRenewal;
use crate::id::{InstanceName, Nonce};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::{FailsafeGuarantee, FencerGuarantee, Position, WitnessGuarantees};

impl<'a> FailoverEvidence<'a> {
    fn last_renewal_promises(&self) -> Option<(&'a LastLeaseRenewal, &'a WitnessGuarantees)> {
        let last = self.renewal_in_epoch()?;
        Some((last, last.report.promises.as_deref()?))
    }

    /// Returns the terms under which the primary may continue in failsafe mode after its lease
    /// expires, as promised in its last renewal.
    pub fn promised_failsafe_terms(&self) -> Option<&'a FailsafeGuarantee> {
        let (_, promises) = self.last_renewal_promises()?;
        promises.hold.as_ref().filter(|_| !is_rule_disabled(Mutant::HoldNeedsWitness))
    }

    /// Returns the id of the fencer process whose primary may still be running after its lease
    /// expired, because of failsafe mode or a maintenance pause.
    pub fn fencer_that_may_continue(&self) -> Option<Nonce> {
        self.promised_failsafe_terms()
            .map(|hold| hold.run)
            .or_else(|| self.fencer_allowed_by_pause())
    }

    /// Returns the standbys that the primary needs in order to stay in failsafe mode. A fence
    /// acknowledgement from any one of them leads to the end of that mode.
    pub fn failsafe_witnesses(&self) -> impl Iterator<Item = &'a InstanceName> + use<'a> {
        self.promised_failsafe_terms().into_iter().flat_map(|hold| &hold.witnesses)
    }

    /// Returns true if the old primary's failsafe mode has ended: a witness has acknowledged the
    /// open fence, and the Raft leader has recorded that the required wait is over.
    pub fn has_failsafe_ended(&self) -> bool {
        let fence = self.role.fence.as_ref().map(|fence| fence.fence);
        fence.is_some() && self.fencing_evidence.and_then(|row| row.witnessed) == fence
    }

    /// Returns true if `candidate`, whose WAL ends at `held`, is one of `witnesses` or has all the
    /// WAL that one of them reported in its fence acknowledgement.
    pub(super) fn has_witness_wal(
        &self,
        witnesses: &BTreeSet<InstanceName>,
        candidate: &InstanceName,
        held: &Position,
    ) -> bool {
        let receipts = self.role.fence.iter().flat_map(|fence| &fence.receipts);
        let mut ends = receipts.filter(|(name, _)| witnesses.contains(*name));
        witnesses.contains(candidate)
            || ends
                .any(|(_, receipt)| receipt.position.is_some_and(|end| held.is_at_or_beyond(&end)))
            || is_rule_disabled(Mutant::LossOfWitness)
    }

    /// Returns the hard recovery point objective (RPO) in milliseconds that the primary promised in
    /// its last renewal, and the standbys that witness it.
    ///
    /// Returns `None` if there is no promise that can be relied on. The fencer must be guaranteed
    /// to kill PostgreSQL, and the agent must not have restarted since, because a new agent does
    /// not know the promise.
    pub fn promised_hard_rpo(&self) -> Option<(u64, &'a BTreeSet<InstanceName>)> {
        let (last, promises) = self.last_renewal_promises()?;
        let session = self.role.instances.get(&last.instance).map(|row| row.session);
        let is_reliable = last.report.armed == FencerGuarantee::Armed
            && (session == Some(last.session) || is_rule_disabled(Mutant::RpoOfThisStart));
        promises.rpo.as_ref().filter(|_| is_reliable).map(|rpo| (rpo.ms, &rpo.witnesses))
    }

    /// Returns the maximum data loss in milliseconds if `candidate` is promoted, under the recovery
    /// point bound (H8). Returns `None` unless a hard RPO applies and the candidate has all the WAL
    /// of a witness.
    pub fn hard_rpo_loss_bound_ms(&self, candidate: &InstanceName, held: &Position) -> Option<u64> {
        let (ms, witnesses) = self.promised_hard_rpo()?;
        self.has_witness_wal(witnesses, candidate, held).then_some(ms)
    }
}
