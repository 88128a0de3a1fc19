//! Keeps the [`HoldRecord`] in the notebook up to date, and continues from it after a restart (protocol.md
//! K10).

use super::state_writes::StateWriteReason;
use super::{AgentMachine, AgentNotice};
use crate::agent::HaltLevel;
use crate::agent::hold::FailsafeLimit;
use crate::agent::hold_record::{HoldRecord, RenewalObligations, ServerRun};
use crate::id::Nonce;
use crate::mutant::{Mutant, leaves_out};
use crate::time::{ClockReading, Micros};

/// A record that is only stricter than necessary is rewritten at most this often, and so is one after a
/// failed write. The agent's loop waits for each write, and witnesses come and go just when the disks are
/// busy.
const MIN_REWRITE_INTERVAL: Micros = Micros::from_ms(10_000);

#[derive(Debug, Default)]
pub(super) struct FailsafeRecordWrites {
    /// The earliest time of a write that can wait.
    rewrite_at: Option<ClockReading>,
    /// After a failed write the disk has the old record or the new one. Both cover these obligations.
    covered_after_failure: Option<RenewalObligations>,
    /// The last write was an attempt to end such a doubt, so the disk has trouble.
    has_failed: bool,
}

impl AgentMachine {
    fn server_run(&self) -> Option<ServerRun> {
        let (fencer, epoch) = (&self.facts.fencer, self.agent_state.led);
        let is_known = self.local.running
            && self.agent_state.directive_number().epoch == epoch
            && fencer.run != Nonce(0);
        let started_at = fencer.started_at.filter(|_| is_known)?;
        Some(ServerRun { epoch, fencer: fencer.run, started_at })
    }

    /// The record in the notebook, if it is about the server that runs.
    pub(super) fn hold_record(&self) -> Option<&HoldRecord> {
        let is_valid = |record: &&HoldRecord| {
            Some(record.server) == self.server_run() || leaves_out(Mutant::RecordOfSameServer)
        };
        self.agent_state.hold.as_deref().filter(is_valid)
    }

    /// At the start of the agent: takes the terms and obligations of the previous start.
    pub(super) fn continue_from_record(&mut self) {
        let Some(record) = self.hold_record().cloned() else { return };
        let HoldRecord { terms, obligations, lease_ttl_ms, renewed_at, server } = record;
        let renewed_at =
            if leaves_out(Mutant::LimitOutlastsRestart) { Some(self.now()) } else { renewed_at };
        self.lease.failsafe.restore(obligations.limit, renewed_at);
        self.lease.ttl_ms = lease_ttl_ms;
        self.promised.restore(obligations.promises, self.usable_lease_time(lease_ttl_ms));
        // A record is written only after the log has the promotion.
        self.view.promoted_epoch = server.epoch;
        self.set_lease_terms(terms);
        self.log(AgentNotice::ContinuesFromRecord);
    }

    /// The part of `wanted` that renewals may promise, given the record that may be on disk.
    pub(super) fn limit_to_recorded(&self, desired: RenewalObligations) -> RenewalObligations {
        let recorded = self.hold_record().map(|record| &record.obligations);
        match self.failsafe_record_writes.covered_after_failure.as_ref().or(recorded) {
            Some(covered) if !leaves_out(Mutant::RecordedFirst) => {
                covered.promisable_part(desired, self.promised.reported.hold.as_ref())
            }
            _ => desired,
        }
    }

    /// The record that the notebook should have. The primary of a site, and one that a restore, an upgrade or
    /// a drill stops, have none, because their next start must hear from a coordinator first.
    fn desired_record(&self) -> Option<HoldRecord> {
        let terms = self.lease.terms.clone().filter(|_| !self.view.is_site)?;
        let obligations = RenewalObligations {
            promises: self.promised.binding.stricter_with(&self.promises_to_report()),
            limit: self.lease.failsafe.binding_limit(),
        };
        Some(HoldRecord {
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

    /// Writes the record if that is due. Returns whether it did.
    pub(super) fn update_record(&mut self) -> bool {
        let has_waited = self.is_time_reached(self.failsafe_record_writes.rewrite_at);
        let may_try = has_waited || !self.failsafe_record_writes.has_failed;
        let desired =
            match (self.hold_record(), self.failsafe_record_writes.covered_after_failure.is_some())
            {
                // No record is always safe, and its write needs no further room.
                (_, true) if may_try => None,
                (_, true) => return false,
                (Some(stored), false) => match self.desired_record() {
                    Some(desired) if !self.is_record_rewrite_due(stored, &desired, has_waited) => {
                        return false;
                    }
                    desired => desired,
                },
                // The first write waits until clients and routers have the new primary.
                (None, false)
                    if self.local.is_serving_primary()
                        && self.view.promoted_epoch == self.agent_state.led =>
                {
                    let Some(desired) = self.desired_record().filter(|_| may_try) else {
                        return false;
                    };
                    Some(desired)
                }
                (None, false) => return false,
            };
        self.failsafe_record_writes.has_failed =
            self.failsafe_record_writes.covered_after_failure.is_some();
        self.failsafe_record_writes.rewrite_at = Some(self.now().plus(MIN_REWRITE_INTERVAL));
        self.change_state(StateWriteReason::HoldRecord, |book| book.hold = desired.map(Box::new));
        true
    }

    fn is_record_rewrite_due(
        &self,
        stored: &HoldRecord,
        desired: &HoldRecord,
        has_waited: bool,
    ) -> bool {
        let may_be_used = self.needs_quorum_confirmation() || self.is_stopping();
        !stored.obligations.implies(&desired.obligations)
            || (&stored.terms, stored.lease_ttl_ms) != (&desired.terms, desired.lease_ttl_ms)
            || stored.obligations != desired.obligations && (has_waited || may_be_used)
            || stored.renewed_at != desired.renewed_at && may_be_used
    }

    /// The notebook on disk is the one in memory again.
    pub(super) fn mark_record_certain(&mut self) {
        self.failsafe_record_writes.covered_after_failure = None;
    }

    pub(super) fn mark_record_uncertain(&mut self) {
        let limit = self.lease.reported_failsafe_limit();
        let named = RenewalObligations { promises: self.promised.reported.clone(), limit };
        self.failsafe_record_writes.covered_after_failure =
            Some(named).filter(|_| !leaves_out(Mutant::FailedWriteMayLand));
    }
}
