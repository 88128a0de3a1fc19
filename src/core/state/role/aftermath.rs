//! Records the problems that remain after a failover: an old primary that was never proven to have
//! stopped, and commits that may have been lost.
//!
//! These records keep a problem visible until new evidence or an operator resolves it. They never
//! influence which instance becomes primary.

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
use crate::state::version::{OPEN_PROBLEMS_LEVEL, STRICT_EVIDENCE_LEVEL};
use crate::time::WallMs;

/// Maximum number of unresolved failovers recorded per service. At the limit, the oldest record
/// that is only about data loss is dropped, or the oldest record of all if there is no such record.
/// The audit chain still has every failover.
const MAX_UNRESOLVED_FAILOVERS: usize = 16;

/// The unresolved problems of one failover. At least one of `waived_by` and `loss` is set.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnresolvedFailover {
    /// Id of the failover operation.
    #[n(0)]
    pub operation: Revision,
    /// The primary that the failover replaced.
    #[n(1)]
    pub from: OldPrimary,
    /// Wall-clock time of the log entry that chose the new primary.
    #[n(2)]
    pub at: WallMs,
    /// The approver who allowed the failover without proof that the old primary had stopped. `None`
    /// if there was a proof, or if the stop has been confirmed since.
    #[n(3)]
    pub waived_by: Option<String>,
    /// Upper bound on the data that the failover may have lost. `None` if nothing was lost, or if
    /// an operator has acknowledged the loss.
    #[n(4)]
    pub loss: Option<DataLoss>,
    /// Identity of the old primary's disk, which distinguishes the original host from a replacement
    /// with the same name. `None` below feature level `STRICT_EVIDENCE_LEVEL`.
    #[n(5)]
    pub disk: Option<OldPrimaryDisk>,
}

/// The name of the primary that a failover replaced. The name can be unknown, for example if the
/// coordinators were restored from a backup that has no record of that primary. See the missing
/// former primary rule (G1).
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct OldPrimary(#[n(0)] Option<InstanceName>);

impl OldPrimary {
    /// Returns the old primary's instance name, or `None` if the name is unknown.
    pub const fn name(&self) -> Option<&InstanceName> {
        self.0.as_ref()
    }
}

impl fmt::Display for OldPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name().map_or("<unknown>", InstanceName::as_str))
    }
}

// Prints the name without the wrapper types, to match the golden test files of earlier releases.
impl fmt::Debug for OldPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => fmt::Debug::fmt(name, f),
            None => f.write_str("None"),
        }
    }
}

impl UnresolvedFailover {
    /// Returns true if the instance in `row` is not quarantined and uses the old primary's disk, or
    /// no disk was recorded. A replacement host or a copy of the volume reports under the same
    /// name, but proves nothing about the original, which may still accept writes.
    pub fn is_on_old_primary_disk(&self, row: &InstanceRow) -> bool {
        row.quarantined.is_none()
            && self.disk.is_none_or(|disk| disk == OldPrimaryDisk::Known(row.disk))
    }
}

/// Selects which problems of an `UnresolvedFailover` to mark as resolved.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, Encode, Decode,
)]
pub struct ResolvedFailoverProblems {
    /// True if the old primary is now known to have stopped.
    #[n(0)]
    pub fence: bool,
    /// True if an operator has acknowledged the data loss, or if it turned out that nothing was
    /// lost.
    #[n(1)]
    pub loss: bool,
}

impl ReplicatedState {
    /// Returns the service's failovers that still have unresolved problems, oldest first.
    pub fn unresolved_failovers(&self, service: &ServiceName) -> &[UnresolvedFailover] {
        self.records().get(service).and_then(|row| row.aftermath.as_deref()).unwrap_or_default()
    }
}

/// Records the problems, if any, that operation `id` leaves behind once it has chosen a new
/// primary.
///
/// `former_disk` is set if the Raft log had no current primary to fence, as in the missing former
/// primary rule (G1). An instance with the old primary's name then runs on a new host, so its disk
/// must not be recorded as the old primary's.
pub(super) fn record_problems(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (id, row): (Revision, &RoleOperation),
    former_disk: Option<OldPrimaryDisk>,
) {
    if tx.feature_level() < OPEN_PROBLEMS_LEVEL || row.from.is_none() && former_disk.is_none() {
        return;
    }
    let from = OldPrimary(row.from.clone());
    let approver = row
        .approval
        .as_ref()
        .and_then(|request| request.answer.as_ref())
        .map(|answer| answer.by.clone());
    let waived_by = (row.out == Some(FencingProof::Approved)).then(|| approver.unwrap_or_default());
    let loss = (row.loss.ms != Some(0)).then_some(row.loss);
    if waived_by.is_none() && loss.is_none() {
        return;
    }
    let old_primary =
        tx.tables().roles().get(name).and_then(|role| role.instances.get(from.name()?));
    let disk = (tx.feature_level() >= STRICT_EVIDENCE_LEVEL)
        .then(|| former_disk.unwrap_or_else(|| OldPrimaryDisk::of(old_primary)));
    let mut record = history_of(tx, name);
    let all = record.aftermath.get_or_insert_default();
    if all.len() >= MAX_UNRESOLVED_FAILOVERS {
        all.remove(all.iter().position(|entry| entry.waived_by.is_none()).unwrap_or(0));
    }
    all.push(UnresolvedFailover { operation: id, from, at: tx.proposed_at, waived_by, loss, disk });
    tx.set_record(name, Some(record));
}

/// Marks the selected problems as resolved, for one failover or, if `operation` is `None`, for all
/// failovers of the service.
pub(in crate::state) fn resolve_problems(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (operation, closed): (Option<Revision>, ResolvedFailoverProblems),
    why: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", why, MAX_TEXT_BYTES)?;
    tx.tables().services().get(name).ok_or_else(|| not_found("service", name))?;
    let (mut record, mut notes) = (history_of(tx, name), Vec::new());
    let mut all = record.aftermath.take().unwrap_or_default();
    for entry in all.iter_mut().filter(|entry| operation.is_none_or(|id| id == entry.operation)) {
        let (resource, from) = (format!("{name}/{}", entry.operation), &entry.from.to_string());
        if entry.waived_by.take_if(|_| closed.fence).is_some() {
            notes.push(("fence.confirmed", resource.clone(), reason!(old_primary_is_gone, from)));
        }
        if entry.loss.take_if(|_| closed.loss).is_some() {
            notes.push(("loss.acknowledged", resource, reason!(loss_acknowledged, from)));
        }
    }
    if notes.is_empty() {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    for (what, resource, outcome) in notes {
        tx.audit(what, &resource, why, outcome);
    }
    all.retain(|entry| entry.waived_by.is_some() || entry.loss.is_some());
    record.aftermath = Some(all).filter(|all| !all.is_empty());
    tx.set_record(name, Some(record));
    Ok(Reply::Done { revision: tx.revision })
}
