//! The way of one entry: read, deduplicate, run, check, and only then let it stand.
//!
//! Total: whatever the bytes, `apply` returns, and every replica returns the same. Three things can
//! go wrong with an entry, and none of them stops a node:
//!
//! - **A rule says no.** The handler checks before it writes, so nothing was written; the refusal
//!   is a reply and, where it was an attempt to act, an audit record.
//! - **It cannot be read** (its body, or all of it).
//! - **It breaks an invariant, or its handler panics.** The journal puts every row back.
//!
//! The last two are *poison*: if the envelope names a service, that service is quarantined, and
//! nothing else; otherwise the entry is refused and recorded. It is deterministic, so all replicas
//! quarantine the same service at the same revision and go on.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::dedup::{self, Verdict};
use super::hash::Kind;
use super::invariants::Broken;
use super::journal::{Draft, Journal};
use super::{
    State, cluster, describe, dispatch, invariants, legacy, numbered, refusals, service, version,
};
use crate::authz::Principal;
use crate::command::{Entry, Scope};
use crate::effect::Applied;
use crate::id::{NodeId, Revision};
use crate::limits::MAX_ENTRY_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, RejectionKind, Reply};
use crate::time::WallMs;

/// What an entry came to, before it stands.
struct Outcome {
    at: WallMs,
    reply: Reply,
    journal: Journal,
}

impl State {
    /// Applies one entry. Total: whatever the bytes, it returns, and replicas return the same.
    ///
    /// Revisions must rise. One that does not, and any entry behind a [`version::Barrier`], changes
    /// nothing at all and is answered with a rejection: both mean that the shell is wrong or must
    /// stop, and neither may be taken for a state transition.
    pub fn apply(&mut self, revision: Revision, bytes: &[u8]) -> Applied {
        if let Some(refused) = self.out_of_turn(revision) {
            return unchanged(revision, refused);
        }
        #[cfg(any(test, feature = "mutants"))]
        let _applying = crate::reason::sentence::guard::Applying::begin();
        let outcome = self.judge(revision, bytes);
        self.stand(Kind::Command, revision, bytes, outcome)
    }

    /// Applies a membership entry. Consensus has checked it; here it is kept and recorded.
    pub fn apply_membership(
        &mut self,
        revision: Revision,
        voters: &[NodeId],
        learners: &[NodeId],
    ) -> Applied {
        if let Some(refused) = self.out_of_turn(revision) {
            return unchanged(revision, refused);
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
        let by = Principal::cluster();
        let mut journal = Journal::default();
        let mut draft = Draft::new(&mut self.tables, &mut journal, revision, &by, self.at);
        cluster::set_members(&mut draft, voters, learners);
        // Raft's own entries carry no wall time; the newest one known says "not before".
        let outcome = Outcome { at: self.at, reply: Reply::Done { revision }, journal };
        self.stand(Kind::Members, revision, &entry, outcome)
    }

    /// Applies an empty entry, as a new leader writes it.
    pub fn apply_blank(&mut self, revision: Revision) -> Applied {
        if let Some(refused) = self.out_of_turn(revision) {
            return unchanged(revision, refused);
        }
        let journal = Journal::default();
        let outcome = Outcome { at: self.at, reply: Reply::Done { revision }, journal };
        self.stand(Kind::Blank, revision, &[], outcome)
    }

    fn out_of_turn(&self, revision: Revision) -> Option<Rejection> {
        if let Some(barrier) = self.barrier() {
            return Some(Rejection::FeatureLevel { need: barrier.cluster, have: barrier.binary });
        }
        if revision <= self.revision {
            let why = reason!(revision_applied, revision);
            return Some(Rejection::Poisoned { why });
        }
        None
    }

    fn judge(&mut self, revision: Revision, bytes: &[u8]) -> Outcome {
        let level = self.cluster().feature_level;
        let unreadable = Principal::cluster();
        if bytes.len() > MAX_ENTRY_BYTES {
            let what = reason!(limit_entry_bytes);
            let refused = Rejection::Quota { what, limit: MAX_ENTRY_BYTES as u64 };
            return self.refused_unread(refused);
        }
        match version::of_entry(bytes) {
            Some(version) if u32::from(version) > level => {
                let refused = Rejection::FeatureLevel { need: version.into(), have: level };
                return self.refused_unread(refused);
            }
            Some(version) if version > 0 => {}
            _ => return self.poisoned(revision, self.at, &unreadable, None, UNREADABLE_ENTRY),
        }
        let Some(entry) = read::<Entry>(bytes) else {
            return self.poisoned(revision, self.at, &unreadable, None, UNREADABLE_ENTRY);
        };
        self.at = entry.at;
        if let Some(request) = entry.request {
            match self.lanes.judge(request, &entry.by) {
                Verdict::Run => {}
                Verdict::Again(reply) => {
                    return Outcome { at: entry.at, reply, journal: Journal::default() };
                }
                Verdict::Refused(refused) => {
                    let resource = describe::scope(&entry.scope);
                    return refuse(&entry, "request", &resource, refused, Journal::default());
                }
            }
        }
        let (outcome, keep) = self.judge_body(revision, &entry);
        if let Some(request) = entry.request.filter(|_| keep) {
            self.lanes.keep(request, &entry.by, &outcome.reply, revision);
        }
        outcome
    }

    fn judge_body(&mut self, revision: Revision, entry: &Entry) -> (Outcome, bool) {
        let (at, by, scope) = (entry.at, &entry.by, Some(&entry.scope));
        let Ok(command) = entry.command() else {
            return (self.poisoned(revision, at, by, scope, UNREADABLE_BODY), true);
        };
        if command.scope() != entry.scope {
            return (self.poisoned(revision, at, by, scope, WRONG_SCOPE), true);
        }
        let keep = dedup::is_kept(&command);
        let (attempt, resource) = (command.attempt(), describe::resource(&command));
        let outcome = match self.attempt(revision, by, |draft| dispatch::run(draft, command)) {
            Ok((Ok(reply), journal)) => Outcome { at, reply, journal },
            Ok((Err(refused), journal)) => refuse(entry, attempt, &resource, refused, journal),
            Err(why) => self.poisoned(revision, at, by, scope, &why),
        };
        (outcome, keep)
    }

    /// Runs `handler`; rolls back and says why if it left the state broken.
    pub(super) fn attempt(
        &mut self,
        revision: Revision,
        by: &Principal,
        handler: impl FnOnce(&mut Draft<'_>) -> Result<Reply, Rejection>,
    ) -> Result<(Result<Reply, Rejection>, Journal), Reason> {
        let mut journal = Journal::default();
        let mut draft = Draft::new(&mut self.tables, &mut journal, revision, by, self.at);
        // Sound: whatever a panic leaves half done is in the journal, and is put back below.
        let result = catch_unwind(AssertUnwindSafe(|| handler(&mut draft)));
        let broken = match &result {
            // The panic's own text is left out: another build could word it differently.
            Err(_) => Some(reason!(handler_panicked)),
            Ok(Err(_)) if !journal.is_clean() => Some(reason!(refused_after_write)),
            Ok(_) => invariants::check_touched(&self.tables, &journal, revision)
                .err()
                .map(|Broken { rule, row }| reason!(broken_invariant, rule, row)),
        };
        match (result, broken) {
            (Ok(result), None) => Ok((result, journal)),
            (_, broken) => {
                journal.roll_back(&mut self.tables);
                Err(broken.unwrap_or_default())
            }
        }
    }

    /// An entry that could not be read or was rolled back.
    fn poisoned(
        &mut self,
        revision: Revision,
        at: WallMs,
        by: &Principal,
        scope: Option<&Scope>,
        why: impl Into<Reason>,
    ) -> Outcome {
        let why = &why.into();
        let mut journal = Journal::default();
        let mut draft = Draft::new(&mut self.tables, &mut journal, revision, by, self.at);
        let quarantined = match scope {
            Some(Scope::Service(name)) => service::quarantine(&mut draft, name, why),
            _ => false,
        };
        if !quarantined {
            let resource = scope.map_or("unreadable".to_owned(), describe::scope);
            draft.note("entry.poisoned", &resource, why, reason!(entry_rolled_back));
        }
        let reply = Reply::Rejected(Rejection::Poisoned { why: why.to_owned() });
        Outcome { at, reply, journal }
    }

    /// An entry that was refused before its envelope was read, so its sender is unknown.
    fn refused_unread(&self, refused: Rejection) -> Outcome {
        let mut journal = Journal::default();
        let note = refusals::note("unknown", "entry", "unreadable", "", outcome_of(&refused));
        journal.refused.push((note, refused.rule().to_owned(), 1));
        Outcome { at: self.at, reply: Reply::Rejected(refused), journal }
    }

    /// Lets an outcome stand: audit records, hash, revision, effects.
    fn stand(&mut self, kind: Kind, revision: Revision, bytes: &[u8], outcome: Outcome) -> Applied {
        let Outcome { at, reply, mut journal } = outcome;
        let mut notes = std::mem::take(&mut journal.notes);
        for (note, rule, count) in std::mem::take(&mut journal.refused) {
            notes.extend(self.refusals.take(note, &rule, count, revision));
        }
        let incarnation = self.tables.cluster().incarnation.counter;
        let audit: Vec<_> = notes
            .into_iter()
            .map(|note| self.audit.push(note, revision, incarnation, at))
            .collect();

        let level = journal.cluster.as_ref().unwrap_or(self.tables.cluster()).feature_level;
        self.mixer.start(level, self.hash, kind, revision, bytes);
        self.mixer.reply(&reply);
        self.mixer.rows(&journal, &self.tables);
        if !audit.is_empty() {
            self.mixer.audit(&self.audit.head().hash);
        }
        let before = std::mem::replace(&mut self.hash, self.mixer.finish());
        self.revision = revision;

        let changes = journal.changes(&self.tables);
        let applied = Applied { revision, reply, changes, clocks: journal.clocks, audit };
        record((before, self.hash), kind, bytes, &applied);
        if !numbered::is_used_at(level) {
            legacy::convert::if_due(self);
        }
        applied
    }
}

const UNREADABLE_ENTRY: Reason = reason!(entry_unreadable);
const UNREADABLE_BODY: Reason = reason!(body_unreadable);
const WRONG_SCOPE: Reason = reason!(wrong_scope);

/// Decodes all of `bytes`; what is left over is as bad as what is missing.
fn read<'b, T: serde::Deserialize<'b>>(bytes: &'b [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

fn unchanged(revision: Revision, refused: Rejection) -> Applied {
    let reply = Reply::Rejected(refused);
    Applied { revision, reply, changes: vec![], clocks: vec![], audit: vec![] }
}

/// A refusal by a rule. A lost compare-and-set and a late duplicate are part of normal work; all
/// else was an attempt to act and is recorded (S14).
fn refuse(
    entry: &Entry,
    attempt: &'static str,
    resource: &str,
    refused: Rejection,
    mut journal: Journal,
) -> Outcome {
    let normal = refused.kind() == RejectionKind::Conflict
        || matches!(refused, Rejection::SerialStale { .. });
    if !normal {
        let who = entry.by.to_string();
        let note = refusals::note(&who, attempt, resource, "", outcome_of(&refused));
        journal.refused.push((note, refused.rule().to_owned(), 1));
    }
    Outcome { at: entry.at, reply: Reply::Rejected(refused), journal }
}

fn outcome_of(refused: &Rejection) -> Reason {
    reason!(refused, why = refused.reason())
}

/// Only tests record entries, for the golden log.
#[cfg(not(test))]
const fn record(_: ([u8; 16], [u8; 16]), _: Kind, _: &[u8], _: &Applied) {}

#[cfg(test)]
use super::tests::replay::record;
