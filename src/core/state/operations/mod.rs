//! Keeps one uniform record for each operation of any kind: what it does, who requested it, and how
//! it ended.
//!
//! Each family of operations has its own state machine and rows. Command handlers never write
//! records; `track` derives them from the rows that a log entry changed, and no decision depends on
//! them. Below feature level 18 they are not stored, but derived on each read.
//!
//! To add a family, add a variant to [`OperationFamily`], a function to `families`, and a line each
//! to `Tables::derive_records` and `touched_services`.

mod families;
mod record;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

pub use self::record::{
    OperationEnd, OperationFamily, OperationOutcome, OperationRecord, OperationRecordKey,
    StageStart,
};
use super::ReplicatedState;
use super::cutover::CutoverTransition;
use super::journal::Transaction;
use super::moves::PrimaryMoveControl;
use super::pair::PairChange;
use super::tables::Tables;
use super::version::OPERATIONS_LEVEL;
use crate::command::{
    DataVerificationCommand, DrillCommand, MaintenanceCommand, PrimaryMoveCommand, RoleCommand,
    StateCommand,
};
use crate::id::{Revision, ServiceName};
use crate::limits::{MAX_OPERATION_PHASES, MAX_OPERATIONS_PER_SERVICE};
use crate::reason;
use crate::reason::Reason;

/// Returns the key range of all records of one service or pair. `None` selects the evacuations and
/// failbacks, which belong to no service.
pub fn record_key_range(service: Option<&ServiceName>) -> RangeInclusive<OperationRecordKey> {
    (service.cloned(), Revision(0))..=(service.cloned(), Revision(u64::MAX))
}

impl OperationFamily {
    /// True if each operation of this family has its own row. The record is then deleted together
    /// with that row.
    const fn has_own_row(self) -> bool {
        matches!(self, Self::RoleChange | Self::Move | Self::Drill)
    }

    /// True if this family's row lists all stages so far, not only the current one.
    const fn lists_stages(self) -> bool {
        matches!(self, Self::RoleChange | Self::Cutover)
    }
}

impl Tables {
    /// Derives operation records from the rows of one service or pair. `None` selects the
    /// evacuations and failbacks.
    fn derive_records(&self, service: Option<&ServiceName>) -> BTreeMap<Revision, OperationRecord> {
        let Some(name) = service else {
            return self
                .moves()
                .iter()
                .map(|(id, row)| (*id, families::area_move_record(row)))
                .collect();
        };
        let role_changes =
            self.role_operations_of(name).map(|(id, row)| (id, families::role_change_record(row)));
        let drills = self.drills().iter().filter(|(_, row)| row.plan.service == *name);
        let work = self.maintenance().get(name).and_then(|row| row.work.as_ref());
        let pair = self.pairs().get(name);
        role_changes
            .chain(drills.map(|(id, row)| (*id, families::drill_record(*id, row))))
            .chain(work.map(|row| (row.id, families::maintenance_record(row))))
            .chain(self.cutovers().get(name).map(|row| (row.id, families::cutover_record(row))))
            .chain(
                self.verifications()
                    .get(name)
                    .map(|row| (row.id, families::verification_record(name, row))),
            )
            .chain(pair.and_then(|pair| {
                pair.hand_over.as_ref().map(|row| (row.id, families::hand_over_record(pair, row)))
            }))
            .chain(pair.and_then(|pair| {
                pair.takeover
                    .as_ref()
                    .map(|row| (row.asked.id, families::takeover_record(pair, row)))
            }))
            .collect()
    }

    /// Derives the records of all operations from their rows.
    pub(super) fn derive_all_records(
        &self,
    ) -> impl Iterator<Item = (OperationRecordKey, OperationRecord)> {
        let of_drills = self.drills().values().map(|row| &row.plan.service);
        let names: BTreeSet<_> =
            self.services().keys().chain(self.pairs().keys()).chain(of_drills).collect();
        names.into_iter().map(Some).chain([None]).flat_map(|name| {
            self.derive_records(name)
                .into_iter()
                .map(move |(id, record)| ((name.cloned(), id), record))
        })
    }
}

impl ReplicatedState {
    /// Returns the records of all operations. Below feature level 18 they are derived from the
    /// rows.
    pub fn all_operations(&self) -> Cow<'_, BTreeMap<OperationRecordKey, Arc<OperationRecord>>> {
        if self.feature_level() >= OPERATIONS_LEVEL {
            return Cow::Borrowed(self.operation_records());
        }
        Cow::Owned(
            self.tables.derive_all_records().map(|(key, record)| (key, Arc::new(record))).collect(),
        )
    }

    /// Returns the command that aborts an operation; the command's handler decides whether it is
    /// too late. Returns `None` for a site takeover, which approvers end by denying it or
    /// withdrawing their approval.
    pub fn abort_command(
        &self,
        (service, id): OperationRecordKey,
        family: OperationFamily,
        reason: Reason,
    ) -> Option<StateCommand> {
        Some(match family {
            OperationFamily::RoleChange => {
                let open = self.roles().get(service.as_ref()?)?.fence.as_ref();
                let fence = open.filter(|it| it.operation == id).map_or(id, |it| it.fence);
                StateCommand::Role(service?, RoleCommand::CloseFence { fence, reason })
            }
            OperationFamily::Work => {
                StateCommand::Work(service?, MaintenanceCommand::End { work: id, reason })
            }
            OperationFamily::Move => StateCommand::Move(PrimaryMoveCommand::Steer {
                id,
                steer: PrimaryMoveControl::Abort,
                reason,
            }),
            OperationFamily::Drill => {
                StateCommand::Drill(DrillCommand::Abort { id, stays: false, reason })
            }
            OperationFamily::Cutover => {
                StateCommand::Cutover(service?, Box::new(CutoverTransition::GiveUp { id, reason }))
            }
            OperationFamily::HandOver => {
                StateCommand::Pair(service?, Box::new(PairChange::GiveUp { hand_over: id, reason }))
            }
            OperationFamily::Verification => {
                StateCommand::Verify(service?, DataVerificationCommand::Abort { id, reason })
            }
            OperationFamily::Takeover => return None,
        })
    }
}

/// Returns the services and pairs whose operations the current log entry may have changed.
fn touched_services(tx: &Transaction<'_>) -> BTreeSet<Option<ServiceName>> {
    let (was, now) = (tx.old_rows(), tx.tables());
    let drills = was.drills.iter().filter_map(|(id, old)| old.as_ref().or(now.drills().get(id)));
    let names = (was.operations.keys().map(|(name, _)| name))
        .chain(drills.map(|row| &row.plan.service))
        .chain(was.maintenance.keys())
        .chain(was.cutovers.keys())
        .chain(was.verifications.keys())
        .chain(was.pairs.keys())
        .chain(was.services.keys());
    names.cloned().map(Some).chain((!was.moves.is_empty()).then_some(None)).collect()
}

/// Updates the operation records to match the rows that the current log entry has written.
pub(super) fn track(tx: &mut Transaction<'_>) {
    if tx.feature_level() < OPERATIONS_LEVEL {
        return;
    }
    for service in touched_services(tx) {
        let rows = tx.tables();
        let mut derived = rows.derive_records(service.as_ref());
        let is_declared = service
            .as_ref()
            .is_some_and(|it| rows.services().contains_key(it) || rows.pairs().contains_key(it));
        let stored = rows.operation_records().range(record_key_range(service.as_ref()));
        let stored: Vec<_> =
            stored.rev().map(|(key, record)| (key.clone(), record.clone())).collect();
        let mut remaining_capacity = MAX_OPERATIONS_PER_SERVICE;
        for (key, old) in stored {
            let new = match derived.remove(&key.1) {
                Some(now) => Some(merge_record(tx, Some(&old), now)),
                None if old.family.has_own_row() || !is_declared || remaining_capacity == 0 => None,
                None => {
                    remaining_capacity -= 1;
                    Some(orphaned_record(tx, &old))
                }
            };
            if new.as_ref() != Some(&old) {
                tx.set_operation_record(&key, new);
            }
        }
        for (id, now) in derived {
            tx.set_operation_record(&(service.clone(), id), Some(merge_record(tx, None, now)));
        }
    }
}

/// Returns the record of an operation whose row was reused by a later operation, or deleted by a
/// restore of the coordinators. An unfinished operation is marked as aborted.
fn orphaned_record(tx: &Transaction<'_>, old: &OperationRecord) -> OperationRecord {
    if old.end.is_some() {
        return old.clone();
    }
    let now = old.clone().ended(OperationOutcome::Aborted, reason!(operation_dropped));
    merge_record(tx, Some(old), now)
}

/// Merges the record just derived from a row with the times and reasons that only the stored record
/// has.
fn merge_record(
    tx: &Transaction<'_>,
    old: Option<&OperationRecord>,
    mut now: OperationRecord,
) -> OperationRecord {
    // A finished evacuation's row is ended a second time when its area is reopened. The first end
    // is the real outcome.
    if let Some(old) = old.filter(|old| old.end.is_some() && now.end.is_some()) {
        return old.clone();
    }
    let why = tx.last_audit_reason();
    let mut stages = old.map(|old| old.stages.clone()).unwrap_or_default();
    let known = if now.family.lists_stages() {
        stages.len()
    } else {
        now.stages.len() - usize::from(old.is_none_or(|old| old.stage() != now.stage()))
    };
    for stage in now.stages.drain(..).skip(known) {
        stages.truncate(MAX_OPERATION_PHASES);
        stages.push(StageStart { revision: tx.revision, at: tx.proposed_at, ..stage });
    }
    if now.by.is_empty() {
        (now.by, now.reason) = old.map_or_else(
            || (tx.principal.to_string(), why.clone()),
            |old| (old.by.clone(), old.reason.clone()),
        );
    }
    if let Some(end) =
        now.end.as_mut().filter(|it| it.outcome == OperationOutcome::Aborted && it.why.is_empty())
    {
        end.why = why.clone();
    }
    OperationRecord { stages, ..now }
}
