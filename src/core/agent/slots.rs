//! Works out which physical replication slots an instance must create or drop.
//!
//! - The slot of a declared instance is kept. On a primary it retains WAL even while that instance
//!   is down. On a standby it retains no WAL.
//! - An invalidated slot of a declared instance is recreated, because it retains nothing and some
//!   PostgreSQL versions never accept it again.
//! - The slot of a removed instance is dropped once it is inactive.
//! - Any other slot that a user created is left alone.
//!
//! [`super::retention`] limits how much WAL the slots may retain.
//!
//! A standby has slots for the other instances so that they can stream from it as soon as it is
//! promoted. Such a slot has never been used, so it retains no WAL. A slot may have been used if
//! this instance was once the primary, or if another instance fetched WAL from it. That slot would
//! retain WAL forever, because its consumer has left, so it is recreated.
//!
//! Regent recognizes its own slots from a record of those it created, not by name alone, because an
//! adopted cluster may have user-created slots with similar names.

use std::collections::BTreeSet;

/// The state of one replication slot, as the server reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotStatus {
    pub name: String,
    /// True for a physical slot, false for a logical slot.
    pub is_physical: bool,
    /// True if a replication connection is using the slot.
    pub is_active: bool,
    /// True if the slot has been invalidated, because the WAL it needs was removed or because it
    /// was idle for too long.
    pub is_invalidated: bool,
    /// True if the slot retains WAL.
    pub retains_wal: bool,
}

/// The changes that bring an instance's replication slots into the desired state. Slots must be
/// dropped before any are created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotChanges {
    /// Names of the slots to drop.
    pub to_drop: Vec<String>,
    /// Names of the slots to create. A name that is also in the list of slots to drop is recreated.
    pub to_create: Vec<String>,
    /// Names of required slots that cannot be created, because a logical slot already has the name.
    pub name_conflicts: Vec<String>,
}

impl SlotChanges {
    /// Returns true if the slots are already in the desired state.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Compares an instance's existing `slots` with the desired slot names, and returns the changes to
/// make. `made` contains the names of the slots that Regent has created on this instance.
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
            // An invalidated slot is useless, so it is recreated even if Regent did not create it.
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
