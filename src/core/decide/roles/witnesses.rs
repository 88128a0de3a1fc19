//! Decides when a primary with asynchronous replication (lease mode) can no longer be running in
//! failsafe mode. This implements the witness fencing rule (K8).
//!
//! In failsafe mode the primary outlives its lease, as long as certain standbys, its *witnesses*,
//! keep flushing its WAL. Each flush lets the primary accept writes for one more lease TTL. So
//! after a witness has detached, the Raft leader must wait one TTL from that witness's last flush.
//! Otherwise the old primary could still be accepting writes when the new one is promoted.
//!
//! A witness's fence acknowledgement contains the end of its WAL. If the leader had already seen
//! that position in an earlier report, the witness has flushed nothing since, and the wait counts
//! from that report. The wait then overlaps with the wait for the lease to expire.

use std::collections::BTreeMap;

use super::ReconcilePass;
use crate::id::{InstanceName, Revision};
use crate::lease::{ClockMargins, min_elapsed};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::time::ClockReading;

/// The Raft leader's record of when each witness last flushed WAL. A witness is a standby whose
/// flushes let the primary continue without a lease.
#[derive(Clone, Debug, Default)]
pub(super) struct WitnessFlushTimes {
    /// For each witness, its newest reported WAL position, and when the leader first saw that
    /// position.
    reported: BTreeMap<InstanceName, (Position, ClockReading)>,
    /// For each witness that has detached, the fence that it acknowledged, and an instant that is
    /// known to be after its last WAL flush.
    detached: BTreeMap<InstanceName, (Revision, ClockReading)>,
}

impl ReconcilePass<'_> {
    /// Updates the times of the witnesses' last WAL flushes from their reports and fence
    /// acknowledgements. Clears the times if the primary's last renewal does not use failsafe mode.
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
                let covers = |(at, _): &&(Position, _)| {
                    receipt.position.is_some_and(|position| at.is_at_or_beyond(&position))
                };
                let since = ends.reported.get(name).filter(covers).map_or(now, |(_, since)| *since);
                let known = ends.detached.get(name).filter(|(fence, _)| *fence == receipt.fence);
                let since = known.map_or(since, |(_, known)| known.earlier(since));
                ends.detached.insert(name.clone(), (receipt.fence, since));
            } else if let Some(at) = self
                .view
                .facts
                .latest_report(self.name, name)
                .and_then(|fact| fact.observation.position)
                && ends.reported.get(name).is_none_or(|(known, _)| *known != at)
            {
                ends.reported.insert(name.clone(), (at, now));
            }
        }
    }

    /// Checks whether a witness has detached and has flushed no WAL for a full lease TTL, which
    /// ends the old primary's failsafe mode. Returns that TTL in milliseconds, and a message for
    /// the leader's log.
    ///
    /// Returns `None` if the wait is not over, or if its end is already recorded. A coordinator
    /// whose clock disagrees with the others also returns `None`, under the clock skew rule (C9),
    /// because it has no usable reports.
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
                        || is_rule_disabled(Mutant::WitnessAwaited))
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

    /// True if a witness of the primary's failsafe mode has acknowledged the fence, or is reachable
    /// and so can still acknowledge it.
    pub(super) fn has_available_witness(&self, case: &FailoverEvidence<'_>) -> bool {
        let has_receipt =
            |name| self.role.fence.iter().any(|fence| fence.receipts.contains_key(name));
        case.failsafe_witnesses().any(|name| has_receipt(name) || self.is_reachable(name))
    }

    /// Checks that a failover could prove the end of the primary's failsafe mode. Returns the
    /// reason as an error if the primary uses failsafe mode, and neither the primary nor any of its
    /// witnesses is available to give that proof.
    pub(super) fn check_failsafe_end_provable(&self) -> Result<(), Reason> {
        let case = self.evidence(None).filter(|case| case.promised_failsafe_terms().is_some());
        match case.zip(self.role.holder.as_ref()) {
            Some((case, holder))
                if !self.has_available_witness(&case) && !self.is_reachable(holder) =>
            {
                Err(reason!(no_witness_reports, holder))
            }
            _ => Ok(()),
        }
    }

    /// True if the primary may have outlived its lease, in failsafe mode or under a pause, and its
    /// agent could still continue as primary by opening a new session. An agent that already has an
    /// open session has had that chance.
    pub(super) fn may_resume_after_expiry(&self) -> bool {
        let row = self.role.holder.as_ref().and_then(|holder| self.role.instances.get(holder));
        self.evidence(None).is_some_and(|case| case.fencer_that_may_continue().is_some())
            && !row.is_some_and(|row| self.view.state.sessions().contains_key(&row.session))
    }
}
