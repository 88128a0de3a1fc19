//! The only place where a client reads the sentences of a node or an agent.
//!
//! Each function serves a sender that has no code for its fact: an older release, or an agent whose
//! text is stored in the Raft log. The words below are therefore frozen. A new fact gets a code.

use regent_core::role::condition::ConditionKind;

use super::warnings::WarningKind;
use crate::pb::v1;

/// Begins the detail of the condition by which an agent in a pod says why its fencer is weak.
pub const WEAK_FENCER: &str = "the fencer is weak: ";

/// Classifies the warning of a node that sends no `warning_reasons`.
pub(super) fn warning_kind(text: &str) -> WarningKind {
    // A condition reads `SERVICE: INSTANCE: CONDITION: DETAIL`.
    let condition = text.split(": ").nth(2).map_or(ConditionKind::Other, ConditionKind::parse);
    if let Some(when) = text.strip_prefix("its certificate authority ") {
        WarningKind::Authority { when: when.to_owned() }
    } else if let Some(when) = text.strip_prefix("its certificate ") {
        WarningKind::Certificate { when: when.to_owned() }
    } else if text.starts_with("the certificate of ") {
        WarningKind::PeerCertificate
    } else if condition != ConditionKind::Other || text.contains(" more conditions of instances: ")
    {
        WarningKind::Condition
    } else {
        WarningKind::Other
    }
}

/// Splits an approval request without a code into its obstacles and its likely loss. It has the
/// recorded sentence of `ask_promotion` or `ask_despite_freeze`.
pub fn question_parts(question: &str) -> (&str, &str) {
    let (text, likely) = question.split_once('?').unwrap_or((question, ""));
    (text.split_once(", though ").map_or(text, |it| it.1), likely)
}

/// Whether the problem that a site's agent reports advises to run `regent partitions add`.
pub fn advises_partitions_add(site: &v1::PairSite) -> bool {
    site.problem.contains("partitions add")
}

/// Whether a restart, reload or reinit has ended well. Any other end is the reason of its abort.
pub fn is_done(work: &v1::Work) -> bool {
    work.end == "done"
}
