//! What a failover leaves open: an old primary whose end nothing has proved, and commits that may be lost.
//! No decision about a role reads these rows. They keep a problem open until the facts or an operator end it.

use std::fmt;

use minicbor::{Decode, Encode};

use super::row::{InstanceRow, OldPrimaryDisk, RoleOperation};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::{DataLoss, FencingProof};
use crate::state::ReplicatedState;
use crate::state::describe::{check_reason_length, not_found};
use crate::state::journal::Transaction;
use crate::state::recovery::history_of;
use crate::state::version::{EVIDENCE_LEVEL, PROBLEMS_LEVEL};
use crate::time::WallMs;

/// Beyond this number the oldest loss is forgotten. The audit chain keeps each one.
const MAX_UNRESOLVED_FAILOVERS: usize = 16;

/// The open part of one failover. At least one of `waived_by` and `loss` is there.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FailoverAftermath {
    /// The failover.
    #[n(0)]
    pub operation: Revision,
    /// Its old primary.
    #[n(1)]
    pub from: OldPrimary,
    /// The time of its grant.
    #[n(2)]
    pub at: WallMs,
    /// The approver who has waived the proof of the old primary's end.
    #[n(3)]
    pub waived_by: Option<String>,
    /// The bound of a loss that no operator has acknowledged.
    #[n(4)]
    pub loss: Option<DataLoss>,
    /// Where the old primary ran. `None` below [`EVIDENCE_LEVEL`].
    #[n(5)]
    pub disk: Option<OldPrimaryDisk>,
}

/// The name of an old primary. It is unknown if the log has no record of that primary (G1).
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct OldPrimary(#[n(0)] Option<InstanceName>);

impl OldPrimary {
    /// The name, if it is known.
    pub const fn name(&self) -> Option<&InstanceName> {
        self.0.as_ref()
    }
}

impl fmt::Display for OldPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().map_or("<unknown>", InstanceName::as_str))
    }
}

// The golden files of earlier releases have the plain name.
impl fmt::Debug for OldPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => fmt::Debug::fmt(name, f),
            None => f.write_str("None"),
        }
    }
}

impl FailoverAftermath {
    /// Whether the agent of `row` runs where the old primary ran. A new host or a copy of the volume reports
    /// under the same name, and knows nothing about the original, which may still take writes.
    pub fn is_on_old_primary_disk(&self, row: &InstanceRow) -> bool {
        row.quarantined.is_none()
            && self.disk.is_none_or(|disk| disk == OldPrimaryDisk::Known(row.disk))
    }
}

/// The parts of an [`Aftermath`] that end.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, Encode, Decode,
)]
pub struct ResolvedAftermath {
    /// The old primary runs no more.
    #[n(0)]
    pub fence: bool,
    /// The loss is known to an operator, or there was none.
    #[n(1)]
    pub loss: bool,
}

impl ReplicatedState {
    /// The failovers of a service that have left something open, the oldest first.
    pub fn unresolved_failovers(&self, service: &ServiceName) -> &[FailoverAftermath] {
        self.records().get(service).and_then(|row| row.aftermath.as_deref()).unwrap_or_default()
    }
}

/// After the grant of the operation `id`. `former_disk` is set if the fence had no holder (G1), because an
/// instance with the old primary's name is then on a new host.
pub(super) fn record_problems(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (id, row): (Revision, &RoleOperation),
    former_disk: Option<OldPrimaryDisk>,
) {
    if tx.feature_level() < PROBLEMS_LEVEL || row.from.is_none() && former_disk.is_none() {
        return;
    }
    let from = OldPrimary(row.from.clone());
    let approver = row.approval.as_ref().and_then(|it| it.answer.as_ref()).map(|it| it.by.clone());
    let waived_by = (row.out == Some(FencingProof::Approved)).then(|| approver.unwrap_or_default());
    let loss = (row.loss.ms != Some(0)).then_some(row.loss);
    if waived_by.is_none() && loss.is_none() {
        return;
    }
    let old_primary =
        tx.tables().roles().get(name).and_then(|role| role.instances.get(from.name()?));
    let disk = (tx.feature_level() >= EVIDENCE_LEVEL)
        .then(|| former_disk.unwrap_or_else(|| OldPrimaryDisk::of(old_primary)));
    let mut record = history_of(tx, name);
    let all = record.aftermath.get_or_insert_default();
    if all.len() >= MAX_UNRESOLVED_FAILOVERS {
        all.remove(all.iter().position(|it| it.waived_by.is_none()).unwrap_or(0));
    }
    all.push(FailoverAftermath { operation: id, from, at: tx.proposed_at, waived_by, loss, disk });
    tx.set_record(name, Some(record));
}

/// Ends these parts of one failover, or of all if `operation` is `None`.
pub(in crate::state) fn resolve_problems(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (operation, closed): (Option<Revision>, ResolvedAftermath),
    why: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", why, MAX_TEXT_BYTES)?;
    tx.tables().services().get(name).ok_or_else(|| not_found("service", name))?;
    let (mut record, mut notes) = (history_of(tx, name), Vec::new());
    let mut all = record.aftermath.take().unwrap_or_default();
    for it in all.iter_mut().filter(|it| operation.is_none_or(|id| id == it.operation)) {
        let (resource, from) = (format!("{name}/{}", it.operation), &it.from.to_string());
        if it.waived_by.take_if(|_| closed.fence).is_some() {
            notes.push(("fence.confirmed", resource.clone(), reason!(old_primary_is_gone, from)));
        }
        if it.loss.take_if(|_| closed.loss).is_some() {
            notes.push(("loss.acknowledged", resource, reason!(loss_acknowledged, from)));
        }
    }
    if notes.is_empty() {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    for (what, resource, outcome) in notes {
        tx.audit(what, &resource, why, outcome);
    }
    all.retain(|it| it.waived_by.is_some() || it.loss.is_some());
    record.aftermath = Some(all).filter(|all| !all.is_empty());
    tx.set_record(name, Some(record));
    Ok(Reply::Done { revision: tx.revision })
}
