//! Finds the replication slots that an adoption or a role change has left without a consumer, and
//! drops those of Patroni's members. [`regent_core::agent::inherited_slots`] decides which.

use std::collections::BTreeMap;
use std::time::Duration;

use regent_core::agent::inherited_slots::{
    InheritedSlotAction, InheritedSlotFacts, judge_inherited_slot,
};
use regent_core::agent::retention::SlotPurpose;
use regent_core::agent::slots::SlotStatus;
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::slots::{ObservedSlot, read_local_slots};
use super::{inherited_slots, retention};
use crate::capability::LeftoverSlotQuery;
use crate::error::ServerChangeError;
use crate::postgres::instance::Postgres;
use crate::postgres::names::slot_name;

/// For each inherited slot, its positions when the agent first saw it, and since when it is inactive.
pub(crate) type SlotSightings = BTreeMap<String, ([Option<Lsn>; 2], Instant)>;

impl Postgres {
    /// See [`crate::ReplicationSlots::review_leftover_slots`].
    pub async fn review_leftover_slots(
        &self,
        query: &LeftoverSlotQuery,
        within: Duration,
    ) -> Result<Vec<SlotStatus>, ServerChangeError> {
        let recorded = self.run_file_io(|options, _| inherited_slots::read_record(options)).await?;
        if recorded.is_empty() && query.stranded.is_empty() {
            return Ok(Vec::new());
        }
        let by = Instant::now() + within;
        let link = self.slots.link(&self.options, by).await?;
        let (in_recovery, seen) = read_local_slots(&link, by).await?;
        let streams = |instance: &String| {
            seen.iter().any(|it| it.slot.is_active && it.slot.name == slot_name(instance))
        };
        let is_replaced = match in_recovery {
            true => query.is_streaming,
            false => query.others.iter().all(streams),
        };
        let (mut record, mut left) = (inherited_slots::SlotRecord::new(), Vec::new());
        for observed in &seen {
            let (slot, name) = (&observed.slot, &observed.slot.name);
            let is_stranded = query.stranded.contains(name);
            let Some(&is_members) = recorded.get(name) else {
                let is_users = retention::logical_slot_purpose(name) == SlotPurpose::Other;
                if in_recovery && is_stranded && is_users && !slot.is_active {
                    left.push(slot.clone());
                }
                continue;
            };
            let (has_moved, inactive_for) = self.note_sighting(observed);
            let is_idle = inactive_for >= query.reconnects_within;
            let facts =
                InheritedSlotFacts { is_members, has_moved, is_idle, in_recovery, is_replaced };
            match judge_inherited_slot(slot, facts) {
                InheritedSlotAction::Forget => continue,
                InheritedSlotAction::Drop
                    if retention::drop_unused_slot(self, name, by).await? =>
                {
                    tracing::info!(
                        slot = name,
                        "Regent's own slots have replaced this replication slot of a Patroni \
                         member; dropped it"
                    );
                    continue;
                }
                // On a standby, a slot that is not stranded is a copy that is being synchronized.
                InheritedSlotAction::Report if is_stranded || !in_recovery => {
                    left.push(slot.clone());
                }
                _ => {}
            }
            record.insert(name.clone(), is_members);
        }
        if record != recorded {
            self.modify_files(move |options, programs| {
                inherited_slots::write_record(options, &record, programs.owner)
            })
            .await?;
        }
        Ok(left)
    }

    /// Returns whether the slot has moved since it was first seen, and how long it has been inactive.
    fn note_sighting(&self, observed: &ObservedSlot) -> (bool, Duration) {
        let (now, positions) = (Instant::now(), [observed.restart_lsn, observed.confirmed_lsn]);
        let mut sightings = self.slot_sightings.lock();
        let (first, inactive_since) =
            sightings.entry(observed.slot.name.clone()).or_insert((positions, now));
        if observed.slot.is_active {
            *inactive_since = now;
        }
        (*first != positions, now - *inactive_since)
    }
}
