//! The sentences that feature levels 1 to 17 store in place of codes. Audit chains hash them at each level.
//!
//! No line of these files may change, and none may be added: `reason/english.txt` has today's wording.

use crate::reason::Reason;
use crate::state::operations::OperationOutcome;
use crate::state::version::MAINTENANCE_LEVEL;

/// Lines of the form `code = "template"`.
pub(crate) const FROZEN_TEMPLATES: [&str; 3] = [
    include_str!("sentences/cluster.txt"),
    include_str!("sentences/roles.txt"),
    include_str!("sentences/declarations.txt"),
];

/// `reason` as a cluster at this level stores it. Levels 1 to 8 had other words for five reasons.
pub(in crate::state) fn reason_at_level(level: u32, reason: Reason) -> Reason {
    match reason.code().filter(|_| level < MAINTENANCE_LEVEL) {
        Some("none") => "nobody".into(),
        Some("no_leader") => "nobody led".into(),
        Some("never_granted") => "nobody has been granted the role".into(),
        Some("commits_may_be_unprotected") => "its commits may wait for nobody".into(),
        Some("commits_were_unprotected") => "commits waited for nobody".into(),
        _ => reason,
    }
}

/// How a move ended. A row from below level 18 says that in its sentence only.
pub(in crate::state) fn outcome_of_move(end: &Reason) -> OperationOutcome {
    if end.contains("gave it up") || end.contains("was ended by") {
        OperationOutcome::Aborted
    } else if end.recorded().ends_with("services have moved") {
        OperationOutcome::Done
    } else {
        OperationOutcome::Missed
    }
}
