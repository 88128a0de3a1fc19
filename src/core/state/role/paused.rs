//! A primary whose last renewal names a pause (protocol.md E5). Its fencer may have no deadline, so the end
//! of its lease has stopped nothing, and it may continue in its epoch.

use super::fencing_evidence;
use super::grant_checks::FailoverEvidence;
use super::row::{RoleLease, ServiceRole};
use crate::id::{Nonce, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::spec::LoweredSync;
use crate::state::journal::Transaction;
use crate::state::version::EVIDENCE_LEVEL;

impl FailoverEvidence<'_> {
    /// Whether the holder's last renewal names a pause. That stays true after `regent resume`, until it
    /// renews.
    pub fn has_renewed_in_pause(&self) -> bool {
        self.last_renewal()
            .is_some_and(|last| last.epoch == self.role.epoch && last.report.pause.is_some())
    }

    /// The run of the fencer that may continue in this epoch although the lease has ended. Any other run may
    /// be on a copy of the host, beside the original.
    pub fn paused_fencer(&self) -> Option<Nonce> {
        self.fencing_evidence?.paused_fencer.filter(|_| self.has_renewed_in_pause())
    }

    /// Whether the primary may acknowledge commits for ever after its standbys have detached, because some
    /// of its commits may skip them and its fencer has no deadline.
    pub(super) fn may_commit_without_standbys(&self) -> bool {
        // Only the agent enforces a strict policy, and only its reports say that no commit skips the
        // standbys.
        let is_strict =
            self.policy.on_lowered_sync == LoweredSync::Strict && self.level >= EVIDENCE_LEVEL;
        (self.has_unprotected_commits() || is_strict)
            && self.has_renewed_in_pause()
            && !leaves_out(Mutant::UnprotectedPauseAsks)
    }
}

/// `lease` has ended, and `role` is the row without it.
pub(super) fn record_lease_end(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    role: &ServiceRole,
    lease: &RoleLease,
) {
    let rows = tx.tables();
    let case = rows
        .services()
        .get(name)
        .map(|it| FailoverEvidence::from_tables(rows, name, &it.spec, role, None));
    if tx.feature_level() >= EVIDENCE_LEVEL && case.is_some_and(|case| case.has_renewed_in_pause())
    {
        fencing_evidence::update_row(tx, name, |row| row.paused_fencer = Some(lease.run));
    }
}
