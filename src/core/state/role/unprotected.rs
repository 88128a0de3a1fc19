//! Commits that do not wait for the sync set, for example under `synchronous_commit = off` (protocol.md D).
//!
//! The receipts of standbys prove nothing about such commits. The primary's agent reports them to the leader,
//! which records them here, so that the next leader knows them too. The record outlasts a failover and a
//! restore of the coordinators, because the setting usually does. Only a primary's report ends it.

use super::judge::Case;
use super::{by_cluster, load_held, no_fence, out, save};
use crate::id::{Epoch, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::state::journal::Draft;

impl Case<'_> {
    /// Whether the last primary that could tell has reported commits that skip the standbys.
    pub fn has_unprotected_commits(&self) -> bool {
        self.outs.is_some_and(|row| row.unprotected_since.is_some())
    }

    /// Whether the receipts of the sync set leave the loss unknown.
    pub(super) fn may_lose_unprotected_commits(&self) -> bool {
        self.has_unprotected_commits() && !leaves_out(Mutant::UnprotectedLossUnknown)
    }
}

pub(super) fn record(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    epoch: Epoch,
    are_protected: bool,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let (service, role, primary) = load_held(draft, name, epoch)?;
    // An open approval request has shown a loss, which must not change under it.
    no_fence(&role)?;
    let case = Case::in_rows(draft.rows(), name, &service.spec, &role, None);
    if case.has_unprotected_commits() != are_protected {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    let revision = draft.revision;
    out::change(draft, name, |row| row.unprotected_since = (!are_protected).then_some(revision));
    save(draft, name, role);
    let outcome = match are_protected {
        true => reason!(commits_protected_again, primary),
        false => reason!(commits_skip_standbys, primary),
    };
    draft.note("role.commits", name.as_str(), "", outcome);
    Ok(Reply::Done { revision })
}
