//! Commits that do not wait for the sync set, for example under `synchronous_commit = off` (protocol.md D).
//!
//! The receipts of standbys prove nothing about such commits. The primary's agent reports them to the leader,
//! which records them here, so that the next leader knows them too. The record outlasts a failover and a
//! restore of the coordinators, because the setting usually does. Only a primary's report ends it.

use super::grant_checks::FailoverEvidence;
use super::{
    fencing_evidence, load_with_primary, require_coordinator, require_no_fence, save_role,
};
use crate::id::{Epoch, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::state::journal::Transaction;

impl FailoverEvidence<'_> {
    /// Whether the last primary that could tell has reported commits that skip the standbys.
    pub fn has_unprotected_commits(&self) -> bool {
        self.fencing_evidence.is_some_and(|row| row.unprotected_since.is_some())
    }

    /// Whether the receipts of the sync set leave the loss unknown.
    pub(super) fn may_lose_unprotected_commits(&self) -> bool {
        self.has_unprotected_commits() && !leaves_out(Mutant::UnprotectedLossUnknown)
    }
}

pub(super) fn record_commit_protection(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    are_protected: bool,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (service, role, primary) = load_with_primary(tx, name, epoch)?;
    // An open approval request has shown a loss, which must not change under it.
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
