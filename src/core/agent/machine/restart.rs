//! Keeps the [`HoldRecord`] in the notebook up to date, and continues from it after a restart (protocol.md
//! K10).

use super::notes::Purpose;
use super::{Machine, Notice};
use crate::agent::Halt;
use crate::agent::hold::Limit;
use crate::agent::hold_record::{HoldRecord, Obligations, ServerRun};
use crate::id::Nonce;
use crate::mutant::{Mutant, leaves_out};
use crate::time::{Micros, Reading};

/// A record that is only stricter than necessary is rewritten at most this often, and so is one after a
/// failed write. The agent's loop waits for each write, and witnesses come and go just when the disks are
/// busy.
const REWRITE_AFTER: Micros = Micros::from_ms(10_000);

#[derive(Debug, Default)]
pub(super) struct Recording {
    /// The earliest time of a write that can wait.
    rewrite_at: Option<Reading>,
    /// After a failed write the disk has the old record or the new one. Both cover these obligations.
    doubt: Option<Obligations>,
    /// The last write was an attempt to end such a doubt, so the disk has trouble.
    has_failed: bool,
}

impl Machine {
    fn server_run(&self) -> Option<ServerRun> {
        let (fencer, epoch) = (&self.facts.fencer, self.book.led);
        let is_known =
            self.local.running && self.book.seen().epoch == epoch && fencer.run != Nonce(0);
        let started_at = fencer.started_at.filter(|_| is_known)?;
        Some(ServerRun { epoch, fencer: fencer.run, started_at })
    }

    /// The record in the notebook, if it is about the server that runs.
    pub(super) fn hold_record(&self) -> Option<&HoldRecord> {
        let is_valid = |record: &&HoldRecord| {
            Some(record.server) == self.server_run() || leaves_out(Mutant::RecordOfSameServer)
        };
        self.book.hold.as_deref().filter(is_valid)
    }

    /// At the start of the agent: takes the terms and obligations of the previous start.
    pub(super) fn continue_from_record(&mut self) {
        let Some(record) = self.hold_record().cloned() else { return };
        let HoldRecord { terms, obligations, lease_ttl_ms, renewed_at, server } = record;
        let renewed_at =
            if leaves_out(Mutant::LimitOutlastsRestart) { Some(self.now()) } else { renewed_at };
        self.lease.hold.continues(obligations.limit, renewed_at);
        self.lease.ttl_ms = lease_ttl_ms;
        self.promised.continues(obligations.promises, self.lasts(lease_ttl_ms));
        // A record is written only after the log has the promotion.
        self.view.promoted = server.epoch;
        self.set_terms(terms);
        self.log(Notice::ContinuesFromRecord);
    }

    /// The part of `wanted` that renewals may promise, given the record that may be on disk.
    pub(super) fn as_recorded(&self, wanted: Obligations) -> Obligations {
        let recorded = self.hold_record().map(|record| &record.obligations);
        match self.recording.doubt.as_ref().or(recorded) {
            Some(covered) if !leaves_out(Mutant::RecordedFirst) => {
                covered.allow(wanted, self.promised.named.hold.as_ref())
            }
            _ => wanted,
        }
    }

    /// The record that the notebook should have. The primary of a site, and one that a restore, an upgrade or
    /// a drill stops, have none, because their next start must hear from a coordinator first.
    fn wanted_record(&self) -> Option<HoldRecord> {
        let terms = self.lease.terms.clone().filter(|_| !self.view.is_site)?;
        let obligations = Obligations {
            promises: self.promised.binds.with(&self.promises_to_name()),
            limit: self.lease.hold.binds(),
        };
        Some(HoldRecord {
            server: self.server_run().filter(|_| self.view.halt == Halt::No)?,
            renewed_at: self.lease.hold.renewed_at().filter(|_| obligations.limit != Limit::None),
            lease_ttl_ms: self.lease.ttl_ms,
            terms,
            obligations,
        })
    }

    /// Writes the record if that is due. Returns whether it did.
    pub(super) fn update_record(&mut self) -> bool {
        let has_waited = self.has_come(self.recording.rewrite_at);
        let may_try = has_waited || !self.recording.has_failed;
        let wanted = match (self.hold_record(), self.recording.doubt.is_some()) {
            // No record is always safe, and its write needs no further room.
            (_, true) if may_try => None,
            (_, true) => return false,
            (Some(stored), false) => match self.wanted_record() {
                Some(wanted) if !self.is_due(stored, &wanted, has_waited) => return false,
                wanted => wanted,
            },
            // The first write waits until clients and routers have the new primary.
            (None, false) if self.local.serves() && self.view.promoted == self.book.led => {
                let Some(wanted) = self.wanted_record().filter(|_| may_try) else {
                    return false;
                };
                Some(wanted)
            }
            (None, false) => return false,
        };
        self.recording.has_failed = self.recording.doubt.is_some();
        self.recording.rewrite_at = Some(self.now().plus(REWRITE_AFTER));
        self.change(Purpose::HoldRecord, |book| book.hold = wanted.map(Box::new));
        true
    }

    fn is_due(&self, stored: &HoldRecord, wanted: &HoldRecord, has_waited: bool) -> bool {
        let may_be_used = self.needs_certificate() || self.is_stopping();
        !stored.obligations.cover(&wanted.obligations)
            || (&stored.terms, stored.lease_ttl_ms) != (&wanted.terms, wanted.lease_ttl_ms)
            || stored.obligations != wanted.obligations && (has_waited || may_be_used)
            || stored.renewed_at != wanted.renewed_at && may_be_used
    }

    /// The notebook on disk is the one in memory again.
    pub(super) fn record_is_known(&mut self) {
        self.recording.doubt = None;
    }

    pub(super) fn record_is_in_doubt(&mut self) {
        let limit = self.lease.named_limit();
        let named = Obligations { promises: self.promised.named.clone(), limit };
        self.recording.doubt = Some(named).filter(|_| !leaves_out(Mutant::FailedWriteMayLand));
    }
}
