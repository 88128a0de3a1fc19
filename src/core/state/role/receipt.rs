//! What instances have proved (protocol.md D). A receipt counts only for its own fence and in the
//! start that sent it; it may only rise, unless the data can vanish under its pledge (N3).

use super::row::{Fence, InstanceRow};
use super::{fence, instance_path, load_role, require_agent_of, rule_violation, save_role};
use crate::id::ServiceName;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::lineage::DataExtent;
use crate::role::{DirectiveNumber, FenceAckKind, Receipt};
use crate::state::journal::Transaction;
use crate::state::version::{EVIDENCE_LEVEL, PREPARED_SWITCHOVER_LEVEL};

pub(super) fn record(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    receipt: Receipt,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load_role(tx, name)?;
    let instance = receipt.instance.clone();
    require_agent_of(tx.principal, name, &instance)?;
    let is_doubted = role.untrusted_admission(&instance).is_some();
    let doubted = role.untrusted_receipt(&instance).cloned();
    let Some(fence) = &mut role.fence else { return Err(invalid_receipt(reason!(no_role_change))) };
    let Some(row) = role.instances.get_mut(&instance) else {
        return Err(invalid_receipt(reason!(never_started)));
    };
    if let Some(why) = row.quarantined.clone() {
        return Err(Rejection::InstanceQuarantined { instance: instance.to_string(), why });
    }
    validate_receipt(fence, row, &receipt, role.holder.as_ref() == Some(&instance))?;
    if receipt.position.is_some_and(|position| position.epoch > role.epoch) {
        return Err(invalid_receipt(reason!(epoch_never_granted)));
    }
    let is_volatile = service.spec.engine == crate::spec::EngineKind::Driver;
    if let Some(was) = fence.receipts.get(&instance).or(doubted.as_ref())
        && if is_volatile { *was == receipt } else { !is_stronger(was, &receipt)? }
    {
        return Ok(Reply::Unchanged { revision: role.changed });
    }
    // A lower bound of the directive that the receipt was for: before it, this instance had none as
    // high as the fence. The present directive can be a later one that the agent has not seen yet.
    let promised_directive = DirectiveNumber { epoch: role.epoch, revision: receipt.fence };
    row.promised_directive = row.promised_directive.max(promised_directive);
    if let Some(data) = &mut row.data {
        data.generation = receipt.generation;
        data.position = receipt.position.or(data.position);
        // Without a holder, the position of a start may have the epoch of a fence instead of that of its WAL.
        let known = if role.holder.is_some() { data.position } else { receipt.position };
        data.epoch = known.map_or(data.epoch, |position| data.epoch.max(position.epoch));
        // G4: under a fence without a holder, the data of a stopped primary become a standby's.
        data.out_of_recovery &= role.holder.is_some();
    }
    let is_placed = |position| {
        !is_volatile
            || tx.feature_level() < EVIDENCE_LEVEL
            || DataExtent::from_position(position) != DataExtent::Unknown
    };
    let end = receipt.position.map_or(Reason::NONE, |position| match is_placed(position) {
        true => reason!(at_position, position),
        false => reason!(at_unknown_position),
    });
    let how = if receipt.is_proven && !is_doubted { reason!(proven) } else { Reason::NONE };
    let outcome = reason!(receipt, proof = receipt.proof, end, how, fence = receipt.fence);
    let resigned = receipt.proof == FenceAckKind::Resigned && fence.uncut;
    match row.doubt.as_mut().filter(|_| is_doubted && !leaves_out(Mutant::DoubtedReceipt)) {
        Some(doubt) => doubt.receipt = Some(receipt),
        None => drop(fence.receipts.insert(instance.clone(), receipt)),
    }
    if resigned && tx.tables().cluster().feature_level >= PREPARED_SWITCHOVER_LEVEL {
        // The Cut of protocol.md D in the same entry: nothing could come between the two.
        fence::begin_detach(&mut role, &instance, tx.revision);
    }
    save_role(tx, name, role);
    tx.audit("role.receipt", &instance_path(name, &instance), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Whether a receipt is for this fence, of this start, and one that this instance can give.
fn validate_receipt(
    fence: &Fence,
    row: &InstanceRow,
    receipt: &Receipt,
    is_primary: bool,
) -> Result<(), Rejection> {
    let resigned = receipt.proof == FenceAckKind::Resigned;
    let of_this = receipt.fence == fence.fence && (!resigned || fence.kind.is_planned());
    let taken_over = resigned && Some(receipt.fence) == fence.taken_over;
    if !of_this && !taken_over {
        return Err(invalid_receipt(reason!(
            receipt_of_other_fence,
            fence = receipt.fence,
            open = fence.fence
        )));
    }
    if receipt.boot != row.boot || receipt.nonce != row.nonce {
        return Err(invalid_receipt(reason!(
            receipt_of_other_start,
            start = receipt.boot,
            present = row.boot
        )));
    }
    if row.directive.order.fence() != Some(fence.fence) {
        return Err(invalid_receipt(reason!(receipt_not_asked)));
    }
    let fits = match receipt.proof {
        FenceAckKind::Detached | FenceAckKind::Recruited => !is_primary,
        FenceAckKind::Stopped | FenceAckKind::Resigned => is_primary,
    };
    if !fits {
        let who = if is_primary { reason!(the_primary) } else { reason!(a_standby) };
        return Err(invalid_receipt(reason!(wrong_proof, who, proof = receipt.proof)));
    }
    if matches!(receipt.proof, FenceAckKind::Recruited | FenceAckKind::Resigned)
        && receipt.position.is_none()
    {
        return Err(invalid_receipt(reason!(receipt_lacks_position)));
    }
    Ok(())
}

/// Whether a receipt says more than the one before.
fn is_stronger(was: &Receipt, new: &Receipt) -> Result<bool, Rejection> {
    if was.generation != new.generation {
        return Err(invalid_receipt(reason!(data_replaced_under_pledge)));
    }
    if new.proof < was.proof {
        return Ok(false);
    }
    let back = match (new.position, was.position) {
        (Some(new), Some(was)) => !new.covers(&was),
        (None, Some(_)) => true,
        _ => false,
    };
    if back {
        // The same proof with less of it is one that was delayed on its way.
        return if new.proof == was.proof {
            Ok(false)
        } else {
            Err(invalid_receipt(reason!(wal_went_back)))
        };
    }
    Ok(new.proof > was.proof
        || new.position > was.position
        || new.is_proven && !was.is_proven
        || new.fence > was.fence)
}

fn invalid_receipt(why: impl Into<Reason>) -> Rejection {
    rule_violation(RoleRule::ReceiptVoid, why.into())
}
