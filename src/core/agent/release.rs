//! Decides whether a data directory may leave Regent as a primary: the last primary release rule
//! (G5).
//!
//! A release has two steps, and the service is deleted between them. The first step turns every
//! directory except the primary's into a standby, and the second step opens the directory to
//! clients. In between, the operator can call the release off, and a failover can then replace the
//! primary. If that former primary were opened later, there would be two primaries.
//!
//! The coordinators keep no role for a deleted service, so the evidence comes from the audit log.

use crate::id::{Incarnation, Revision, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::state::audit::{AuditLog, ROLE_GRANTED};

/// A position in the Raft log. Revisions are comparable only within one incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftLogPosition {
    /// The incarnation of the cluster, which changes when the coordinators are restored.
    pub incarnation: Incarnation,
    /// The number of the log entry.
    pub revision: Revision,
}

/// Whether an instance that was the primary at the first step of its release is the last primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastPrimaryCheck {
    /// No instance has been made primary since the first step.
    Confirmed,
    /// Another instance may have been made primary since, so the directory must stay closed.
    PossiblyReplaced,
    /// The coordinators run release 0.3.0 or older, which does not provide the evidence. The
    /// release continues with a warning, because it would otherwise be impossible.
    Unsupported,
}

/// Returns the oldest revision after which `audit` proves that `service` got no new primary.
pub fn no_grant_after(audit: &AuditLog, service: &ServiceName) -> Revision {
    let mut newest_first = audit.records().rev();
    let grant = newest_first.find(|it| it.what == ROLE_GRANTED && it.resource == service.as_str());
    // A grant may be among the older records that the log no longer keeps.
    let oldest_kept = audit.records().next().filter(|it| it.number > 1);
    grant.or(oldest_kept).map_or(Revision(0), |it| it.revision)
}

/// Compares the position at which the first step saw this instance as the primary with the result
/// of [`no_grant_after`]. Releases up to 0.3.0 recorded no such position.
pub fn check_last_primary(
    first_step: Option<RaftLogPosition>,
    no_grant_after: Option<RaftLogPosition>,
) -> LastPrimaryCheck {
    let Some(known) = no_grant_after else { return LastPrimaryCheck::Unsupported };
    // A restored log can lack a grant that the previous incarnation made.
    let is_last = first_step
        .is_some_and(|it| it.incarnation == known.incarnation && known.revision <= it.revision);
    if is_last || is_rule_disabled(Mutant::ReleasesLastPrimary) {
        LastPrimaryCheck::Confirmed
    } else {
        LastPrimaryCheck::PossiblyReplaced
    }
}
