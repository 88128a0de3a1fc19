//! How much WAL the slots may keep on the disk that they lie on.
//!
//! `max_slot_wal_keep_size` knows no disk, and ends each slot alike. A full disk stops the service, and a
//! lost slot only costs its user a new copy. So a primary gives up Regent's unused slots in time:
//!
//! | slot | when it fills the disk |
//! |---|---|
//! | of an absent standby | given up. The standby reads the archive, or is cloned |
//! | of the other site, of an upgrade | given up while unused. The site is refilled, the upgrade aborts |
//! | in use | reported. Commits may wait for its standby |
//! | made by people, or a standby's copy of a logical slot | reported |
//!
//! A slot goes only if that frees WAL. The archiver, `wal_keep_size` or another slot may need the same files.

use std::collections::BTreeMap;

use crate::time::{Micros, Reading};

/// The usual segment of WAL. A slot that keeps less frees no file.
const SEGMENT_BYTES: u64 = 16 << 20;
/// The WAL of a busy primary during the checkpoint that removes the old files.
const MOST_RESERVE_BYTES: u64 = 4 << 30;
/// Half of the spare room that the plan of a restore or an upgrade demands beside its copy.
const COPY_RESERVE_BYTES: u64 = 128 << 20;
/// A standby whose stream has just broken connects again within this time.
const RECONNECTS_WITHIN: Micros = Micros::from_ms(5_000);
/// A slot that was given up is reported for so long, unless its user is back before.
const REPORTED_FOR: Micros = Micros::from_ms(900_000);

/// One file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Its size.
    pub total: u64,
    /// What the server may still write.
    pub free: u64,
}

impl Space {
    /// Below this much free room, slots are given up.
    fn reserve(self) -> u64 {
        (self.total / 4).min(MOST_RESERVE_BYTES)
    }

    fn is_tight(self) -> bool {
        self.free < 2 * self.reserve()
    }

    /// Whether a restore or an upgrade must abort, so that its copy and its slots leave the disk.
    pub fn ends_copies(self) -> bool {
        self.free < (self.total / 8).min(COPY_RESERVE_BYTES)
    }
}

/// What a slot keeps WAL for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// An instance of the service.
    Standby,
    /// The other site of a pair.
    Site,
    /// The copy of a logical upgrade.
    Upgrade,
    /// Regent has not made the slot, or this server is a standby.
    Other,
}

/// A slot that keeps WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keeper {
    /// Its name.
    pub name: String,
    /// Its purpose.
    pub purpose: Purpose,
    /// A stream uses it now.
    pub is_active: bool,
    /// The distance from its position to the end of the WAL.
    pub bytes: u64,
}

/// The reasons for which a server keeps WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The slots.
    pub keepers: Vec<Keeper>,
    /// The WAL that stays without any slot: for `wal_keep_size`, or for the archiver.
    pub anyway_bytes: u64,
}

/// The slots that were given up last.
#[derive(Clone, Debug)]
struct GivenUp {
    at: Reading,
    names: Vec<String>,
    detail: String,
}

/// Judges the slots of one server, look after look.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// When the slot of each standby was last seen in use.
    streamed: BTreeMap<String, Reading>,
    warning: Option<String>,
    given_up: Option<GivenUp>,
}

impl Watch {
    /// Whether the next look needs the slots. With enough room, the server is asked nothing.
    pub fn needs_slots(&self, space: Space) -> bool {
        space.is_tight() || self.given_up.is_some()
    }

    /// Whether a slot is filling the disk, so that the next look should come soon.
    pub fn is_urgent(&self) -> bool {
        self.warning.is_some()
    }

    /// The sentence of the condition `slot_fills_disk`, while it holds.
    pub fn detail(&self) -> Option<String> {
        self.warning.clone().or_else(|| self.given_up.as_ref().map(|it| it.detail.clone()))
    }

    /// Returns the slots to give up. `space` is the disk of the WAL.
    pub fn look(&mut self, space: Space, retention: &Retention, now: Reading) -> Vec<Keeper> {
        let Retention { keepers, anyway_bytes } = retention;
        self.streamed.retain(|_, at| now.since(*at) < RECONNECTS_WITHIN);
        let streams = keepers.iter().filter(|it| it.purpose == Purpose::Standby && it.is_active);
        self.streamed.extend(streams.map(|it| (it.name.clone(), now)));
        self.given_up.take_if(|it| {
            let is_back = |one: &Keeper| {
                it.names.contains(&one.name) && one.bytes < anyway_bytes + SEGMENT_BYTES
            };
            now.since(it.at) >= REPORTED_FOR || keepers.iter().any(is_back)
        });

        let may_go = |it: &Keeper| {
            it.purpose != Purpose::Other && !it.is_active && !self.streamed.contains_key(&it.name)
        };
        let frees = |it: &Keeper, beyond: u64, least: u64| {
            it.bytes.saturating_sub(beyond) >= least.max(SEGMENT_BYTES)
        };
        let most = keepers.iter().max_by_key(|it| (it.bytes, !may_go(it)));
        let most = most.filter(|it| space.is_tight() && frees(it, *anyway_bytes, space.free / 4));
        let warning = most.map(|it| warning(it, may_go(it), space));

        // On a disk that is always rather full, a slot may still take half of what was free.
        let stays = keepers.iter().filter(|it| !may_go(it)).map(|it| it.bytes);
        let stays = stays.fold(*anyway_bytes, u64::max);
        let goes = |it: &&Keeper| {
            space.free < space.reserve() && may_go(it) && frees(it, stays, space.free)
        };
        let going = keepers.iter().filter(goes).cloned().collect();
        self.warning = warning;
        going
    }

    /// These slots are dropped. Returns the sentence that says so.
    pub fn gave_up(&mut self, gone: &[Keeper], space: Space, now: Reading) -> Option<String> {
        let most = gone.iter().max_by_key(|it| it.bytes)?;
        let then = match most.purpose {
            Purpose::Site => "the other site will have to load this site's data again",
            Purpose::Upgrade => "the upgrade is aborted",
            Purpose::Standby | Purpose::Other => {
                "its standby will catch up from the archive or be cloned again"
            }
        };
        let more = match gone.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let detail = format!(
            "the agent dropped replication slot {}{more} because only {} MiB were left on the \
             disk: {then}. A larger disk keeps WAL for longer",
            most.name,
            space.free >> 20
        );
        let names = gone.iter().map(|it| it.name.clone()).collect();
        self.warning = None;
        self.given_up = Some(GivenUp { at: now, names, detail: detail.clone() });
        Some(detail)
    }
}

fn warning(keeper: &Keeper, may_go: bool, space: Space) -> String {
    let advice = match (keeper.purpose, may_go) {
        (Purpose::Standby, true) => {
            "start the slot's standby or enlarge the disk, or the agent will drop the slot"
        }
        (Purpose::Site, true) => {
            "repair replication to the other site or enlarge the disk, or the agent will drop the \
             slot"
        }
        (Purpose::Upgrade, _) => "enlarge the disk, or the upgrade will be aborted",
        (Purpose::Standby | Purpose::Site, false) => {
            "replication through the slot is too slow; enlarge the disk, or lower \
             max_slot_wal_keep_size"
        }
        (Purpose::Other, _) => {
            "let the slot's client catch up, drop the slot on the primary, or lower \
             max_slot_wal_keep_size"
        }
    };
    let (name, kept, free) = (&keeper.name, keeper.bytes >> 20, space.free >> 20);
    format!(
        "replication slot {name} keeps {kept} MiB of WAL, and {free} MiB are left on the disk: \
         {advice}"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::Purpose::{Other, Site, Standby, Upgrade};
    use super::*;

    fn at(seconds: u64) -> Reading {
        Reading { boottime_us: seconds * 1_000_000, raw_us: seconds * 1_000_000 }
    }

    fn space(total_mib: u64, free_mib: u64) -> Space {
        Space { total: total_mib << 20, free: free_mib << 20 }
    }

    /// Slots with the names `s0`, `s1` and so on, beside 256 MiB that stay anyway.
    fn kept(slots: &[(Purpose, bool, u64)]) -> Retention {
        let one = |(at, &(purpose, is_active, mib)): (usize, &(Purpose, bool, u64))| Keeper {
            name: format!("s{at}"),
            purpose,
            is_active,
            bytes: mib << 20,
        };
        Retention { keepers: slots.iter().enumerate().map(one).collect(), anyway_bytes: 256 << 20 }
    }

    #[test]
    fn an_unused_slot_of_regents_goes_when_the_disk_needs_its_room_and_gets_it() {
        let away = (Standby, false, 500);
        for (disk, slots, going, warns) in [
            (space(700, 400), vec![away], "", false),
            (space(700, 200), vec![away], "", true),
            (space(700, 170), vec![away], "s0", true),
            (space(700, 170), vec![away, (Standby, false, 300), (Standby, true, 0)], "s0", true),
            (space(700, 170), vec![(Site, false, 500), (Upgrade, false, 480)], "s0 s1", true),
            (space(700, 1), vec![(Standby, true, 600)], "", true),
            (space(700, 1), vec![(Other, false, 600)], "", true),
            // Its WAL would stay for the other slot, or for `wal_keep_size`.
            (space(700, 100), vec![away, (Other, false, 490)], "", true),
            (space(700, 1), vec![(Standby, false, 260)], "", false),
            // A restart of a standby costs no clone on a disk that is always rather full.
            (space(10_240, 2_000), vec![away], "", false),
            (space(1 << 20, 5_000), vec![(Standby, false, 15_000)], "", true),
            (space(1 << 20, 4_000), vec![(Standby, false, 15_000)], "s0", true),
        ] {
            let mut watch = Watch::default();
            let found = watch.look(disk, &kept(&slots), at(0));
            let found = found.into_iter().map(|it| it.name).collect::<Vec<_>>().join(" ");
            assert_eq!((&*found, watch.detail().is_some()), (going, warns), "{disk:?} {slots:?}");
        }
    }

    #[test]
    fn a_standby_that_connects_again_keeps_its_slot() {
        let (mut watch, disk) = (Watch::default(), space(700, 100));
        assert!(watch.look(disk, &kept(&[(Standby, true, 500)]), at(0)).is_empty());
        assert!(watch.look(disk, &kept(&[(Standby, false, 500)]), at(4)).is_empty());
        assert_eq!(watch.look(disk, &kept(&[(Standby, false, 500)]), at(5)).len(), 1);
    }

    #[test]
    fn a_slot_that_was_given_up_is_reported_until_its_user_is_back_or_for_a_while() {
        for (slots, seconds) in [(vec![(Standby, true, 0)], 2), (Vec::new(), 900)] {
            let (mut watch, roomy) = (Watch::default(), space(700, 600));
            let gone = watch.look(space(700, 100), &kept(&[(Standby, false, 500)]), at(0));
            watch.gave_up(&gone, space(700, 100), at(0));
            watch.look(roomy, &kept(&[]), at(1));
            assert!(watch.detail().unwrap().contains("slot s0 because only 100 MiB"));
            assert!(watch.needs_slots(roomy));
            watch.look(roomy, &kept(&slots), at(seconds));
            assert_eq!((watch.detail(), watch.needs_slots(roomy)), (None, false));
        }
    }
}
