//! Another host takes the place of one that is lost for good (B3).
//!
//! An instance that comes from another disk is quarantined while commits may have been acknowledged
//! by its old one. In a service of two that would last for ever: without a standby no other set can
//! replace the set that names it. So an operator may say that the old host is lost. What it
//! acknowledged is at the primary, and the new host copies the primary. It begins without any data,
//! so it counts for no set before that copy is complete, and the copy holds everything that was
//! acknowledged before.

use super::row::InstanceRow;
use super::{at, load, no_fence, not_found, save};
use crate::id::{InstanceName, Nonce, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::{AgentStart, Directive, Order};
use crate::state::describe::check_reason;
use crate::state::journal::Draft;

/// Stands for the disk of a host that is lost. No disk has this number.
const LOST: u64 = 0;

/// Whether a start is the first one of the host that takes the place of a lost one.
pub(super) fn is_successor(row: &InstanceRow, start: &AgentStart) -> bool {
    row.disk == LOST && (start.data.is_none() || leaves_out(Mutant::SuccessorIsEmpty))
}

pub(super) fn replace(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", reason, MAX_TEXT_BYTES)?;
    let (_, mut role) = load(draft, name)?;
    no_fence(&role)?;
    let revision = draft.revision;
    let in_use =
        |by: Reason| Rejection::InUse { what: "instance".to_owned(), name: at(name, instance), by };
    let Some(holder) = role.holder.clone() else {
        return Err(in_use(reason!(no_first_primary)));
    };
    if holder == *instance {
        return Err(in_use(reason!(primary_cannot_be_replaced)));
    }
    let epoch = role.epoch;
    let Some(row) = role.instances.get_mut(instance) else {
        return Err(not_found("instance that ever reported", at(name, instance)));
    };
    if row.quarantined.is_none() && draft.rows().sessions().contains_key(&row.session) {
        return Err(in_use(reason!(agent_connected)));
    }
    if row.disk == LOST {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    (row.disk, row.nonce, row.quarantined) = (LOST, Nonce(0), None);
    row.directive = Directive { epoch, revision, order: Order::Follow { upstream: holder } };
    save(draft, name, role);
    let outcome = reason!(instance_replaced);
    draft.note("instance.replaced", &at(name, instance), reason, outcome);
    Ok(Reply::Done { revision })
}
