//! What the promises of the last renewal prove: the end of a hold in lease mode (protocol.md K8), and the
//! loss under a hard RPO (H8).

use std::collections::BTreeSet;

use super::grant_checks::FailoverEvidence;
use super::holder::LastRenewal;
use crate::id::{InstanceName, Nonce};
use crate::mutant::{Mutant, leaves_out};
use crate::role::{FailsafePromise, FencerGuarantee, Position, WitnessPromises};

impl<'a> FailoverEvidence<'a> {
    fn last_renewal_promises(&self) -> Option<(&'a LastRenewal, &'a WitnessPromises)> {
        let last = self.last_renewal().filter(|last| last.epoch == self.role.epoch)?;
        Some((last, last.report.promises.as_deref()?))
    }

    /// The hold by which the primary may outlive its lease.
    pub fn failsafe_promise(&self) -> Option<&'a FailsafePromise> {
        self.last_renewal_promises()?
            .1
            .hold
            .as_ref()
            .filter(|_| !leaves_out(Mutant::HoldNeedsWitness))
    }

    /// The run of the fencer whose primary may have outlived its lease, under a hold or a pause.
    pub fn fencer_that_may_continue(&self) -> Option<Nonce> {
        self.failsafe_promise().map(|hold| hold.run).or_else(|| self.paused_fencer())
    }

    /// The witnesses of that hold. A receipt of one of them ends it.
    pub fn failsafe_witnesses(&self) -> impl Iterator<Item = &'a InstanceName> + use<'a> {
        self.failsafe_promise().into_iter().flat_map(|hold| &hold.witnesses)
    }

    /// Whether the leader has waited after the receipt of a witness, under the open fence.
    pub fn has_failsafe_ended(&self) -> bool {
        let fence = self.role.fence.as_ref().map(|fence| fence.fence);
        fence.is_some() && self.fencing_evidence.and_then(|row| row.witnessed) == fence
    }

    /// Whether an instance whose WAL reaches to `held` has all that one of the witnesses has flushed.
    pub(super) fn has_witness_wal(
        &self,
        witnesses: &BTreeSet<InstanceName>,
        candidate: &InstanceName,
        held: &Position,
    ) -> bool {
        let receipts = self.role.fence.iter().flat_map(|fence| &fence.receipts);
        let mut ends = receipts.filter(|(name, _)| witnesses.contains(*name));
        witnesses.contains(candidate)
            || ends.any(|(_, receipt)| receipt.position.is_some_and(|end| held.covers(&end)))
            || leaves_out(Mutant::LossOfWitness)
    }

    /// The hard RPO of the last renewal with its witnesses, if that proves something. A later start of the
    /// agent does not know the promise.
    pub fn hard_rpo(&self) -> Option<(u64, &'a BTreeSet<InstanceName>)> {
        let (last, promises) = self.last_renewal_promises()?;
        let session = self.role.instances.get(&last.instance).map(|row| row.session);
        let is_kept = last.report.armed == FencerGuarantee::Armed
            && (session == Some(last.session) || leaves_out(Mutant::RpoOfThisStart));
        promises.rpo.as_ref().filter(|_| is_kept).map(|rpo| (rpo.ms, &rpo.witnesses))
    }

    /// H8: the time whose commits of the holder this candidate lacks at most.
    pub fn hard_rpo_ms(&self, candidate: &InstanceName, held: &Position) -> Option<u64> {
        let (ms, witnesses) = self.hard_rpo()?;
        self.has_witness_wal(witnesses, candidate, held).then_some(ms)
    }
}
