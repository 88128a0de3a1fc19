//! Applies one Raft log entry: decodes it, deduplicates it, runs its handler, checks the
//! invariants, and only then commits the result.
//!
//! `apply` returns for any input, and returns the same result on every coordinator. An entry can
//! fail in three ways, and none of them stops the coordinator:
//!
//! - **A rule rejects the command.** Handlers validate before they write, so nothing has changed.
//!   The caller gets the rejection, and an attempt to change something is recorded in the audit
//!   log.
//! - **The entry or its command cannot be decoded.**
//! - **The handler panics or violates an invariant.** The journal restores every row.
//!
//! In the last two cases the entry is called *poisoned*. If its envelope specifies a service, that
//! service alone is quarantined. Otherwise the entry is rejected and recorded in the audit log.
//! This is deterministic too, so all coordinators quarantine the same service at the same revision
//! and continue.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::dedup::{self, DedupDecision};
use super::hash::HashedEntryKind;
use super::invariants::InvariantViolation;
use super::journal::{Journal, Transaction};
use super::{
    ReplicatedState, cbor_codec, cluster, describe, dispatch, invariants, legacy, refusals,
    service, version,
};
use crate::authz::Principal;
use crate::command::{CommandEntry, EntryScope};
use crate::effect::AppliedEntry;
use crate::id::{NodeId, Revision};
use crate::limits::MAX_ENTRY_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RejectionKind, Reply};
use crate::time::WallMs;

/// The reply and the writes of a log entry, before its audit records, hash and revision are
/// committed.
struct EntryOutcome {
    at: WallMs,
    reply: Reply,
    journal: Journal,
}

impl ReplicatedState {
    /// Applies one Raft log entry. Returns for any input, with the same result on every
    /// coordinator.
    ///
    /// Revisions must increase. If `revision` does not, or if this binary is too old for the
    /// cluster (see [`version::VersionBarrier`]), the entry is rejected and changes nothing, not
    /// even the revision. Such a rejection is not a state transition: it means that the caller has
    /// a bug or must stop the coordinator.
    pub fn apply(&mut self, revision: Revision, bytes: &[u8]) -> AppliedEntry {
        if let Some(refused) = self.reject_if_inapplicable(revision) {
            return reject_without_applying(revision, refused);
        }
        #[cfg(any(test, feature = "mutants"))]
        let _applying = crate::reason::sentence::guard::ApplyGuard::begin();
        let outcome = self.evaluate_entry(revision, bytes);
        self.commit_outcome(HashedEntryKind::Command, revision, bytes, outcome)
    }

    /// Applies a Raft membership change. Raft has already validated it, so this only stores and
    /// audits the new members.
    pub fn apply_membership(
        &mut self,
        revision: Revision,
        voters: &[NodeId],
        learners: &[NodeId],
    ) -> AppliedEntry {
        if let Some(refused) = self.reject_if_inapplicable(revision) {
            return reject_without_applying(revision, refused);
        }
        let sorted = |nodes: &[NodeId]| {
            let mut nodes = nodes.to_vec();
            nodes.sort_unstable();
            nodes.dedup();
            nodes
        };
        let (voters, learners) = (sorted(voters), sorted(learners));
        let mut entry = Vec::new();
        for node in voters.iter().chain([&NodeId(u64::MAX)]).chain(&learners) {
            entry.extend_from_slice(&node.0.to_le_bytes());
        }
        let by = Principal::cluster_identity();
        let mut journal = Journal::default();
        let mut tx = Transaction::new(&mut self.tables, &mut journal, revision, &by, self.at);
        cluster::set_members(&mut tx, voters, learners);
        // Raft's own entries have no timestamp, so use the newest known time as a lower bound.
        let outcome = EntryOutcome { at: self.at, reply: Reply::Done { revision }, journal };
        self.commit_outcome(HashedEntryKind::Members, revision, &entry, outcome)
    }

    /// Applies the empty entry that a newly elected Raft leader appends.
    pub fn apply_blank(&mut self, revision: Revision) -> AppliedEntry {
        if let Some(refused) = self.reject_if_inapplicable(revision) {
            return reject_without_applying(revision, refused);
        }
        let journal = Journal::default();
        let outcome = EntryOutcome { at: self.at, reply: Reply::Done { revision }, journal };
        self.commit_outcome(HashedEntryKind::Blank, revision, &[], outcome)
    }

    fn reject_if_inapplicable(&self, revision: Revision) -> Option<Rejection> {
        if let Some(barrier) = self.version_barrier() {
            return Some(Rejection::FeatureLevel {
                need: barrier.cluster_level,
                have: barrier.binary_level,
            });
        }
        if revision <= self.revision {
            let why = reason!(revision_applied, revision);
            return Some(Rejection::Poisoned { why });
        }
        None
    }

    fn evaluate_entry(&mut self, revision: Revision, bytes: &[u8]) -> EntryOutcome {
        let level = self.cluster_row().feature_level;
        let unreadable = Principal::cluster_identity();
        if bytes.len() > MAX_ENTRY_BYTES {
            let what = reason!(limit_entry_bytes);
            let refused = Rejection::Quota { what, limit: MAX_ENTRY_BYTES as u64 };
            return self.reject_undecoded(refused);
        }
        match version::entry_version(bytes) {
            Some(version) if u32::from(version) > level => {
                let refused = Rejection::FeatureLevel { need: version.into(), have: level };
                return self.reject_undecoded(refused);
            }
            Some(version) if version > 0 => {}
            _ => return self.poison_entry(revision, self.at, &unreadable, None, UNREADABLE_ENTRY),
        }
        let Some(entry) = decode_exact::<CommandEntry>(bytes) else {
            return self.poison_entry(revision, self.at, &unreadable, None, UNREADABLE_ENTRY);
        };
        self.at = entry.at;
        if let Some(request) = entry.request {
            match self.reply_cache.check_request(request, &entry.by) {
                DedupDecision::Run => {}
                DedupDecision::Again(reply) => {
                    return EntryOutcome { at: entry.at, reply, journal: Journal::default() };
                }
                DedupDecision::Refused(refused) => {
                    let resource = describe::scope_name(&entry.scope);
                    return reject_command(
                        &entry,
                        "request",
                        &resource,
                        refused,
                        Journal::default(),
                    );
                }
            }
        }
        let (outcome, keep) = self.evaluate_command(revision, &entry);
        if let Some(request) = entry.request.filter(|_| keep) {
            self.reply_cache.store_reply(request, &entry.by, &outcome.reply, revision);
        }
        outcome
    }

    fn evaluate_command(
        &mut self,
        revision: Revision,
        entry: &CommandEntry,
    ) -> (EntryOutcome, bool) {
        let (at, by, scope) = (entry.at, &entry.by, Some(&entry.scope));
        let Ok(command) = entry.decode_command() else {
            return (self.poison_entry(revision, at, by, scope, UNREADABLE_BODY), true);
        };
        if command.scope() != entry.scope {
            return (self.poison_entry(revision, at, by, scope, WRONG_SCOPE), true);
        }
        let keep = dedup::is_reply_cached(&command);
        let (attempt, resource) = (command.audit_action(), describe::resource_name(&command));
        let outcome = match self.run_in_transaction(revision, by, |tx| dispatch::run(tx, command)) {
            Ok((Ok(reply), journal)) => EntryOutcome { at, reply, journal },
            Ok((Err(refused), journal)) => {
                reject_command(entry, attempt, &resource, refused, journal)
            }
            Err(why) => self.poison_entry(revision, at, by, scope, &why),
        };
        (outcome, keep)
    }

    /// Runs `handler` in a transaction. If the handler panics, violates an invariant, or rejects
    /// the command after writing, this rolls back the writes and returns the reason as the outer
    /// error.
    pub(super) fn run_in_transaction(
        &mut self,
        revision: Revision,
        by: &Principal,
        handler: impl FnOnce(&mut Transaction<'_>) -> Result<Reply, Rejection>,
    ) -> Result<(Result<Reply, Rejection>, Journal), Reason> {
        let mut journal = Journal::default();
        let mut tx = Transaction::new(&mut self.tables, &mut journal, revision, by, self.at);
        // Catching the panic is sound, because the journal records every partial write and is
        // rolled back below.
        let result = catch_unwind(AssertUnwindSafe(|| handler(&mut tx)));
        let broken = match &result {
            // Omit the panic message, because another build could word it differently and the
            // replicas would diverge.
            Err(_) => Some(reason!(handler_panicked)),
            Ok(Err(_)) if !journal.has_no_writes() => Some(reason!(refused_after_write)),
            Ok(_) => invariants::check_written_rows(&self.tables, &journal, revision)
                .err()
                .map(|InvariantViolation { rule, row }| reason!(broken_invariant, rule, row)),
        };
        match (result, broken) {
            (Ok(result), None) => Ok((result, journal)),
            (_, broken) => {
                journal.roll_back(&mut self.tables);
                Err(broken.unwrap_or_default())
            }
        }
    }

    /// Handles an entry that could not be decoded or was rolled back. Quarantines the entry's
    /// service if there is one, and otherwise only writes an audit record.
    fn poison_entry(
        &mut self,
        revision: Revision,
        at: WallMs,
        by: &Principal,
        scope: Option<&EntryScope>,
        why: impl Into<Reason>,
    ) -> EntryOutcome {
        let why = &why.into();
        let mut journal = Journal::default();
        let mut tx = Transaction::new(&mut self.tables, &mut journal, revision, by, self.at);
        let quarantined = match scope {
            Some(EntryScope::Service(name)) => service::quarantine(&mut tx, name, why),
            _ => false,
        };
        if !quarantined {
            let resource = scope.map_or("unreadable".to_owned(), describe::scope_name);
            tx.audit("entry.poisoned", &resource, why, reason!(entry_rolled_back));
        }
        let reply = Reply::Rejected(Rejection::Poisoned { why: why.to_owned() });
        EntryOutcome { at, reply, journal }
    }

    /// Builds the outcome of an entry that was rejected before its envelope was decoded, so that
    /// its sender is unknown.
    fn reject_undecoded(&self, refused: Rejection) -> EntryOutcome {
        let mut journal = Journal::default();
        let note =
            refusals::audit_record("unknown", "entry", "unreadable", "", audit_outcome(&refused));
        journal.rejected_attempts.push((note, refused.violated_rule_name().to_owned(), 1));
        EntryOutcome { at: self.at, reply: Reply::Rejected(refused), journal }
    }

    /// Commits an entry's outcome: appends its audit records, updates the rolling hash and the
    /// revision, and returns its effects.
    fn commit_outcome(
        &mut self,
        kind: HashedEntryKind,
        revision: Revision,
        bytes: &[u8],
        outcome: EntryOutcome,
    ) -> AppliedEntry {
        let EntryOutcome { at, reply, mut journal } = outcome;
        let mut notes = std::mem::take(&mut journal.audit_records);
        for (note, rule, count) in std::mem::take(&mut journal.rejected_attempts) {
            notes.extend(self.refusals.record_attempts(note, &rule, count, revision));
        }
        let incarnation = self.tables.cluster_row().incarnation.counter;
        let audit: Vec<_> = notes
            .into_iter()
            .map(|note| self.audit.push(note, revision, incarnation, at))
            .collect();

        let level = journal.old_cluster.as_ref().unwrap_or(self.tables.cluster_row()).feature_level;
        self.mixer.start(level, self.hash, kind, revision, bytes);
        self.mixer.add_reply(&reply);
        self.mixer.add_written_rows(&journal, &self.tables);
        if !audit.is_empty() {
            self.mixer.add_audit_head(&self.audit.head().hash);
        }
        let before = std::mem::replace(&mut self.hash, self.mixer.finish());
        self.revision = revision;

        let changes = journal.changes(&self.tables);
        let applied =
            AppliedEntry { revision, reply, changes, clocks: journal.clock_effects, audit };
        record((before, self.hash), kind, bytes, &applied);
        if !cbor_codec::is_used_at(level) {
            legacy::convert::convert_if_due(self);
        }
        applied
    }
}

const UNREADABLE_ENTRY: Reason = reason!(entry_unreadable);
const UNREADABLE_BODY: Reason = reason!(body_unreadable);
const WRONG_SCOPE: Reason = reason!(wrong_scope);

/// Decodes a value from `bytes`. Returns `None` if the bytes are malformed, incomplete, or followed
/// by trailing bytes.
fn decode_exact<'b, T: serde::Deserialize<'b>>(bytes: &'b [u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
}

fn reject_without_applying(revision: Revision, refused: Rejection) -> AppliedEntry {
    let reply = Reply::Rejected(refused);
    AppliedEntry { revision, reply, changes: vec![], clocks: vec![], audit: vec![] }
}

/// Builds the outcome of a command that a rule rejected. The rejection is audited under the audit
/// completeness rule (S14), unless it is a lost compare-and-set or a late duplicate, which are both
/// routine.
fn reject_command(
    entry: &CommandEntry,
    attempt: &'static str,
    resource: &str,
    refused: Rejection,
    mut journal: Journal,
) -> EntryOutcome {
    let normal = refused.kind() == RejectionKind::Conflict
        || matches!(refused, Rejection::SerialStale { .. });
    if !normal {
        let who = entry.by.to_string();
        let note = refusals::audit_record(&who, attempt, resource, "", audit_outcome(&refused));
        journal.rejected_attempts.push((note, refused.violated_rule_name().to_owned(), 1));
    }
    EntryOutcome { at: entry.at, reply: Reply::Rejected(refused), journal }
}

fn audit_outcome(refused: &Rejection) -> Reason {
    reason!(refused, why = refused.reason())
}

/// Does nothing outside tests. The test version records entries for the golden log.
#[cfg(not(test))]
const fn record(_: ([u8; 16], [u8; 16]), _: HashedEntryKind, _: &[u8], _: &AppliedEntry) {}

#[cfg(test)]
use super::tests::replay::record;
