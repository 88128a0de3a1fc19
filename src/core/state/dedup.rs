//! Deduplicates retried commands. Each client id has an idempotency slot with the serial number and
//! reply of its last command, so a retry gets the stored reply instead of running again.
//!
//! When the number of slots reaches its limit, the principal with the most slots loses its least
//! recently used one. A principal that keeps creating client ids therefore evicts only its own
//! slots. If every principal has few slots, a slot is evicted only after tens of thousands of
//! others have been used.
//!
//! A retry that arrives after its slot was evicted runs again. Most commands are idempotent or
//! protected by a compare-and-set. Exceptions include campaigning in an election, opening a session
//! and adding a window.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::authz::Principal;
use crate::command::{ClusterCommand, IdempotencyKey, SessionCommand, StateCommand};
use crate::id::{ClientId, Revision, Serial};
use crate::limits::MAX_IDEMPOTENCY_SLOTS;
use crate::reason;
use crate::reply::{Rejection, Reply};

/// The last command of one client: its serial number, its reply, and the revision at which it ran.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
struct IdempotencySlot {
    #[n(0)]
    owner: Principal,
    #[n(1)]
    serial: Serial,
    #[n(2)]
    reply: Reply,
    #[n(3)]
    used: Revision,
}

/// The last reply to each client, stored so that a retried command is not run twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub(super) struct ReplyCache {
    #[n(0)]
    rows: BTreeMap<ClientId, IdempotencySlot>,
    #[serde(skip)]
    #[cbor(skip)]
    by_owner: EvictionIndex,
}

/// An index that selects which idempotency slot to evict next. It is derived from the slots and is
/// not stored in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EvictionIndex {
    /// Each principal's client ids, keyed by the revision of their last use. Revisions are unique
    /// here, because a log entry uses at most one slot.
    slots: BTreeMap<Principal, BTreeMap<Revision, ClientId>>,
    /// Principals in eviction order. The last element is the principal with the most slots; on a
    /// tie, it is the principal whose oldest slot has been idle longest.
    eviction_order: BTreeSet<(usize, Reverse<Revision>, Principal)>,
}

impl EvictionIndex {
    /// Applies `change` to the slots of one principal, and updates that principal's position in the
    /// eviction order.
    fn update_owner<T>(
        &mut self,
        owner: &Principal,
        change: impl FnOnce(&mut BTreeMap<Revision, ClientId>) -> T,
    ) -> T {
        let place = |slots: &BTreeMap<Revision, ClientId>| {
            let (oldest, _) = slots.first_key_value()?;
            Some((slots.len(), Reverse(*oldest), owner.clone()))
        };
        let slots = self.slots.entry(owner.clone()).or_default();
        let before = place(slots);
        let out = change(slots);
        let after = place(slots);
        if slots.is_empty() {
            self.slots.remove(owner);
        }
        if before != after {
            if let Some(before) = before {
                self.eviction_order.remove(&before);
            }
            self.eviction_order.extend(after);
        }
        out
    }

    /// Removes the next slot to evict from this index, and returns its client id.
    fn pop_eviction_candidate(&mut self) -> Option<ClientId> {
        let owner = self.eviction_order.last()?.2.clone();
        self.update_owner(&owner, BTreeMap::pop_first).map(|(_, idle)| idle)
    }
}

/// The result of checking whether a request is a retry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DedupDecision {
    /// The request is new. Run it, then store its reply with [`ReplyCache::store_reply`].
    Run,
    /// The request has already run. Return this stored reply.
    Again(Reply),
    /// The request is outdated, or its client id belongs to another principal. The stored reply
    /// stays unchanged.
    Refused(Rejection),
}

impl ReplyCache {
    pub fn check_request(&self, request: IdempotencyKey, by: &Principal) -> DedupDecision {
        let Some(slot) = self.rows.get(&request.client) else { return DedupDecision::Run };
        if slot.owner != *by {
            return DedupDecision::Refused(Rejection::Invalid {
                field: "request.client".to_owned(),
                problem: reason!(lane_of_other),
                fix: reason!(fix_own_client_id),
            });
        }
        match request.serial.cmp(&slot.serial) {
            std::cmp::Ordering::Less => {
                DedupDecision::Refused(Rejection::SerialStale { last: slot.serial.0 })
            }
            std::cmp::Ordering::Equal => DedupDecision::Again(slot.reply.clone()),
            std::cmp::Ordering::Greater => DedupDecision::Run,
        }
    }

    /// Stores the reply to a request, and evicts another client's slot if the cache is full.
    pub fn store_reply(
        &mut self,
        request: IdempotencyKey,
        by: &Principal,
        reply: &Reply,
        used: Revision,
    ) {
        let IdempotencyKey { client, serial } = request;
        if let Some(slot) = self.rows.get_mut(&client) {
            let last = std::mem::replace(&mut slot.used, used);
            slot.serial = serial;
            slot.reply = reply.clone();
            self.by_owner.update_owner(&slot.owner, |slots| {
                slots.remove(&last);
                slots.insert(used, client);
            });
        } else {
            while self.rows.len() >= MAX_IDEMPOTENCY_SLOTS
                && let Some(idle) = self.by_owner.pop_eviction_candidate()
            {
                self.rows.remove(&idle);
            }
            let slot = IdempotencySlot { owner: by.clone(), serial, reply: reply.clone(), used };
            self.rows.insert(client, slot);
            self.by_owner.update_owner(by, |slots| slots.insert(used, client));
        }
    }

    /// Returns the number of clients that have a stored reply.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Rebuilds the eviction index after a snapshot was loaded.
    pub fn rebuild_index(&mut self) {
        let mut by_owner = EvictionIndex::default();
        for (client, slot) in &self.rows {
            by_owner.slots.entry(slot.owner.clone()).or_default().insert(slot.used, *client);
        }
        for (owner, slots) in &by_owner.slots {
            let oldest = slots.first_key_value().map(|(used, _)| *used);
            let place = oldest.map(|used| (slots.len(), Reverse(used), owner.clone()));
            by_owner.eviction_order.extend(place);
        }
        self.by_owner = by_owner;
    }
}

/// Returns true if the command's reply should be stored for retries. Batches of renewals, expiries
/// and refusal records are excluded, because repeating them does no harm to the state and their
/// replies can be large.
pub(super) fn is_reply_cached(command: &StateCommand) -> bool {
    !matches!(
        command,
        StateCommand::Session(
            SessionCommand::Renew { .. }
                | SessionCommand::Expire { .. }
                | SessionCommand::ExpireGrants { .. }
        ) | StateCommand::Cluster(ClusterCommand::RecordRefusals { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authz::AccessRole;

    fn ask(client: u64, serial: u64) -> IdempotencyKey {
        IdempotencyKey { client: ClientId(client), serial: Serial(serial) }
    }

    #[test]
    fn the_idempotency_slot_idle_longest_is_evicted_first() {
        let ann = Principal::new(AccessRole::Client, "ann");
        let mut slots = ReplyCache::default();
        let most = MAX_IDEMPOTENCY_SLOTS as u64;
        for n in 1..=most {
            slots.store_reply(ask(n, 1), &ann, &Reply::Done { revision: Revision(n) }, Revision(n));
        }
        // Lane 1 is used again, so lane 2 is the one idle longest.
        let reply = Reply::Done { revision: Revision(most + 1) };
        slots.store_reply(ask(1, 2), &ann, &reply, Revision(most + 1));
        slots.store_reply(ask(most + 9, 1), &ann, &reply, Revision(most + 2));
        assert_eq!(slots.len(), MAX_IDEMPOTENCY_SLOTS);
        assert_eq!(slots.check_request(ask(1, 2), &ann), DedupDecision::Again(reply));
        assert_eq!(slots.check_request(ask(2, 1), &ann), DedupDecision::Run);
        assert!(matches!(slots.check_request(ask(3, 1), &ann), DedupDecision::Again(_)));
        let mut rebuilt = slots.clone();
        rebuilt.rebuild_index();
        assert_eq!(rebuilt, slots);
    }

    #[test]
    fn a_principal_that_opens_too_many_idempotency_slots_evicts_only_its_own() {
        let (ann, bob) =
            (Principal::new(AccessRole::Client, "ann"), Principal::new(AccessRole::Client, "bob"));
        let mut slots = ReplyCache::default();
        let done = |n| Reply::Done { revision: Revision(n) };
        slots.store_reply(ask(1, 1), &ann, &done(1), Revision(1));
        slots.store_reply(ask(2, 1), &bob, &done(2), Revision(2));
        let most = MAX_IDEMPOTENCY_SLOTS as u64;
        for n in 3..3 + 2 * most {
            slots.store_reply(ask(n, 1), &bob, &done(n), Revision(n));
        }
        assert_eq!(slots.len(), MAX_IDEMPOTENCY_SLOTS);
        assert_eq!(slots.check_request(ask(1, 1), &ann), DedupDecision::Again(done(1)));
        assert_eq!(slots.check_request(ask(2, 1), &bob), DedupDecision::Run);
        let mut rebuilt = slots.clone();
        rebuilt.rebuild_index();
        assert_eq!(rebuilt, slots);
    }

    #[test]
    fn among_principals_with_equally_many_slots_the_slot_idle_longest_is_evicted() {
        let who = |n: u64| Principal::new(AccessRole::Client, format!("c{n}"));
        let mut slots = ReplyCache::default();
        let most = MAX_IDEMPOTENCY_SLOTS as u64;
        let done = Reply::Done { revision: Revision(1) };
        for n in 1..=most {
            slots.store_reply(ask(n, 1), &who(n), &done, Revision(n));
        }
        slots.store_reply(ask(1, 2), &who(1), &done, Revision(most + 1));
        slots.store_reply(ask(most + 1, 1), &who(most + 1), &done, Revision(most + 2));
        assert_eq!(slots.check_request(ask(1, 2), &who(1)), DedupDecision::Again(done.clone()));
        assert_eq!(slots.check_request(ask(2, 1), &who(2)), DedupDecision::Run);
        assert_eq!(slots.check_request(ask(3, 1), &who(3)), DedupDecision::Again(done));
    }
}
