//! Another host takes the place of one that is lost for good (B3).
//!
//! An instance that comes from another disk is quarantined while commits may have been acknowledged
//! by its old one. In a service of two that would last for ever: without a standby no other set can
//! replace the set that names it. So an operator may say that the old host is lost. What it
//! acknowledged is at the primary, and the new host copies the primary. It begins without any data,
//! so it counts for no set before that copy is complete, and the copy holds everything that was
//! acknowledged before.

use super::row::InstanceRow;
use super::{instance_path, load_role, not_found, require_no_fence, save_role};
use crate::id::{InstanceName, Nonce, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::{AgentStart, DesiredRole, Directive};
use crate::state::describe::check_reason_length;
use crate::state::journal::Transaction;

/// Stands for the disk of a host that is lost. No disk has this number.
const LOST_DISK_ID: u64 = 0;

/// Whether a start is the first one of the host that takes the place of a lost one.
pub(super) fn is_replacement_host(row: &InstanceRow, start: &AgentStart) -> bool {
    row.disk == LOST_DISK_ID && (start.data.is_none() || leaves_out(Mutant::SuccessorIsEmpty))
}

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
