//! Lets a new host take the place of a standby's host that is permanently lost, under the host
//! replacement rule (B3a).
//!
//! An instance that starts from a different disk is quarantined while its old disk may have
//! acknowledged commits as a synchronous standby. In a service with two instances the quarantine
//! would never end, because there is no other standby to form a new set of synchronous standbys. An
//! operator can therefore declare the old host lost.
//!
//! This is safe because the primary has every commit that the old host acknowledged. The new host
//! must start without data, so it counts as a synchronous standby only after it has cloned the
//! primary, and the clone contains all those commits.

use super::row::InstanceRow;
use super::{instance_path, load_role, not_found, require_no_fence, save_role};
use crate::id::{InstanceName, Nonce, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::{AgentStartReport, DesiredRole, Directive};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;

/// Placeholder disk id for an instance whose host was declared lost. No real disk has this id.
const LOST_DISK_ID: u64 = 0;

/// Returns true if this agent start comes from a host without data that replaces a host declared
/// lost.
pub(super) fn is_replacement_host(row: &InstanceRow, start: &AgentStartReport) -> bool {
    row.disk == LOST_DISK_ID && (start.data.is_none() || is_rule_disabled(Mutant::SuccessorIsEmpty))
}

/// Declares a standby's host lost, so that an empty host can take its name. Rejects the primary,
/// and an instance whose agent is still connected unless that instance is quarantined.
pub(super) fn declare_host_lost(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let (_, mut role) = load_role(tx, name)?;
    require_no_fence(&role)?;
    let revision = tx.revision;
    let in_use = |by: Reason| Rejection::InUse {
        what: "instance".to_owned(),
        name: instance_path(name, instance),
        by,
    };
    let Some(holder) = role.holder.clone() else {
        return Err(in_use(reason!(no_first_primary)));
    };
    if holder == *instance {
        return Err(in_use(reason!(primary_cannot_be_replaced)));
    }
    let epoch = role.epoch;
    let Some(row) = role.instances.get_mut(instance) else {
        return Err(not_found("instance that ever reported", instance_path(name, instance)));
    };
    if row.quarantined.is_none() && tx.tables().sessions().contains_key(&row.session) {
        return Err(in_use(reason!(agent_connected)));
    }
    if row.disk == LOST_DISK_ID {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    (row.disk, row.nonce, row.quarantined) = (LOST_DISK_ID, Nonce(0), None);
    row.directive = Directive { epoch, revision, order: DesiredRole::Follow { upstream: holder } };
    save_role(tx, name, role);
    let outcome = reason!(instance_replaced);
    tx.audit("instance.replaced", &instance_path(name, instance), reason, outcome);
    Ok(Reply::Done { revision })
}
