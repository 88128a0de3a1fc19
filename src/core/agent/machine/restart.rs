//! Lets failsafe mode or a maintenance pause survive a restart of the agent, under the failsafe
//! state persistence rule (K10).
//!
//! The agent keeps a [`FailsafeResumeRecord`] of its terms and promises in the agent state file,
//! and the next agent process continues from that record. A lease renewal may promise only what the
//! record already covers. Otherwise the coordinators could conclude that the primary has stopped
//! from a witness standby or a time limit that the restarted agent knows nothing about.

use super::state_writes::StateWriteReason;
use super::{AgentMachine, AgentNotice};
use crate::agent::HaltLevel;
use crate::agent::hold::FailsafeLimit;
use crate::agent::hold_record::{FailsafeResumeRecord, RenewalObligations, ServerRunIdentity};
use crate::id::Nonce;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::time::{ClockReading, Micros};

/// Minimum interval between rewrites of the failsafe record that are not urgent: when the record is
/// merely stricter than necessary, or when writes keep failing. The agent's main loop waits for
/// each write, and witness standbys tend to change just when the disks are busy.
const MIN_REWRITE_INTERVAL: Micros = Micros::from_ms(10_000);

/// Tracks the timing and failures of writes of the failsafe record to the agent state file.
#[derive(Debug, Default)]
pub(super) struct FailsafeRecordWrites {
    /// The earliest time for the next write that is not urgent.
    rewrite_at: Option<ClockReading>,
    /// Set after a failed write, when the disk may contain either the old or the new record. Both
    /// records cover these obligations, so lease renewals may still promise them.
    covered_after_failure: Option<RenewalObligations>,
    /// True if the last write was itself an attempt to recover from a failed write, which suggests
    /// that the disk has a problem.
    has_failed: bool,
}

impl AgentMachine {
    fn server_run(&self) -> Option<ServerRunIdentity> {
        let fencer = &self.facts.fencer;
        let epoch = self.agent_state.led;
        let is_known = self.local.running
            && self.agent_state.directive_number().epoch == epoch
            && fencer.run != Nonce(0);
        let started_at = fencer.started_at.filter(|_| is_known)?;
        Some(ServerRunIdentity { epoch, fencer: fencer.run, started_at })
    }

    /// Returns the failsafe record from the agent state file, provided that it describes the server
    /// process that is running now.
    pub(super) fn hold_record(&self) -> Option<&FailsafeResumeRecord> {
        let is_valid = |record: &&FailsafeResumeRecord| {
            Some(record.server) == self.server_run() || is_rule_disabled(Mutant::RecordOfSameServer)
        };
        self.agent_state.hold.as_deref().filter(is_valid)
    }

    /// Restores the terms and obligations that the previous agent process stored, if the same
    /// server is still running. Called when the agent starts.
    pub(super) fn continue_from_record(&mut self) {
        let Some(record) = self.hold_record().cloned() else { return };
        let FailsafeResumeRecord { terms, obligations, lease_ttl_ms, renewed_at, server } = record;
        let renewed_at = if is_rule_disabled(Mutant::LimitOutlastsRestart) {
            Some(self.now())
        } else {
            renewed_at
        };
        self.lease.failsafe.restore(obligations.limit, renewed_at);
        self.lease.ttl_ms = lease_ttl_ms;
        self.promised.restore(obligations.promises, self.usable_lease_time(lease_ttl_ms));
        // The record is written only after the promotion is in the Raft log, so its existence
        // proves that the promotion was recorded.
        self.view.promoted_epoch = server.epoch;
        self.set_lease_terms(terms);
        self.log(AgentNotice::ContinuesFromRecord);
    }

    /// Returns the part of the desired obligations that lease renewals may promise: those covered
    /// by whichever failsafe record may be on disk.
    pub(super) fn limit_to_recorded(&self, desired: RenewalObligations) -> RenewalObligations {
        let recorded = self.hold_record().map(|record| &record.obligations);
        match self.failsafe_record_writes.covered_after_failure.as_ref().or(recorded) {
            Some(covered) if !is_rule_disabled(Mutant::RecordedFirst) => {
                covered.promisable_part(desired, self.promised.reported.hold.as_ref())
            }
            _ => desired,
        }
    }

    /// Returns the failsafe record that the agent state file should contain, or `None` if it should
    /// contain none.
    ///
    /// There is no record for a primary in an active-active pair, or for one that is being stopped
    /// for a restore, an upgrade or a drill. In those cases the next agent process must hear from a
    /// coordinator first.
    fn desired_record(&self) -> Option<FailsafeResumeRecord> {
        let terms = self.lease.terms.clone().filter(|_| !self.view.is_site)?;
        let obligations = RenewalObligations {
            promises: self.promised.binding.stricter_with(&self.promises_to_report()),
            limit: self.lease.failsafe.binding_limit(),
        };
        Some(FailsafeResumeRecord {
            server: self.server_run().filter(|_| self.view.cutover_halt == HaltLevel::No)?,
            renewed_at: self
                .lease
                .failsafe
                .renewed_at()
                .filter(|_| obligations.limit != FailsafeLimit::None),
            lease_ttl_ms: self.lease.ttl_ms,
            terms,
            obligations,
        })
    }

    /// Requests a write of the failsafe record if one is due. Returns true if it requested a write.
    pub(super) fn update_record(&mut self) -> bool {
        let has_waited = self.is_time_reached(self.failsafe_record_writes.rewrite_at);
        let may_try = has_waited || !self.failsafe_record_writes.has_failed;
        let is_disk_uncertain = self.failsafe_record_writes.covered_after_failure.is_some();
        let new_record = if is_disk_uncertain {
            if !may_try {
                return false;
            }
            // After a failed write, remove the record. Having no record is always safe, and the
            // removal needs no additional disk space.
            None
        } else if let Some(stored) = self.hold_record() {
            let desired = self.desired_record();
            if let Some(desired) = &desired
                && !self.is_record_rewrite_due(stored, desired, has_waited)
            {
                return false;
            }
            desired
        } else {
            // Delay the first write until the new primary accepts clients and its promotion is
            // recorded, so that the write does not slow down the failover.
            let is_promotion_complete =
                self.local.is_serving_primary() && self.view.promoted_epoch == self.agent_state.led;
            if !is_promotion_complete {
                return false;
            }
            let desired = self.desired_record();
            if desired.is_none() || !may_try {
                return false;
            }
            desired
        };
        self.failsafe_record_writes.has_failed = is_disk_uncertain;
        self.failsafe_record_writes.rewrite_at = Some(self.now().plus(MIN_REWRITE_INTERVAL));
        self.change_state(StateWriteReason::HoldRecord, |state| {
            state.hold = new_record.map(Box::new)
        });
        true
    }

    fn is_record_rewrite_due(
        &self,
        stored: &FailsafeResumeRecord,
        desired: &FailsafeResumeRecord,
        has_waited: bool,
    ) -> bool {
        let may_be_used = self.needs_quorum_confirmation() || self.is_stopping();
        let lacks_obligation = !stored.obligations.implies(&desired.obligations);
        let have_terms_changed =
            stored.terms != desired.terms || stored.lease_ttl_ms != desired.lease_ttl_ms;
        if lacks_obligation || have_terms_changed {
            return true;
        }
        // The stored record is safe, but may stop the primary sooner than necessary.
        let is_too_strict = stored.obligations != desired.obligations;
        let has_old_renewal = stored.renewed_at != desired.renewed_at;
        (is_too_strict && (has_waited || may_be_used)) || (has_old_renewal && may_be_used)
    }

    /// Clears the uncertainty left by a failed write, because the agent state file now matches the
    /// state in memory again.
    pub(super) fn mark_record_certain(&mut self) {
        self.failsafe_record_writes.covered_after_failure = None;
    }

    /// Notes that a write of the failsafe record failed, so that the disk may contain either the
    /// old or the new record.
    pub(super) fn mark_record_uncertain(&mut self) {
        let limit = self.lease.reported_failsafe_limit();
        let reported = RenewalObligations { promises: self.promised.reported.clone(), limit };
        self.failsafe_record_writes.covered_after_failure =
            (!is_rule_disabled(Mutant::FailedWriteMayLand)).then_some(reported);
    }
}
