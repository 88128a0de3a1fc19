//! Recognizes fixed phrases in messages from coordinators and agents. [`super::warnings`] does the
//! same for the warnings of older coordinators.
//!
//! These senders provide no reason code, either because they run an older release or because the
//! agent's text is stored in the Raft log. The phrases must therefore never change. Use a reason
//! code for anything new.

use crate::pb::v1;

/// Prefix of the condition detail in which an agent in a pod explains why its fencer cannot
/// guarantee to kill PostgreSQL when the lease expires.
pub const WEAK_FENCER_PREFIX: &str = "the fencer is weak: ";

/// Splits the text of an approval request that has no reason code into its obstacles and its likely
/// data loss. The text has the recorded wording of `ask_promotion` or `ask_despite_freeze`.
pub fn split_approval_text(question: &str) -> (&str, &str) {
    let (text, likely) = question.split_once('?').unwrap_or((question, ""));
    (text.split_once(", though ").map_or(text, |it| it.1), likely)
}

/// Whether the problem that a site's agent reports advises to run `regent partitions add`.
pub fn advises_partitions_add(site: &v1::PairSite) -> bool {
    site.problem.contains("partitions add")
}

/// True if a restart, reload or reinit succeeded. Any other non-empty value of `end` is the reason
/// why it was aborted.
pub fn maintenance_succeeded(work: &v1::Work) -> bool {
    work.end == "done"
}
