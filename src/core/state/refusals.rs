//! Limits how many audit records rejected attempts can produce, by counting repeats instead of
//! listing them.
//!
//! A fenced client retries endlessly, and a hostile client tries everything. Attempts form one
//! group if they have the same principal, action, resource and violated rule. The first attempt of
//! a group is listed, and repeats during the next [`REFUSAL_REPEAT_ENTRIES`] log entries are only
//! counted. The first rejection of any group after that interval writes the count to the audit log.
//!
//! A principal can have only a limited number of groups listed per interval, and its remaining
//! attempts are counted in one catch-all group. Every rejected attempt is therefore either listed
//! or counted, and no client can push important records out of the retained audit window.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::audit::PendingAuditRecord;
use super::describe::{truncate_reason, truncate_text};
use crate::id::Revision;
use crate::limits::{
    MAX_REFUSAL_KINDS, MAX_REFUSAL_KINDS_PER_PRINCIPAL, MAX_TEXT_BYTES, REFUSAL_REPEAT_ENTRIES,
};
use crate::reason;
use crate::reason::Reason;

/// A group of recent rejected attempts that have the same principal, action, resource and violated
/// rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
struct RefusalGroup {
    #[n(0)]
    who: String,
    #[n(1)]
    what: String,
    #[n(2)]
    resource: String,
    #[n(3)]
    rule: String,
    #[n(4)]
    listed: Revision,
    #[n(5)]
    more: u64,
}

/// The groups of recent rejected attempts, oldest first. Repeats within a group are counted instead
/// of audited individually.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub(super) struct RefusalLimiter {
    #[n(0)]
    kinds: VecDeque<RefusalGroup>,
}

/// Placeholder for the resource and the rule in the catch-all group of a principal that has too
/// many distinct rejections.
const CATCH_ALL_LABEL: &str = "(various)";

impl RefusalLimiter {
    /// Registers `count` identical rejected attempts, and returns the audit records to write now.
    /// These include the totals of groups that have expired.
    pub fn record_attempts(
        &mut self,
        note: PendingAuditRecord,
        rule: &str,
        count: u64,
        revision: Revision,
    ) -> Vec<PendingAuditRecord> {
        let fresh =
            |kind: &RefusalGroup| revision.0.saturating_sub(kind.listed.0) < REFUSAL_REPEAT_ENTRIES;
        let mut notes = self.expire_groups(&fresh);
        let mine = self.kinds.iter().filter(|kind| kind.who == note.who).count();
        let known = self.kinds.iter_mut().find(|kind| {
            kind.rule == rule
                && kind.what == note.what
                && kind.resource == note.resource
                && kind.who == note.who
        });
        if let Some(kind) = known {
            kind.more = kind.more.saturating_add(count);
            return notes;
        }
        if mine < MAX_REFUSAL_KINDS_PER_PRINCIPAL {
            let kind = RefusalGroup {
                who: note.who.clone(),
                what: note.what.to_owned(),
                resource: note.resource.clone(),
                rule: rule.to_owned(),
                listed: revision,
                more: count.saturating_sub(1),
            };
            notes.push(note);
            self.add_group(kind, &mut notes);
            return notes;
        }
        let various =
            self.kinds.iter_mut().find(|k| k.who == note.who && k.resource == CATCH_ALL_LABEL);
        if let Some(kind) = various {
            kind.more = kind.more.saturating_add(count);
        } else {
            let kind = RefusalGroup {
                who: note.who,
                what: "attempt".to_owned(),
                resource: CATCH_ALL_LABEL.to_owned(),
                rule: CATCH_ALL_LABEL.to_owned(),
                listed: revision,
                more: count,
            };
            self.add_group(kind, &mut notes);
        }
        notes
    }

    /// Removes the groups whose counting interval has ended, and returns a summary audit record for
    /// each group that had unlisted attempts.
    fn expire_groups(&mut self, fresh: &dyn Fn(&RefusalGroup) -> bool) -> Vec<PendingAuditRecord> {
        let mut notes = Vec::new();
        while self.kinds.front().is_some_and(|kind| !fresh(kind)) {
            notes.extend(self.kinds.pop_front().and_then(RefusalGroup::into_summary_record));
        }
        notes
    }

    fn add_group(&mut self, kind: RefusalGroup, notes: &mut Vec<PendingAuditRecord>) {
        self.kinds.push_back(kind);
        while self.kinds.len() > MAX_REFUSAL_KINDS {
            notes.extend(self.kinds.pop_front().and_then(RefusalGroup::into_summary_record));
        }
    }
}

impl RefusalGroup {
    fn into_summary_record(self) -> Option<PendingAuditRecord> {
        (self.more > 0).then(|| PendingAuditRecord {
            who: self.who,
            what: "refusals.counted",
            resource: self.resource,
            why: reason!(about, subject = self.what, why = self.rule),
            outcome: reason!(refusals_counted, count = self.more, revision = self.listed),
        })
    }
}

/// Builds the audit record of one rejected attempt, and truncates the text that the caller
/// supplied.
pub(super) fn audit_record(
    who: &str,
    what: &'static str,
    resource: &str,
    why: impl Into<Reason>,
    outcome: impl Into<Reason>,
) -> PendingAuditRecord {
    let cut = |text: &str| truncate_text(text, MAX_TEXT_BYTES).to_owned();
    PendingAuditRecord {
        who: cut(who),
        what,
        resource: cut(resource),
        why: truncate_reason(why.into(), MAX_TEXT_BYTES),
        outcome: truncate_reason(outcome.into(), MAX_TEXT_BYTES),
    }
}
