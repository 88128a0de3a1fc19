//! Handles a primary that last renewed its lease while the service was paused for maintenance.
//!
//! Under the maintenance pause rule (E5), the fencer of such a primary may have no deadline. The
//! expiry of its lease therefore does not prove that PostgreSQL has stopped, and the primary may
//! continue in the same epoch.

use super::fencing_evidence;
use super::grant_checks::FailoverEvidence;
use super::row::{RoleLease, ServiceRole};
use crate::id::{Nonce, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::OnLoweredSyncSettings;
use crate::state::journal::Transaction;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

impl FailoverEvidence<'_> {
    /// Returns true if the primary's last lease renewal reported a maintenance pause. This stays
    /// true after `regent resume` until the primary renews again.
    pub fn has_renewed_in_pause(&self) -> bool {
        self.last_renewal()
            .is_some_and(|last| last.epoch == self.role.epoch && last.report.pause.is_some())
    }

    /// Returns the id of the fencer process that may continue in this epoch although its lease
    /// ended during a pause. No other fencer may continue, because it could be running on a copy of
    /// the host while the original still serves clients.
    pub fn fencer_allowed_by_pause(&self) -> Option<Nonce> {
        self.fencing_evidence?.paused_fencer.filter(|_| self.has_renewed_in_pause())
    }

    /// Returns true if the primary could keep acknowledging commits indefinitely after its standbys
    /// detach. This happens when a pause has removed its fencer's deadline and some of its commits
    /// may not wait for standbys.
    pub(super) fn may_commit_without_standbys(&self) -> bool {
        // A strict policy counts too. Only the agent enforces that policy and reports commits that
        // skip the standbys, and the agent may be stopped during a pause.
        let is_strict = self.policy.on_lowered_sync == OnLoweredSyncSettings::Strict
            && self.level >= STRICT_EVIDENCE_LEVEL;
        (self.has_unprotected_commits() || is_strict)
            && self.has_renewed_in_pause()
            && !is_rule_disabled(Mutant::UnprotectedPauseAsks)
    }
}

/// Records which fencer may continue in this epoch when `lease` ends during a maintenance pause.
/// `role` is the service's role after the lease was removed.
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
        .map(|service| FailoverEvidence::from_tables(rows, name, &service.spec, role, None));
    if tx.feature_level() >= STRICT_EVIDENCE_LEVEL
        && case.is_some_and(|case| case.has_renewed_in_pause())
    {
        fencing_evidence::update_row(tx, name, |row| row.paused_fencer = Some(lease.run));
    }
}
