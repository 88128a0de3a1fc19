//! Decides what becomes of the replication slots that a server had when Regent adopted it.
//!
//! Patroni keeps a physical slot for each of its members, on replicas too, and copies its permanent
//! slots to every replica. Nothing advances these slots once Patroni has gone, so they retain WAL,
//! and a stale copy of a logical slot repeats old changes after a promotion.
//!
//! Regent's own slots replace the members' slots, so those are dropped. Any other slot may have a
//! consumer that Regent does not know, so it is only reported, until it is used again or dropped.

use std::collections::BTreeSet;

use super::slots::SlotStatus;
use crate::role::condition::MAX_DETAIL_BYTES;

/// PostgreSQL's limit on the length of a slot name.
const MAX_SLOT_NAME_BYTES: usize = 63;

/// Returns the name of the slot that Patroni creates for a member. Patroni converts the name to
/// lower case, replaces `-` and `.` with `_`, and writes other characters as decimal code points.
pub fn patroni_slot_name(member: &str) -> String {
    let mut name = String::new();
    for c in member.to_lowercase().chars() {
        match c {
            'a'..='z' | '0'..='9' | '_' => name.push(c),
            '-' | '.' => name.push('_'),
            other => name += &format!("u{:04}", u32::from(other)),
        }
    }
    name.truncate(MAX_SLOT_NAME_BYTES);
    name
}

/// What the agent knows about an inherited slot, in addition to its status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InheritedSlotFacts {
    /// The slot is named after a member of Patroni, and is not one of Patroni's permanent slots.
    pub is_members: bool,
    /// The slot's position has changed. A consumer that polls is rarely seen while it is active.
    pub has_moved: bool,
    /// The slot has been inactive for so long that a connected consumer would have reconnected.
    pub is_idle: bool,
    /// The server is a standby.
    pub in_recovery: bool,
    /// On a primary, every other instance streams from Regent's slot for it. On a standby, this
    /// instance streams. No instance then needs the WAL that a member's slot retains.
    pub is_replaced: bool,
}

/// What to do with an inherited slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InheritedSlotAction {
    Wait,
    Drop,
    /// The slot retains WAL for no consumer, and only an operator may drop it.
    Report,
    /// The slot has a consumer, so it is treated like any slot that a user created.
    Forget,
}

/// Decides what to do with a slot that existed at the adoption.
pub fn judge_inherited_slot(slot: &SlotStatus, facts: InheritedSlotFacts) -> InheritedSlotAction {
    use InheritedSlotAction::{Drop, Forget, Report, Wait};
    let unused = if slot.retains_wal && !slot.is_invalidated { Report } else { Wait };
    if !(facts.is_members && slot.is_physical) {
        return if slot.is_active || facts.has_moved { Forget } else { unused };
    }
    match (slot.is_active, facts.is_replaced) {
        // All instances stream from Regent's slots, so the consumer is some other server.
        (true, true) if !facts.in_recovery => Forget,
        (true, _) => Wait,
        (false, _) if !facts.is_idle => Wait,
        (false, true) => Drop,
        (false, false) => unused,
    }
}

/// Returns the statement that drops these slots.
pub fn drop_slots_statement(names: &[&str]) -> String {
    match names {
        [name] => format!("SELECT pg_drop_replication_slot('{name}')"),
        _ => format!("SELECT pg_drop_replication_slot(unnest('{{{}}}'::name[]))", names.join(",")),
    }
}

/// Returns the message of the `slot_left_behind` condition for these slots, or `None` if there are
/// none. It lists only as many slots as fit, because a truncated statement would be useless.
pub fn left_behind_message(slots: &[SlotStatus]) -> Option<String> {
    let names = BTreeSet::from_iter(slots.iter().map(|slot| slot.name.as_str()));
    let names = Vec::from_iter(names);
    let (subject, retain) = match names.len() {
        1 => ("an unused replication slot".to_owned(), "retains"),
        count => (format!("{count} unused replication slots"), "retain"),
    };
    let repeats = match slots.iter().any(|slot| !slot.is_physical) {
        true => " and can repeat old changes",
        false => "",
    };
    let message = |count: usize| {
        let statement = drop_slots_statement(&names[..count]);
        format!(
            "{subject} {retain} WAL{repeats}; unless a consumer will return, run on this \
             instance: {statement}"
        )
    };
    (1..=names.len()).rev().map(message).find(|text| text.len() <= MAX_DETAIL_BYTES)
}

#[cfg(test)]
mod tests {
    use super::InheritedSlotAction::{Drop, Forget, Report, Wait};
    use super::*;

    /// Letters: `l` logical, `a` active, `x` invalidated, `w` retains WAL.
    fn slot(name: &str, what: &str) -> SlotStatus {
        SlotStatus {
            name: name.to_owned(),
            is_physical: !what.contains('l'),
            is_active: what.contains('a'),
            is_invalidated: what.contains('x'),
            retains_wal: what.contains('w'),
        }
    }

    #[test]
    fn member_names_become_slot_names_as_in_patroni() {
        assert_eq!(patroni_slot_name("PG-1.example.org"), "pg_1_example_org");
        assert_eq!(patroni_slot_name("db 1/é"), "dbu00321u0047u0233");
        assert_eq!(patroni_slot_name(&"é".repeat(20)).len(), 63);
    }

    #[test]
    fn only_an_idle_physical_slot_of_a_member_is_dropped_and_only_once_it_is_replaced() {
        // Further letters: `m` a member's, `v` moved, `i` idle, `s` on a standby, `r` replaced.
        for (what, expected) in [
            ("wmir", Drop),
            ("wmirs", Drop),
            ("wmi", Report),
            ("wmr", Wait),
            ("wma", Wait),
            ("wmars", Wait),
            ("wmar", Forget),
            ("wmirl", Report),
            ("wir", Report),
            ("wxir", Wait),
            ("ir", Wait),
            ("wa", Forget),
            ("wlv", Forget),
        ] {
            let facts = InheritedSlotFacts {
                is_members: what.contains('m'),
                has_moved: what.contains('v'),
                is_idle: what.contains('i'),
                in_recovery: what.contains('s'),
                is_replaced: what.contains('r'),
            };
            assert_eq!(judge_inherited_slot(&slot("s", what), facts), expected, "{what}");
        }
    }

    #[test]
    fn the_message_ends_with_a_whole_statement_however_long_the_names_are() {
        assert_eq!(left_behind_message(&[]), None);
        let one = left_behind_message(&[slot("cdc", "lw")]).unwrap_or_default();
        assert!(one.contains("old changes") && one.ends_with("_slot('cdc')"), "{one}");
        let long = ["a", "b", "c"].map(|letter| slot(&letter.repeat(63), "lw"));
        let many = left_behind_message(&long).unwrap_or_default();
        assert!(many.starts_with("3 unused") && many.ends_with("a')"), "{many}");
    }
}
