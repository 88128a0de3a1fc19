//! Collects requests that were refused before they became commands, and writes them to the audit
//! log, as the audit completeness rule (S14) requires.
//!
//! Identical refusals are merged into one record per second, with a count. The number of distinct
//! records is limited, and the excess is counted under "others", so that an attacker cannot fill
//! the Raft log with refusals.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::authz::{AccessRole, Permission, Principal};
use regent_core::command::{ClusterCommand, RefusedAttempt, StateCommand};
use regent_core::limits::MAX_REFUSALS_PER_ENTRY;
use tokio::time::Instant;

use crate::context::NodeContext;

/// Interval at which collected refusals are written to the Raft log.
pub const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of caller-supplied text in a refusal record.
const MAX_CALLER_TEXT_BYTES: usize = 200;
/// Timeout for committing one batch of refusals. After a timeout, the batch is kept for the next
/// flush.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time that a coordinator without a quorum delays its shutdown to record refusals.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RefusalKey {
    by: String,
    verb: Permission,
    resource: String,
    reason: String,
}

/// Refused requests that are not yet in the Raft log.
#[derive(Default)]
pub struct RefusedRequestBuffer {
    counts: Mutex<BTreeMap<RefusalKey, u32>>,
    /// Held during a flush, so that the final flush at shutdown waits for the previous one.
    flushing: tokio::sync::Mutex<()>,
}

impl RefusedRequestBuffer {
    /// Counts one refused request.
    pub fn record_refusal(&self, by: &str, verb: Permission, resource: &str, reason: &str) {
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
        // One slot is reserved for "others", so that every refusal is counted.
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
        // The "others" records differ only by verb. Once the limit is reached, all verbs share the
        // first such record.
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

    /// Removes and returns all collected refusals.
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

    /// Writes the collected refusals to the Raft log. Refusals that could not be committed are kept
    /// for the next flush.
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

    /// Flushes one last time during a graceful shutdown.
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

/// Truncates caller-supplied text to [`MAX_CALLER_TEXT_BYTES`], and replaces control characters so
/// that the text cannot forge a log line.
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
        let it = RefusedRequestBuffer::default();
        for _ in 0..1000 {
            it.record_refusal("observer/eve", Permission::Backup, "cluster", "not allowed");
        }
        let got = it.take();
        assert_eq!(got.len(), 1);
        assert_eq!(got[0].count, 1000);
        assert!(it.take().is_empty());
    }

    #[test]
    fn strangers_with_many_names_cannot_make_an_entry_longer_than_its_bound() {
        let it = RefusedRequestBuffer::default();
        for number in 0..10_000u32 {
            let verb = Permission::ALL[number as usize % Permission::ALL.len()];
            it.record_refusal(&format!("client/{number}"), verb, "x", "not allowed");
        }
        let got = it.take();
        assert!(got.len() <= MAX_REFUSALS_PER_ENTRY, "{}", got.len());
        assert_eq!(got.iter().map(|r| u64::from(r.count)).sum::<u64>(), 10_000);
    }

    #[test]
    fn hostile_text_is_cut_and_cleaned() {
        let it = RefusedRequestBuffer::default();
        it.record_refusal(&"é".repeat(5000), Permission::Backup, "a\nb\u{1b}[2J", "");
        let got = it.take();
        assert!(got[0].by.len() <= MAX_CALLER_TEXT_BYTES);
        assert_eq!(got[0].resource, "a?b?[2J");
    }
}
