//! The English sentences that feature levels 1 to 17 store instead of reason codes.
//!
//! Audit chains hash these sentences at every feature level, so no line of the included files may
//! be changed or added. The current wording is in `reason/english.txt`.

use crate::reason::Reason;
use crate::state::operations::OperationOutcome;
use crate::state::version::MAINTENANCE_LEVEL;

/// Lines of the form `code = "template"`.
pub(crate) const FROZEN_TEMPLATES: [&str; 3] = [
    include_str!("sentences/cluster.txt"),
    include_str!("sentences/roles.txt"),
    include_str!("sentences/declarations.txt"),
];

/// Returns `reason` as a cluster at this feature level stores it. Levels 1 to 8 worded five reasons
/// differently.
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

/// Derives the outcome of an evacuation or failback from its final message. A row written below
/// feature level 18 records the outcome only in that text.
pub(in crate::state) fn outcome_of_move(end: &Reason) -> OperationOutcome {
    if end.contains("gave it up") || end.contains("was ended by") {
        OperationOutcome::Aborted
    } else if end.recorded().ends_with("services have moved") {
        OperationOutcome::Done
    } else {
        OperationOutcome::Missed
    }
}
