//! Refused attempts in the audit chain, bounded: the same one repeated is counted, not listed.
//!
//! A client that is fenced tries again and again, and a hostile one tries everything. Attempts are
//! of one kind if principal, act, resource and broken rule are the same. A kind is listed when it
//! is seen first, and then once per [`REFUSAL_REPEAT_ENTRIES`] entries, with the number of attempts
//! that were only counted.
//!
//! A principal that makes up ever new kinds has a bounded number listed in that span; the rest is
//! counted under one kind of its own. So every refused attempt is in the chain, by itself or in a
//! number, and no client can push the records that matter out of its window.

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

/// A kind of refused attempt seen lately.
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

/// The kinds seen lately, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub(super) struct RefusalLimiter {
    #[n(0)]
    kinds: VecDeque<RefusalGroup>,
}

/// What is put in place of resource and rule for the kinds of a principal that has too many.
const CATCH_ALL_LABEL: &str = "(various)";

impl RefusalLimiter {
    /// Takes `count` refused attempts of one kind; gives the records they make.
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

    /// Forgets the kinds whose span is over, with a record where some were only counted.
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

/// A record of one refused attempt; texts from outside are cut.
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
