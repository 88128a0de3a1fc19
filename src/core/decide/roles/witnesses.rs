//! The end of a hold in lease mode (protocol.md K8): the leader waits for a ttl after the last flush of a
//! witness that has detached.
//!
//! A receipt names the end of the witness's WAL. If the leader has seen that position earlier, the witness
//! has flushed no commit since, and the wait counts from then. So it overlaps with the wait for the lapse.

use std::collections::BTreeMap;

use super::ReconcilePass;
use crate::id::{InstanceName, Revision};
use crate::lease::{ClockMargins, min_elapsed};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::time::ClockReading;

#[derive(Clone, Debug, Default)]
pub(super) struct WitnessFlushTimes {
    /// The newest reported position of each standby, and since when it has stood.
    reported: BTreeMap<InstanceName, (Position, ClockReading)>,
    /// The fence of each standby's receipt, and an instant after its last flush.
    detached: BTreeMap<InstanceName, (Revision, ClockReading)>,
}

impl ReconcilePass<'_> {
    pub(super) fn track_witness_flushes(&mut self) {
        let last = self.view.state.holders().get(self.name).and_then(|row| row.renewal.as_ref());
        let hold = last.and_then(|last| last.report.promises.as_ref()?.hold.as_ref());
        let (Some(hold), now, ends) = (hold, self.view.now, &mut self.memory.witness_positions)
        else {
            self.memory.witness_positions = WitnessFlushTimes::default();
            return;
        };
        for name in &hold.witnesses {
            let fence = self.role.fence.as_ref();
            if let Some(receipt) = fence.and_then(|fence| fence.receipts.get(name)) {
                let covers =
                    |(at, _): &&(Position, _)| receipt.position.is_some_and(|it| at.covers(&it));
                let since = ends.reported.get(name).filter(covers).map_or(now, |(_, since)| *since);
                let known = ends.detached.get(name).filter(|(fence, _)| *fence == receipt.fence);
                let since = known.map_or(since, |(_, known)| known.earlier(since));
                ends.detached.insert(name.clone(), (receipt.fence, since));
            } else if let Some(at) = self
                .view
                .facts
                .latest_report(self.name, name)
                .and_then(|it| it.observation.position)
                && ends.reported.get(name).is_none_or(|(known, _)| *known != at)
            {
                ends.reported.insert(name.clone(), (at, now));
            }
        }
    }

    /// The time that the leader has waited, with a line for its log. A node with a strange clock has no
    /// facts, and abstains (C9).
    pub(super) fn completed_witness_wait(
        &self,
        case: &FailoverEvidence<'_>,
    ) -> Option<(u64, String)> {
        let (fence, ttl_ms) = (self.role.fence.as_ref()?, case.last_renewal()?.ttl_ms);
        let has_waited = |name: &&InstanceName| {
            self.memory.witness_positions.detached.get(*name).is_some_and(|(of, since)| {
                *of == fence.fence
                    && (min_elapsed(self.view.now, *since)
                        >= ClockMargins::PRODUCTION.extended_ttl(ttl_ms)
                        || leaves_out(Mutant::WitnessAwaited))
            })
        };
        let witness = case.failsafe_witnesses().find(has_waited)?;
        let text = format!(
            "the old primary can commit without a lease only while standby {witness} confirms it, \
             and that standby has detached and flushed no WAL for {ttl_ms} ms; recording that the \
             old primary can no longer do so"
        );
        (self.has_collected_reports && !case.has_failsafe_ended()).then_some((ttl_ms, text))
    }

    /// Whether a witness of the hold has given its receipt, or can give one.
    pub(super) fn has_available_witness(&self, case: &FailoverEvidence<'_>) -> bool {
        let has_receipt = |name| self.role.fence.iter().any(|it| it.receipts.contains_key(name));
        case.failsafe_witnesses().any(|name| has_receipt(name) || self.is_reachable(name))
    }

    /// Whether an instance reports that could prove the end of the hold, if there is one.
    pub(super) fn check_failsafe_end_provable(&self) -> Result<(), Reason> {
        let case = self.evidence(None).filter(|case| case.failsafe_promise().is_some());
        match case.zip(self.role.holder.as_ref()) {
            Some((case, holder))
                if !self.has_available_witness(&case) && !self.is_reachable(holder) =>
            {
                Err(reason!(no_witness_reports, holder))
            }
            _ => Ok(()),
        }
    }

    /// Whether the next session of the primary's agent may continue a hold or a pause. A start with an open
    /// session has had that chance.
    pub(super) fn may_resume_after_expiry(&self) -> bool {
        let row = self.role.holder.as_ref().and_then(|holder| self.role.instances.get(holder));
        self.evidence(None).is_some_and(|case| case.fencer_that_may_continue().is_some())
            && !row.is_some_and(|row| self.view.state.sessions().contains_key(&row.session))
    }
}
