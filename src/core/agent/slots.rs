//! Which replication slots an instance is to have, and which of those that it has must go.
//!
//! | slot | on a primary | on a standby |
//! |---|---|---|
//! | of a declared instance | kept, also while that is away: it holds WAL for it | kept, and holds none |
//! | the same, invalidated | made anew: it holds nothing, and some versions refuse it for ever | the same |
//! | of an instance that was taken out | dropped, when nothing uses it | the same |
//! | made by people | never touched here | never touched here |
//!
//! [`super::retention`] says how much WAL they may hold.
//!
//! A standby has slots for the others so that these can stream from it at once when it is promoted. Such
//! a slot has never been used and so keeps no WAL. One that was, because this instance was the primary or
//! another instance fetched WAL from it, would keep WAL for ever, for its user has gone: it is made anew.
//!
//! Regent's own are told by a record of what it made, not by their names alone: a cluster that was adopted
//! may have slots of people with such names.

use std::collections::BTreeSet;

/// One slot, as the server shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotStatus {
    /// Its name.
    pub name: String,
    /// It keeps WAL for a stream, and not changes for a logical subscriber.
    pub is_physical: bool,
    /// A stream uses it now.
    pub is_active: bool,
    /// It was invalidated: the WAL it stands for is gone, or it was idle for too long.
    pub is_invalidated: bool,
    /// It keeps WAL.
    pub retains_wal: bool,
}

/// What is to be done, in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotChanges {
    /// These go.
    pub to_drop: Vec<String>,
    /// These are made, some of them anew.
    pub to_create: Vec<String>,
    /// These are needed, and what has the name is no slot for a standby.
    pub name_conflicts: Vec<String>,
}

impl SlotChanges {
    /// Whether all is as it is to be.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Compares the slots of an instance with those that it is to have: one of each name in `wanted`. `made`:
/// those that Regent made here.
pub fn plan_slot_changes(
    desired: &BTreeSet<String>,
    made: &BTreeSet<String>,
    in_recovery: bool,
    slots: &[SlotStatus],
) -> SlotChanges {
    let mut changes = SlotChanges::default();
    for name in desired {
        match slots.iter().find(|slot| slot.name == *name) {
            None => changes.to_create.push(name.clone()),
            Some(slot) if !slot.is_physical => changes.name_conflicts.push(name.clone()),
            Some(slot) if slot.is_active => {}
            // A lost one is of no use, whatever made it.
            Some(slot)
                if slot.is_invalidated
                    || (in_recovery && slot.retains_wal && made.contains(name)) =>
            {
                changes.to_drop.push(name.clone());
                changes.to_create.push(name.clone());
            }
            Some(_) => {}
        }
    }
    let gone = |slot: &&SlotStatus| {
        let is_ours = slot.is_physical && made.contains(&slot.name);
        is_ours && !slot.is_active && !desired.contains(&slot.name)
    };
    changes.to_drop.extend(slots.iter().filter(gone).map(|slot| slot.name.clone()));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    /// Letters: `l` logical, `a` active, `x` lost, `w` holds WAL.
    fn slot(name: &str, what: &str) -> SlotStatus {
        SlotStatus {
            name: name.to_owned(),
            is_physical: !what.contains('l'),
            is_active: what.contains('a'),
            is_invalidated: what.contains('x'),
            retains_wal: what.contains('w'),
        }
    }

    /// What becomes of a slot for a declared instance on a primary and on a standby.
    #[test]
    fn a_slot_is_kept_for_who_is_away_and_holds_nothing_on_a_standby() {
        let both = ["drop", "make"];
        for (what, on_primary, on_standby) in [
            ("", &[][..], &[][..]),
            ("w", &[], &both),
            ("aw", &[], &[]),
            ("x", &both, &both),
            ("l", &["taken"], &["taken"]),
        ] {
            for (in_recovery, expected) in [(false, on_primary), (true, on_standby)] {
                let slots = [slot("s", what)];
                let done = plan_slot_changes(&set(&["s"]), &set(&["s"]), in_recovery, &slots);
                let all = [
                    ("drop", &done.to_drop),
                    ("make", &done.to_create),
                    ("taken", &done.name_conflicts),
                ];
                let found =
                    all.iter().filter(|(_, names)| !names.is_empty()).map(|(word, _)| *word);
                assert_eq!(found.collect::<Vec<_>>(), expected, "{what:?} {in_recovery}");
                // Done once, nothing is left to do.
                if done.name_conflicts.is_empty() {
                    let after = [slot("s", if done.to_create.is_empty() { what } else { "" })];
                    assert!(
                        plan_slot_changes(&set(&["s"]), &set(&["s"]), in_recovery, &after)
                            .is_empty()
                    );
                }
            }
        }
    }

    #[test]
    fn only_what_regent_made_is_dropped_and_only_when_nothing_uses_it() {
        let slots = [
            slot("gone", "w"),
            slot("gone_and_used", "aw"),
            slot("regent_backup", "w"),
            slot("regent_cdc", "lw"),
        ];
        let made = set(&["gone", "gone_and_used", "regent_cdc"]);
        for in_recovery in [false, true] {
            let done = plan_slot_changes(&set(&["new"]), &made, in_recovery, &slots);
            assert_eq!(
                (done.to_drop, done.to_create),
                (vec!["gone".to_owned()], vec!["new".to_owned()])
            );
        }
        // A slot of people that has such a name keeps its WAL, wherever it is.
        let done = plan_slot_changes(&set(&["regent_backup"]), &set(&[]), true, &slots[2..3]);
        assert!(done.is_empty());
    }
}
