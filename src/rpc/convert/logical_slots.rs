//! Converts agents' samples of logical replication slots to and from protobuf, and the readiness of
//! those slots to protobuf.

use regent_core::role::logical_slots::{
    LogicalSlot, LogicalSlotSample, MAX_LOGICAL_SLOTS, SlotCheck,
};

use super::reason::reason_to_proto;
use crate::pb::v1;

/// PostgreSQL's limit on the length of a name.
const MAX_NAME_LENGTH: usize = 63;

pub(super) fn slot_sample_to_proto(sample: &LogicalSlotSample) -> v1::LogicalSlots {
    let slot = |slot: &LogicalSlot| v1::logical_slots::Slot {
        name: slot.name.clone(),
        plugin: slot.plugin.clone(),
        database: slot.database.clone(),
        temporary: slot.is_temporary,
        invalidated: slot.is_invalidated,
        synchronized: slot.is_synchronized,
        waits_for_standbys: slot.waits_for_standbys,
    };
    v1::LogicalSlots {
        age_ms: sample.age_ms,
        in_recovery: sample.in_recovery,
        logical_wal: sample.has_logical_wal,
        truncated: sample.is_truncated,
        slots: sample.slots.iter().map(slot).collect(),
    }
}

/// Truncates an oversized sample instead of refusing it, because failure detection needs the rest of
/// the agent's report.
pub(super) fn slot_sample_from_proto(sample: v1::LogicalSlots) -> LogicalSlotSample {
    let slot = |slot: v1::logical_slots::Slot| LogicalSlot {
        name: slot.name.chars().filter(char::is_ascii_graphic).take(MAX_NAME_LENGTH).collect(),
        plugin: slot.plugin.chars().take(MAX_NAME_LENGTH).collect(),
        database: slot.database.chars().take(MAX_NAME_LENGTH).collect(),
        is_temporary: slot.temporary,
        is_invalidated: slot.invalidated,
        is_synchronized: slot.synchronized,
        waits_for_standbys: slot.waits_for_standbys,
    };
    LogicalSlotSample {
        age_ms: sample.age_ms,
        in_recovery: sample.in_recovery,
        has_logical_wal: sample.logical_wal,
        is_truncated: sample.truncated || sample.slots.len() > MAX_LOGICAL_SLOTS,
        slots: sample.slots.into_iter().take(MAX_LOGICAL_SLOTS).map(slot).collect(),
    }
}

pub(super) fn slot_check_to_proto(check: &SlotCheck) -> v1::SlotCheck {
    let slots = check.slots.iter().map(|(name, readiness)| v1::slot_check::Slot {
        name: name.clone(),
        readiness: readiness.as_str().to_owned(),
    });
    v1::SlotCheck {
        slots: slots.collect(),
        complete: check.is_complete,
        warning: check.warning().as_ref().and_then(reason_to_proto),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_arrives_unchanged_unless_it_has_too_many_slots() {
        for set_flag in 0..7 {
            let slot = LogicalSlot {
                name: "cdc".into(),
                plugin: "pgoutput".into(),
                database: "app".into(),
                is_temporary: set_flag == 0,
                is_invalidated: set_flag == 1,
                is_synchronized: set_flag == 2,
                waits_for_standbys: set_flag == 3,
            };
            let mut sample = LogicalSlotSample {
                age_ms: 9,
                in_recovery: set_flag == 4,
                has_logical_wal: set_flag == 5,
                is_truncated: set_flag == 6,
                slots: vec![slot.clone(); MAX_LOGICAL_SLOTS],
            };
            assert_eq!(slot_sample_from_proto(slot_sample_to_proto(&sample)), sample);
            sample.slots.push(slot);
            let received = slot_sample_from_proto(slot_sample_to_proto(&sample));
            assert_eq!((received.slots.len(), received.is_truncated), (MAX_LOGICAL_SLOTS, true));
        }
    }
}
