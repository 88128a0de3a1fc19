//! Tracks the instances that were admitted from quarantine for last copy recovery (B3b).
//!
//! Such an instance may lack commits that it once acknowledged, so its fence acknowledgements must
//! not count as proof that a candidate has every commit.

use super::row::{QuarantineAdmission, ServiceRole};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::{DesiredRole, Directive, Receipt};

impl ServiceRole {
    /// Returns true if the instance was admitted from quarantine, and may therefore lack commits
    /// that it acknowledged as a synchronous standby.
    pub fn has_untrusted_data(&self, name: &InstanceName) -> bool {
        self.instances.get(name).is_some_and(|row| row.doubt.is_some())
    }

    /// Returns the admission from quarantine that makes this instance's fence acknowledgements
    /// worthless as proofs, if there is one. An instance that became primary after its admission is
    /// trusted for its own epoch, so the result is then `None`.
    pub fn quarantine_admission(&self, name: &InstanceName) -> Option<&QuarantineAdmission> {
        let doubt = self.instances.get(name)?.doubt.as_ref()?;
        let is_holder =
            self.holder.as_ref() == Some(name) || is_rule_disabled(Mutant::DoubtUntilCovered);
        let is_granted = is_holder && doubt.since < self.epoch.revision;
        (!is_granted).then_some(doubt)
    }

    /// Returns the acknowledgement of the open fence from an instance that was admitted from
    /// quarantine.
    pub fn untrusted_fence_ack(&self, name: &InstanceName) -> Option<&Receipt> {
        let fence = self.fence.as_ref()?.fence;
        self.quarantine_admission(name)?.receipt.as_ref().filter(|receipt| receipt.fence == fence)
    }

    /// Returns true if the open fence accepts agent starts that would otherwise be quarantined, for
    /// last copy recovery (B3b).
    pub fn admits_quarantined(&self) -> bool {
        self.fence.as_ref().is_some_and(|fence| fence.admits.is_some())
    }

    /// Returns true if the instance was admitted from quarantine after the current primary was
    /// chosen.
    pub(super) fn is_provisionally_admitted(&self, name: &InstanceName) -> bool {
        self.quarantine_admission(name).is_some_and(|doubt| doubt.since > self.epoch.revision)
    }

    /// Returns the instances that were admitted during an aborted fence to quarantine. No promotion
    /// was approved, so their data must not be used for a primary or a standby.
    pub(super) fn quarantine_again(&mut self, revision: Revision) {
        let epoch = self.epoch;
        for row in self.instances.values_mut() {
            if let Some(doubt) = row.doubt.take_if(|doubt| doubt.since > epoch.revision) {
                row.quarantined = Some(doubt.why);
                row.directive = Directive { epoch, revision, order: DesiredRole::Quarantined };
            }
        }
    }
}
