//! The sentences of a node or an agent that a client reads. [`super::warnings`] has those of older nodes.
//!
//! Each function serves a sender that has no code for its fact: an older release, or an agent whose
//! text is stored in the Raft log. The words below are therefore frozen. A new fact gets a code.

use crate::pb::v1;

/// Begins the detail of the condition by which an agent in a pod says why its fencer is weak.
pub const WEAK_FENCER_PREFIX: &str = "the fencer is weak: ";

/// Splits an approval request without a code into its obstacles and its likely loss. It has the
/// recorded sentence of `ask_promotion` or `ask_despite_freeze`.
pub fn split_approval_text(question: &str) -> (&str, &str) {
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
