//! Explains to operators why a check in `grant_checks` has failed: which fencing evidence is
//! missing, or by how much the possible data loss exceeds the bound.
//!
//! These functions only describe a refusal. They never decide whether a candidate is promoted.

use super::grant_checks::FailoverEvidence;
use super::row::Fence;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, FencerGuarantee};
use crate::spec::LossBound;
use crate::state::legacy::sentences::reason_at_level;
use crate::state::version::LOSS_BOUND_MESSAGE_LEVEL;

impl FailoverEvidence<'_> {
    pub(super) fn explain_missing_fencing_proof(
        &self,
        fence: &Fence,
        holder: &InstanceName,
    ) -> Reason {
        let mut why = match fence.receipts.get(holder) {
            Some(_) => vec![reason!(end_not_certain, holder)],
            None => vec![reason!(no_stop_receipt, holder)],
        };
        for set in &self.role.ack_sets {
            match set.fencing_quorum() {
                None => why.push(reason_at_level(self.level, reason!(commits_may_be_unprotected))),
                Some(_) if set.has_fencing_quorum(fence.receipts.keys()) => {}
                Some(need) => {
                    let have = fence.receipts.keys().filter(|name| set.members.contains(*name));
                    why.push(reason!(too_few_receipts, have = have.count(), need, set));
                }
            }
        }
        if self.role.can_expiry_prove_fencing(self.policy.mode) {
            why.push(match (self.role.lapsed, self.role.paused.is_some()) {
                (None, _) => reason!(lease_not_lapsed),
                (_, true) => reason!(lapse_under_pause),
                (Some(FencerGuarantee::Weak), _) => reason!(lapse_of_weak_fencer),
                _ if self.promised_failsafe_terms().is_some() => {
                    match Vec::from_iter(self.failsafe_witnesses()) {
                        witnesses if witnesses.is_empty() => reason!(holds_alone, holder),
                        witnesses => reason!(holds_by_witnesses, holder, witnesses),
                    }
                }
                _ => reason!(lapse_after_paused_renewal),
            });
        }
        if self.may_commit_without_standbys() {
            why.push(reason!(unprotected_in_pause));
        }
        why.extend(self.explain_missing_remote_proof());
        reason!(several, reasons = why)
    }

    pub(super) fn explain_excess_loss(&self, loss: DataLoss) -> Reason {
        let bound = &self.policy.loss_bound;
        let bytes = match bound.max_bytes {
            LossBound::UNLIMITED_BYTES if self.level >= LOSS_BOUND_MESSAGE_LEVEL => Reason::NONE,
            most => reason!(and_bytes, most),
        };
        reason!(
            loss_above_bound,
            ms = loss.ms,
            bytes = loss.bytes,
            most_ms = bound.max_ms,
            most_bytes = bytes
        )
    }
}
