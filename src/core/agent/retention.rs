//! Keeps replication slots from filling the WAL disk.
//!
//! `max_slot_wal_keep_size` does not know how much disk space is free, and it treats all slots
//! alike. A full disk stops the service, whereas a lost slot only forces its consumer to copy the
//! data again. So a primary drops Regent's inactive slots before the disk is full:
//!
//! | Slot | Action when it fills the disk |
//! |---|---|
//! | For an absent standby | Dropped. The standby reads the WAL archive, or is cloned. |
//! | For the other site of an active-active pair | Dropped if inactive. That site reloads the data. |
//! | For a logical upgrade | Dropped if inactive. The upgrade aborts. |
//! | Active | Only reported, because commits may be waiting for its standby. |
//! | Created by a user, or a standby's copy of a logical slot | Only reported. |
//!
//! A slot is dropped only if that frees WAL. The archiver, `wal_keep_size` or another slot may need
//! the same files.

use std::collections::BTreeMap;

use crate::time::{ClockReading, Micros};

/// Default size of a WAL segment. Dropping a slot that retains less than this frees no file.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Upper limit on the disk space kept in reserve. It covers the WAL that a busy primary writes
/// during the checkpoint that removes the old files.
const MAX_RESERVE_BYTES: u64 = 4 << 30;
/// Upper limit on the free space below which a restore or an upgrade aborts. It is half of the
/// spare space that their plans require in addition to the staged copy.
const COPY_RESERVE_BYTES: u64 = 128 << 20;
/// A standby whose replication connection has just broken is expected to reconnect within this
/// time, so its slot is not dropped yet.
const RECONNECTS_WITHIN: Micros = Micros::from_ms(5_000);
/// How long a dropped slot is reported to operators, unless its consumer catches up sooner.
const REPORTED_FOR: Micros = Micros::from_ms(900_000);

/// Size and free space of one file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Size of the file system, in bytes.
    pub total: u64,
    /// Number of bytes that the database server can still write.
    pub free: u64,
}

impl DiskSpace {
    /// Returns the number of free bytes below which slots are dropped.
    fn reserve_bytes(self) -> u64 {
        (self.total / 4).min(MAX_RESERVE_BYTES)
    }

    fn is_low(self) -> bool {
        self.free < 2 * self.reserve_bytes()
    }

    /// Returns true if the disk is so full that a restore or an upgrade must abort, to free the
    /// space used by its staged copy and its slots.
    pub fn must_abort_staged_copies(self) -> bool {
        self.free < (self.total / 8).min(COPY_RESERVE_BYTES)
    }
}

/// The kind of consumer for which a replication slot retains WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotPurpose {
    /// The slot is for a standby of this service.
    Standby,
    /// The slot is for the other site (the other half of an active-active pair).
    Site,
    /// The slot feeds the staged copy of an upgrade that uses logical replication.
    Upgrade,
    /// Regent did not create the slot, or this server is a standby. Such a slot is never dropped to
    /// free space.
    Other,
}

/// A replication slot that retains WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainingSlot {
    pub name: String,
    /// The kind of consumer that the slot serves, which determines whether the slot may be dropped.
    pub purpose: SlotPurpose,
    /// True if a replication connection is using the slot.
    pub is_active: bool,
    /// Amount of WAL that the slot retains: the distance in bytes from the slot's LSN to the end of
    /// the WAL.
    pub retained_bytes: u64,
}

impl RetainingSlot {
    /// Returns true if dropping the slot would free `min_bytes`, and at least one WAL segment,
    /// while `kept_bytes` of WAL remain for other reasons.
    fn frees_at_least(&self, min_bytes: u64, kept_bytes: u64) -> bool {
        self.retained_bytes.saturating_sub(kept_bytes) >= min_bytes.max(SEGMENT_BYTES)
    }
}

/// How much WAL a server retains, for each replication slot and for other reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalRetention {
    /// The replication slots that retain WAL.
    pub slots: Vec<RetainingSlot>,
    /// Bytes of WAL that would be retained even without any slot, for `wal_keep_size` or for the
    /// archiver.
    pub baseline_bytes: u64,
}

/// The replication slots that were most recently dropped to free space, and the message that
/// reports them.
#[derive(Clone, Debug)]
struct DroppedSlots {
    at: ClockReading,
    names: Vec<String>,
    detail: String,
}

/// Monitors how much WAL one server's replication slots retain, and chooses the slots to drop when
/// the disk is nearly full.
#[derive(Clone, Debug, Default)]
pub struct WalRetentionMonitor {
    /// When each standby's slot was last seen active, by slot name.
    last_active_at: BTreeMap<String, ClockReading>,
    warning: Option<String>,
    last_dropped: Option<DroppedSlots>,
}

impl WalRetentionMonitor {
    /// Returns true if the next check needs the list of slots. While there is enough free space and
    /// no dropped slot is being reported, the server is not queried.
    pub fn needs_slot_list(&self, space: DiskSpace) -> bool {
        space.is_low() || self.last_dropped.is_some()
    }

    /// Returns true if a slot is filling the disk, so the next check should run soon.
    pub fn is_urgent(&self) -> bool {
        self.warning.is_some()
    }

    /// Returns the message of the `slot_fills_disk` condition, or `None` if that condition does not
    /// apply.
    pub fn condition_message(&self) -> Option<String> {
        let dropped_detail = || self.last_dropped.as_ref().map(|dropped| dropped.detail.clone());
        self.warning.clone().or_else(dropped_detail)
    }

    /// Returns the slots that should be dropped now, and updates the warning about a slot that is
    /// filling the disk. `space` describes the file system of the WAL.
    pub fn select_slots_to_drop(
        &mut self,
        space: DiskSpace,
        retention: &WalRetention,
        now: ClockReading,
    ) -> Vec<RetainingSlot> {
        let WalRetention { slots, baseline_bytes } = retention;
        self.last_active_at.retain(|_, at| now.since(*at) < RECONNECTS_WITHIN);
        let streaming_slots =
            slots.iter().filter(|slot| slot.purpose == SlotPurpose::Standby && slot.is_active);
        self.last_active_at.extend(streaming_slots.map(|slot| (slot.name.clone(), now)));
        self.last_dropped.take_if(|dropped| {
            let has_caught_up = |slot: &RetainingSlot| {
                dropped.names.contains(&slot.name)
                    && slot.retained_bytes < baseline_bytes + SEGMENT_BYTES
            };
            now.since(dropped.at) >= REPORTED_FOR || slots.iter().any(has_caught_up)
        });

        let largest = slots.iter().max_by_key(|slot| (slot.retained_bytes, !self.may_drop(slot)));
        let fills_disk = |slot: &&RetainingSlot| {
            space.is_low() && slot.frees_at_least(space.free / 4, *baseline_bytes)
        };
        let warning = largest
            .filter(fills_disk)
            .map(|slot| format_slot_warning(slot, self.may_drop(slot), space));

        // A slot is dropped only if that would free at least as much space as is free now. So even
        // on a disk that is always nearly full, a slot may use half of the space that was free.
        let kept_slots = slots.iter().filter(|slot| !self.may_drop(slot));
        let kept_bytes = kept_slots.map(|slot| slot.retained_bytes).fold(*baseline_bytes, u64::max);
        let is_below_reserve = space.free < space.reserve_bytes();
        let must_drop = |slot: &&RetainingSlot| {
            is_below_reserve && self.may_drop(slot) && slot.frees_at_least(space.free, kept_bytes)
        };
        let slots_to_drop = slots.iter().filter(must_drop).cloned().collect();
        self.warning = warning;
        slots_to_drop
    }

    fn may_drop(&self, slot: &RetainingSlot) -> bool {
        let was_recently_active = self.last_active_at.contains_key(&slot.name);
        slot.purpose != SlotPurpose::Other && !slot.is_active && !was_recently_active
    }

    /// Records that the slots in `gone` have been dropped. Returns a message for operators, or
    /// `None` if `gone` is empty.
    pub fn record_dropped(
        &mut self,
        gone: &[RetainingSlot],
        space: DiskSpace,
        now: ClockReading,
    ) -> Option<String> {
        let largest = gone.iter().max_by_key(|slot| slot.retained_bytes)?;
        let consequence = match largest.purpose {
            SlotPurpose::Site => "the other site will have to load this site's data again",
            SlotPurpose::Upgrade => "the upgrade is aborted",
            SlotPurpose::Standby | SlotPurpose::Other => {
                "its standby will catch up from the archive or be cloned again"
            }
        };
        let more = match gone.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let detail = format!(
            "the agent dropped replication slot {}{more} because only {} MiB were left on the \
             disk: {consequence}. A larger disk keeps WAL for longer",
            largest.name,
            space.free >> 20
        );
        let names = gone.iter().map(|slot| slot.name.clone()).collect();
        self.warning = None;
        self.last_dropped = Some(DroppedSlots { at: now, names, detail: detail.clone() });
        Some(detail)
    }
}

fn format_slot_warning(slot: &RetainingSlot, may_drop: bool, space: DiskSpace) -> String {
    let advice = match (slot.purpose, may_drop) {
        (SlotPurpose::Standby, true) => {
            "start the slot's standby or enlarge the disk, or the agent will drop the slot"
        }
        (SlotPurpose::Site, true) => {
            "repair replication to the other site or enlarge the disk, or the agent will drop the \
             slot"
        }
        (SlotPurpose::Upgrade, _) => "enlarge the disk, or the upgrade will be aborted",
        (SlotPurpose::Standby | SlotPurpose::Site, false) => {
            "replication through the slot is too slow; enlarge the disk, or lower \
             max_slot_wal_keep_size"
        }
        (SlotPurpose::Other, _) => {
            "let the slot's client catch up, drop the slot on the primary, or lower \
             max_slot_wal_keep_size"
        }
    };
    let name = &slot.name;
    let kept = slot.retained_bytes >> 20;
    let free = space.free >> 20;
    format!(
        "replication slot {name} keeps {kept} MiB of WAL, and {free} MiB are left on the disk: \
         {advice}"
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::SlotPurpose::{Other, Site, Standby, Upgrade};
    use super::*;

    fn at(seconds: u64) -> ClockReading {
        ClockReading { boottime_us: seconds * 1_000_000, raw_us: seconds * 1_000_000 }
    }

    fn space(total_mib: u64, free_mib: u64) -> DiskSpace {
        DiskSpace { total: total_mib << 20, free: free_mib << 20 }
    }

    /// Slots with the names `s0`, `s1` and so on, beside 256 MiB that stay anyway.
    fn kept(slots: &[(SlotPurpose, bool, u64)]) -> WalRetention {
        let one = |(at, &(purpose, is_active, mib)): (usize, &(SlotPurpose, bool, u64))| {
            RetainingSlot { name: format!("s{at}"), purpose, is_active, retained_bytes: mib << 20 }
        };
        WalRetention {
            slots: slots.iter().enumerate().map(one).collect(),
            baseline_bytes: 256 << 20,
        }
    }

    #[test]
    fn an_unused_regent_slot_is_dropped_if_that_frees_space_that_the_disk_needs() {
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
            let mut watch = WalRetentionMonitor::default();
            let found = watch.select_slots_to_drop(disk, &kept(&slots), at(0));
            let found = found.into_iter().map(|it| it.name).collect::<Vec<_>>().join(" ");
            assert_eq!(
                (&*found, watch.condition_message().is_some()),
                (going, warns),
                "{disk:?} {slots:?}"
            );
        }
    }

    #[test]
    fn a_standby_that_connects_again_keeps_its_slot() {
        let (mut watch, disk) = (WalRetentionMonitor::default(), space(700, 100));
        assert!(watch.select_slots_to_drop(disk, &kept(&[(Standby, true, 500)]), at(0)).is_empty());
        assert!(
            watch.select_slots_to_drop(disk, &kept(&[(Standby, false, 500)]), at(4)).is_empty()
        );
        assert_eq!(
            watch.select_slots_to_drop(disk, &kept(&[(Standby, false, 500)]), at(5)).len(),
            1
        );
    }

    #[test]
    fn a_slot_that_was_given_up_is_reported_until_its_user_is_back_or_for_a_while() {
        for (slots, seconds) in [(vec![(Standby, true, 0)], 2), (Vec::new(), 900)] {
            let (mut watch, roomy) = (WalRetentionMonitor::default(), space(700, 600));
            let gone =
                watch.select_slots_to_drop(space(700, 100), &kept(&[(Standby, false, 500)]), at(0));
            watch.record_dropped(&gone, space(700, 100), at(0));
            watch.select_slots_to_drop(roomy, &kept(&[]), at(1));
            assert!(watch.condition_message().unwrap().contains("slot s0 because only 100 MiB"));
            assert!(watch.needs_slot_list(roomy));
            watch.select_slots_to_drop(roomy, &kept(&slots), at(seconds));
            assert_eq!((watch.condition_message(), watch.needs_slot_list(roomy)), (None, false));
        }
    }
}
