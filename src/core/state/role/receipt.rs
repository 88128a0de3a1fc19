//! Records fence acknowledgements (`Receipt`): an instance's durable statement that it has stopped,
//! or has detached from the old primary. A failover uses them to prove that the old primary is
//! fenced and that the candidate has every acknowledged commit.
//!
//! An acknowledgement is valid only for the fence that requested it, and only if it comes from the
//! instance's current agent start. A later acknowledgement may only strengthen an earlier one. The
//! exception is a driver-managed database, which can lose its data in a restart and may then report
//! a lower position. The promotion position check (N3) makes that safe.

use super::row::{Fence, InstanceRow};
use super::{fence, instance_path, load_role, require_agent_of, rule_violation, save_role};
use crate::id::ServiceName;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::lineage::DataExtent;
use crate::role::{DirectiveNumber, FenceAckKind, Receipt};
use crate::state::journal::Transaction;
use crate::state::version::{PREPARED_SWITCHOVER_LEVEL, STRICT_EVIDENCE_LEVEL};

/// Validates a fence acknowledgement and stores it with the open fence. An acknowledgement from an
/// instance that was admitted from quarantine is stored separately, because it proves nothing.
pub(super) fn record(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    receipt: Receipt,
) -> Result<Reply, Rejection> {
    let (service, mut role) = load_role(tx, name)?;
    let instance = receipt.instance.clone();
    require_agent_of(tx.principal, name, &instance)?;
    let is_untrusted = role.quarantine_admission(&instance).is_some();
    let untrusted_receipt = role.untrusted_fence_ack(&instance).cloned();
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
    if let Some(was) = fence.receipts.get(&instance).or(untrusted_receipt.as_ref()) {
        let replaces_earlier =
            if is_volatile { *was != receipt } else { is_stronger(was, &receipt)? };
        if !replaces_earlier {
            return Ok(Reply::Unchanged { revision: role.changed });
        }
    }
    // Remember the oldest directive that this acknowledgement can be answering, which is one with
    // the fence's own revision. The instance's current directive would be wrong here, because it
    // can be a later one that the agent has not received yet.
    let promised_directive = DirectiveNumber { epoch: role.epoch, revision: receipt.fence };
    row.promised_directive = row.promised_directive.max(promised_directive);
    if let Some(data) = &mut row.data {
        data.generation = receipt.generation;
        data.position = receipt.position.or(data.position);
        // When the service has no primary, the position reported at agent start may carry the epoch
        // of a fence instead of the epoch of its WAL, so trust only the acknowledgement.
        let known = if role.holder.is_some() { data.position } else { receipt.position };
        data.epoch = known.map_or(data.epoch, |position| data.epoch.max(position.epoch));
        // When a fence is open and the service has no primary, a stopped former primary's data
        // directory becomes a standby's. See the possible later primary rule (G4).
        data.out_of_recovery &= role.holder.is_some();
    }
    let is_known_position = |position| {
        !is_volatile
            || tx.feature_level() < STRICT_EVIDENCE_LEVEL
            || DataExtent::from_position(position) != DataExtent::Unknown
    };
    let end = receipt.position.map_or(Reason::NONE, |position| match is_known_position(position) {
        true => reason!(at_position, position),
        false => reason!(at_unknown_position),
    });
    let how = if receipt.is_proven && !is_untrusted { reason!(proven) } else { Reason::NONE };
    let outcome = reason!(receipt, proof = receipt.proof, end, how, fence = receipt.fence);
    let resigned = receipt.proof == FenceAckKind::Resigned && fence.uncut;
    match row.doubt.as_mut().filter(|_| is_untrusted && !is_rule_disabled(Mutant::DoubtedReceipt)) {
        Some(doubt) => doubt.receipt = Some(receipt),
        None => drop(fence.receipts.insert(instance.clone(), receipt)),
    }
    if resigned && tx.tables().cluster_row().feature_level >= PREPARED_SWITCHOVER_LEVEL {
        // The switchover's primary has shut down cleanly. Tell the standbys to detach in this same
        // log entry, so that no other command can come in between.
        fence::begin_detach(&mut role, &instance, tx.revision);
    }
    save_role(tx, name, role);
    tx.audit("role.receipt", &instance_path(name, &instance), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Checks that an acknowledgement belongs to the open fence, comes from the instance's current
/// agent start, and is of a kind that fits the instance's role.
fn validate_receipt(
    fence: &Fence,
    row: &InstanceRow,
    receipt: &Receipt,
    is_primary: bool,
) -> Result<(), Rejection> {
    let resigned = receipt.proof == FenceAckKind::Resigned;
    let is_for_open_fence =
        receipt.fence == fence.fence && (!resigned || fence.kind.is_switchover());
    let is_for_replaced_switchover = resigned && Some(receipt.fence) == fence.taken_over;
    if !is_for_open_fence && !is_for_replaced_switchover {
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
    if row.directive.order.fence_to_acknowledge() != Some(fence.fence) {
        return Err(invalid_receipt(reason!(receipt_not_asked)));
    }
    let fits_role = match receipt.proof {
        FenceAckKind::Detached | FenceAckKind::Recruited => !is_primary,
        FenceAckKind::Stopped | FenceAckKind::Resigned => is_primary,
    };
    if !fits_role {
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

/// Returns true if `new` proves more than the instance's earlier acknowledgement, `was`.
///
/// # Errors
/// Rejects `new` if the data directory was replaced in between, or if it is a stronger kind of
/// proof with less WAL.
fn is_stronger(was: &Receipt, new: &Receipt) -> Result<bool, Rejection> {
    if was.generation != new.generation {
        return Err(invalid_receipt(reason!(data_replaced_under_pledge)));
    }
    if new.proof < was.proof {
        return Ok(false);
    }
    let has_less_wal = match (new.position, was.position) {
        (Some(new), Some(was)) => !new.is_at_or_beyond(&was),
        (None, Some(_)) => true,
        _ => false,
    };
    if has_less_wal {
        // The same kind of proof with less WAL is an older message that was delayed in transit.
        return if new.proof == was.proof {
            Ok(false)
        } else {
            Err(invalid_receipt(reason!(wal_went_back)))
        };
    }
    Ok(new.proof > was.proof
        || new.position > was.position
        || (new.is_proven && !was.is_proven)
        || new.fence > was.fence)
}

fn invalid_receipt(why: impl Into<Reason>) -> Rejection {
    rule_violation(RoleChangeRule::ReceiptVoid, why.into())
}
