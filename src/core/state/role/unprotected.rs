//! Records whether the primary has commits that do not wait for its synchronous standbys, for
//! example because of `synchronous_commit = off`.
//!
//! The standbys' fence acknowledgements prove nothing about such commits, so the data loss of a
//! failover is then unknown. The primary's agent reports these commits to the Raft leader, which
//! writes the fact to the Raft log so that the next leader knows it too. The record survives a
//! failover and a restore of the coordinators, because the setting usually does. Only a primary's
//! report clears it.

use super::grant_checks::FailoverEvidence;
use super::{
    fencing_evidence, load_with_primary, require_coordinator, require_no_fence, save_role,
};
use crate::id::{Epoch, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::state::journal::Transaction;

impl FailoverEvidence<'_> {
    /// Returns true if the latest report from a primary said that some commits do not wait for the
    /// synchronous standbys.
    pub fn has_unprotected_commits(&self) -> bool {
        self.fencing_evidence.is_some_and(|row| row.unprotected_since.is_some())
    }

    /// Returns true if a failover's data loss is unknown even for a candidate with all WAL of the
    /// synchronous standbys, because some commits did not wait for them.
    pub(crate) fn may_lose_unprotected_commits(&self) -> bool {
        self.has_unprotected_commits() && !is_rule_disabled(Mutant::UnprotectedLossUnknown)
    }
}

/// Records whether all of the primary's commits wait for its synchronous standbys.
pub(super) fn record_commit_protection(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    are_protected: bool,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role, primary) = load_with_primary(tx, name, epoch)?;
    // Refuse the change during a fence, because it would alter the data loss that an open approval
    // request has already shown.
    require_no_fence(&role)?;
    let case = FailoverEvidence::from_tables(tx.tables(), name, &service.spec, &role, None);
    if case.has_unprotected_commits() != are_protected {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let revision = tx.revision;
    fencing_evidence::update_row(tx, name, |row| {
        row.unprotected_since = (!are_protected).then_some(revision)
    });
    save_role(tx, name, role);
    let outcome = match are_protected {
        true => reason!(commits_protected_again, primary),
        false => reason!(commits_skip_standbys, primary),
    };
    tx.audit("role.commits", name.as_str(), "", outcome);
    Ok(Reply::Done { revision })
}
