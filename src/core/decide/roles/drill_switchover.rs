//! Completes the switchover with which a drill simulates the loss of a zone or region.
//!
//! Under the lossless drill rule (V4), a drill must not lose a commit. Its candidate is promoted
//! only if it has all of the old primary's WAL, even where the loss bound would allow less.
//! Otherwise the old primary becomes primary again.

use super::fence::{REINSTATE_AFTER, promotion_proofs};
use super::{ReconcileAction, ReconcilePass};
use crate::role::DataLoss;
use crate::state::role::row::Fence;
use crate::time::Micros;

impl ReconcilePass<'_> {
    /// Returns the next action of a drill's switchover after the old primary has shut down cleanly.
    ///
    /// Returns `None` if this is not a drill's switchover, or if the drill has stopped and the old
    /// primary cannot take the role back. The operation then continues as an ordinary switchover.
    pub(super) fn drill_switchover_action(
        &self,
        fence: &Fence,
        since: Micros,
    ) -> Option<ReconcileAction> {
        let (case, holder) = (self.evidence(None)?, self.role.holder.as_ref()?);
        if case.drill?.down.is_none() {
            return self.reinstate_old_primary(fence, REINSTATE_AFTER, false);
        }
        let (to, all) = (
            fence.kind.requested_candidate()?,
            self.ranked_candidates(fence.kind.requested_candidate()),
        );
        let candidate =
            all.iter().find(|candidate| candidate.spec.name == *to && self.is_reachable(to));
        if let Some(fetch) =
            candidate.and_then(|candidate| self.fetch_missing_wal(fence, candidate))
        {
            return Some(fetch);
        }
        let is_complete = case.max_data_loss(to) == DataLoss::ZERO
            && promotion_proofs(&case, to, DataLoss::ZERO).is_ok();
        let Some(candidate) = candidate.filter(|_| is_complete) else {
            let waits =
                || ReconcileAction::Wait(format!("waiting until {to} has all WAL of {holder}"));
            return Some(self.reinstate_old_primary(fence, since, false).unwrap_or_else(waits));
        };
        if self.awaits_sync_standbys(fence, to) && since < REINSTATE_AFTER {
            return Some(ReconcileAction::Wait(format!(
                "waiting for the future standbys of {to} to confirm that they have detached from \
                 the old primary"
            )));
        }
        Some(self.try_grant(fence, candidate).unwrap_or_else(|why| {
            self.seek_approval(fence, to)
                .unwrap_or_else(|asked| ReconcileAction::Wait(asked.unwrap_or(why).to_string()))
        }))
    }
}
