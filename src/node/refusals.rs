//! Attempts that were refused before they became commands, on their way into the audit chain (S14).
//!
//! Records are coalesced and bounded. A caller that is refused a thousand times a second makes one
//! record a second, with a count. Callers with a thousand different names make one "others" record
//! for all names beyond the bound. An attacker must not be able to fill the log with refusals.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::authz::{AccessRole, Permission, Principal};
use regent_core::command::{ClusterCommand, RefusedAttempt, StateCommand};
use regent_core::limits::MAX_REFUSALS_PER_ENTRY;
use tokio::time::Instant;

use crate::context::NodeContext;

/// How often what was collected is put into the log.
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Longest text of a stranger that is kept.
const MAX_CALLER_TEXT_BYTES: usize = 200;
/// How long one record may take; it is kept and tried again after that.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// A node without a quorum delays its stop by this much, if it has refusals to record.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RefusalKey {
    by: String,
    verb: Permission,
    resource: String,
    reason: String,
}

/// Refused attempts not yet in the log.
#[derive(Default)]
pub struct RefusalBuffer {
    counts: Mutex<BTreeMap<RefusalKey, u32>>,
    /// Held during a flush, so that the last flush of a node waits for the one before it.
    flushing: tokio::sync::Mutex<()>,
}

impl RefusalBuffer {
    /// Notes one attempt.
    pub fn note(&self, by: &str, verb: Permission, resource: &str, reason: &str) {
        let kind = RefusalKey {
            by: sanitize(by),
            verb,
            resource: sanitize(resource),
            reason: sanitize(reason),
        };
        self.add(kind, 1);
    }

    fn add(&self, kind: RefusalKey, count: u32) {
        let mut kinds = self.counts.lock();
        // One place is kept for "others", so that no attempt goes uncounted.
        let full = kinds.len() >= MAX_REFUSALS_PER_ENTRY - 1;
        let kind = if full && !kinds.contains_key(&kind) {
            RefusalKey {
                by: "(others)".into(),
                resource: String::new(),
                reason: "many".into(),
                ..kind
            }
        } else {
            kind
        };
        // Records of "others" differ by verb at most. Beyond the bound they share the first of
        // them.
        let key = match kinds.len() < MAX_REFUSALS_PER_ENTRY || kinds.contains_key(&kind) {
            true => kind,
            false => match kinds.keys().find(|k| k.by == "(others)") {
                Some(others) => others.clone(),
                None => return,
            },
        };
        let total = kinds.entry(key).or_default();
        *total = total.saturating_add(count);
    }

    /// Everything noted since the last call.
    fn take(&self) -> Vec<RefusedAttempt> {
        let kinds = std::mem::take(&mut *self.counts.lock());
        kinds
            .into_iter()
            .map(|(k, count)| RefusedAttempt {
                by: k.by,
                verb: k.verb,
                resource: k.resource,
                reason: k.reason,
                count,
            })
            .collect()
    }

    fn put_back(&self, refusals: Vec<RefusedAttempt>) {
        for r in refusals {
            let kind =
                RefusalKey { by: r.by, verb: r.verb, resource: r.resource, reason: r.reason };
            self.add(kind, r.count);
        }
    }

    /// Puts what was noted into the log. What could not be committed is kept for the next time.
    pub async fn flush(&self, context: &NodeContext, by: &Principal) {
        let _flushing = self.flushing.lock().await;
        let refusals = self.take();
        if refusals.is_empty() {
            return;
        }
        let until = Instant::now() + PROPOSE_TIMEOUT;
        let command =
            StateCommand::Cluster(ClusterCommand::RecordRefusals { refusals: refusals.clone() });
        if let Err(error) = context.propose(by.clone(), None, &command, until).await {
            tracing::debug!(
                %error,
                "could not yet write the audit log records about refused requests; trying again \
                 later"
            );
            self.put_back(refusals);
        }
    }

    /// The last flush of a node that stops in order.
    pub(crate) async fn flush_last(&self, context: &NodeContext) {
        let by = Principal::new(AccessRole::Node, context.node.to_string());
        let flushed = tokio::time::timeout(LAST_FLUSH_TIMEOUT, self.flush(context, &by)).await;
        if flushed.is_err() || !self.counts.lock().is_empty() {
            tracing::warn!(
                "this coordinator is stopping before it could record the requests that it refused \
                 most recently, so they may be missing from the audit log"
            );
        }
    }
}

/// At most [`MAX_WORDS_BYTES`] of a stranger's text, without anything that could forge a line.
fn sanitize(text: &str) -> String {
    let clean = text.chars().map(|c| if c.is_control() { '?' } else { c });
    let mut out = String::new();
    for c in clean {
        if out.len() + c.len_utf8() > MAX_CALLER_TEXT_BYTES {
            break;
        }
        out.push(c);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_attempts_of_one_kind_are_one_record_with_a_count() {
        let it = RefusalBuffer::default();
        for _ in 0..1000 {
            it.note("observer/eve", Permission::Backup, "cluster", "not allowed");
        }
        let got = it.take();
        assert_eq!(got.len(), 1);
        assert_eq!(got[0].count, 1000);
        assert!(it.take().is_empty());
    }

    #[test]
    fn strangers_with_many_names_cannot_make_an_entry_longer_than_its_bound() {
        let it = RefusalBuffer::default();
        for number in 0..10_000u32 {
            let verb = Permission::ALL[number as usize % Permission::ALL.len()];
            it.note(&format!("client/{number}"), verb, "x", "not allowed");
        }
        let got = it.take();
        assert!(got.len() <= MAX_REFUSALS_PER_ENTRY, "{}", got.len());
        assert_eq!(got.iter().map(|r| u64::from(r.count)).sum::<u64>(), 10_000);
    }

    #[test]
    fn hostile_text_is_cut_and_cleaned() {
        let it = RefusalBuffer::default();
        it.note(&"é".repeat(5000), Permission::Backup, "a\nb\u{1b}[2J", "");
        let got = it.take();
        assert!(got[0].by.len() <= MAX_CALLER_TEXT_BYTES);
        assert_eq!(got[0].resource, "a?b?[2J");
    }
}
