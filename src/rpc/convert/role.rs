//! Converts the values used in a role change to and from protobuf: WAL positions, sets of
//! synchronous standbys, desired roles (directives), fence acknowledgements (receipts) and agent
//! starts.

use std::collections::BTreeSet;

use regent_core::id::{Epoch, InstanceName, Nonce, Revision, SessionId};
use regent_core::limits::MAX_INSTANCES;
use regent_core::role::lineage::{HistoryBranch, ReplicationHistoryHash};
use regent_core::role::{
    AgentStartReport, DataDirectoryIdentity, DesiredRole, Directive, DirectiveNumber, FenceAckKind,
    FencerGuarantee, Lsn, Position, Receipt, SyncSet,
};

use super::InvalidField;
use super::common::{
    epoch_from_proto, epoch_to_proto, parse_instance_name, require_epoch, require_positive,
};
use crate::pb::v1;

/// Converts an optional epoch. A missing epoch becomes `Epoch::NONE`.
pub(super) fn epoch_or_none(epoch: Option<v1::Epoch>) -> Epoch {
    epoch.map_or(Epoch::NONE, epoch_from_proto)
}

/// Refuses a list that is longer than `most`.
pub(super) fn check_max_len(field: &str, count: usize, most: usize) -> Result<(), InvalidField> {
    if count > most {
        let problem = format!("it has {count} entries, and the maximum is {most}");
        return Err(InvalidField::new(field, problem, "send fewer entries"));
    }
    Ok(())
}

pub fn wal_position_to_proto(position: &Position) -> v1::Position {
    v1::Position {
        epoch: Some(epoch_to_proto(position.epoch)),
        end: position.end.0,
        timeline: position.timeline,
    }
}

pub fn wal_position_from_proto(position: v1::Position) -> Position {
    Position {
        epoch: epoch_or_none(position.epoch),
        end: Lsn(position.end),
        timeline: position.timeline,
    }
}

pub fn directive_number_to_proto(number: DirectiveNumber) -> v1::DirectiveNumber {
    v1::DirectiveNumber { epoch: Some(epoch_to_proto(number.epoch)), revision: number.revision.0 }
}

/// Parses a directive number. A missing value means that no directive has been issued yet.
pub fn directive_number_from_proto(number: Option<v1::DirectiveNumber>) -> DirectiveNumber {
    let Some(number) = number else { return DirectiveNumber::default() };
    DirectiveNumber { epoch: epoch_or_none(number.epoch), revision: Revision(number.revision) }
}

pub fn sync_set_to_proto(set: &SyncSet) -> v1::SyncSet {
    v1::SyncSet {
        epoch: Some(epoch_to_proto(set.epoch)),
        revision: set.revision.0,
        members: set.members.iter().map(ToString::to_string).collect(),
        k: set.k,
    }
}

/// Parses a set of synchronous standbys.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn sync_set_from_proto(field: &str, set: v1::SyncSet) -> Result<SyncSet, InvalidField> {
    check_max_len(&format!("{field}.members"), set.members.len(), MAX_INSTANCES)?;
    let members = set.members.iter().enumerate();
    let members: BTreeSet<InstanceName> = members
        .map(|(at, name)| parse_instance_name(&format!("{field}.members[{at}]"), name))
        .collect::<Result<_, _>>()?;
    let (epoch, revision) = (epoch_or_none(set.epoch), Revision(set.revision));
    Ok(SyncSet { epoch, revision, members, k: set.k })
}

pub fn directive_to_proto(directive: &Directive) -> v1::Directive {
    use v1::directive::Order as O;
    let order = match &directive.order {
        DesiredRole::Wait => O::Wait(v1::Wait {}),
        DesiredRole::Lead { set } => O::Lead(v1::Lead { set: Some(sync_set_to_proto(set)) }),
        DesiredRole::Follow { upstream } => {
            O::Follow(v1::Follow { upstream: upstream.to_string() })
        }
        DesiredRole::Detach { fence } => O::Detach(v1::Detach { fence: fence.0 }),
        DesiredRole::Fetch { fence, from, upto } => O::Fetch(v1::Fetch {
            fence: fence.0,
            from: from.to_string(),
            upto: Some(wal_position_to_proto(upto)),
        }),
        DesiredRole::Stop { fence } => O::Stop(v1::Stop { fence: fence.0 }),
        DesiredRole::Resign { fence } => O::Resign(v1::ResignOrder { fence: fence.0 }),
        DesiredRole::Quarantined => O::Quarantined(v1::Quarantined {}),
    };
    v1::Directive {
        number: Some(directive_number_to_proto(directive.number())),
        order: Some(order),
    }
}

/// Parses the desired role that the coordinators send to an agent.
///
/// # Errors
/// [`InvalidField`] for a role that this release does not know, because an agent must not guess.
pub fn directive_from_proto(
    field: &str,
    directive: v1::Directive,
) -> Result<Directive, InvalidField> {
    use v1::directive::Order as O;
    let at = |part: &str| format!("{field}.{part}");
    let DirectiveNumber { epoch, revision } = directive_number_from_proto(directive.number);
    let order = match directive.order {
        None => {
            let fix = "upgrade to a release that supports it";
            return Err(InvalidField::new(
                at("order"),
                "it is not set, or has a value that this \
                release does not know",
                fix,
            ));
        }
        Some(O::Wait(_)) => DesiredRole::Wait,
        Some(O::Lead(v1::Lead { set: Some(set) })) => {
            DesiredRole::Lead { set: sync_set_from_proto(&at("lead.set"), set)? }
        }
        Some(O::Lead(v1::Lead { set: None })) => {
            return Err(InvalidField::new(
                at("lead.set"),
                "it is not set",
                "specify the set of synchronous standbys",
            ));
        }
        Some(O::Follow(v1::Follow { upstream })) => DesiredRole::Follow {
            upstream: parse_instance_name(&at("follow.upstream"), &upstream)?,
        },
        Some(O::Detach(v1::Detach { fence })) => DesiredRole::Detach { fence: Revision(fence) },
        Some(O::Fetch(v1::Fetch { upto: None, .. })) => {
            return Err(InvalidField::new(
                at("fetch.upto"),
                "it is not set",
                "specify the WAL position to fetch up to",
            ));
        }
        Some(O::Fetch(v1::Fetch { fence, from, upto: Some(upto) })) => DesiredRole::Fetch {
            fence: Revision(fence),
            from: parse_instance_name(&at("fetch.from"), &from)?,
            upto: wal_position_from_proto(upto),
        },
        Some(O::Stop(v1::Stop { fence })) => DesiredRole::Stop { fence: Revision(fence) },
        Some(O::Resign(v1::ResignOrder { fence })) => {
            DesiredRole::Resign { fence: Revision(fence) }
        }
        Some(O::Quarantined(_)) => DesiredRole::Quarantined,
    };
    Ok(Directive { epoch, revision, order })
}

pub const fn fence_proof_to_proto(proof: FenceAckKind) -> v1::receipt::Proof {
    match proof {
        FenceAckKind::Detached => v1::receipt::Proof::Detached,
        FenceAckKind::Recruited => v1::receipt::Proof::Recruited,
        FenceAckKind::Stopped => v1::receipt::Proof::Stopped,
        FenceAckKind::Resigned => v1::receipt::Proof::Resigned,
    }
}

/// Parses the kind of proof in a fence acknowledgement. Returns `None` if it is unset or unknown.
pub fn fence_proof_from_proto(proof: i32) -> Option<FenceAckKind> {
    use v1::receipt::Proof as P;
    match P::try_from(proof).ok()? {
        P::Unspecified => None,
        P::Detached => Some(FenceAckKind::Detached),
        P::Recruited => Some(FenceAckKind::Recruited),
        P::Stopped => Some(FenceAckKind::Stopped),
        P::Resigned => Some(FenceAckKind::Resigned),
    }
}

/// Converts a fence acknowledgement. The instance is omitted, because the stream identifies the
/// sender.
pub fn fence_ack_to_proto(receipt: &Receipt) -> v1::Receipt {
    v1::Receipt {
        fence: receipt.fence.0,
        proof: fence_proof_to_proto(receipt.proof).into(),
        position: receipt.position.as_ref().map(wal_position_to_proto),
        boot: receipt.boot,
        nonce: receipt.nonce.0,
        generation: receipt.generation,
        is_proven: receipt.is_proven,
        stopped: None,
    }
}

/// Parses a fence acknowledgement from `instance`.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn fence_ack_from_proto(
    field: &str,
    instance: &InstanceName,
    receipt: v1::Receipt,
) -> Result<Receipt, InvalidField> {
    let proof = fence_proof_from_proto(receipt.proof).ok_or_else(|| {
        InvalidField::new(
            format!("{field}.proof"),
            "it is not set, or has a value that this release does not know",
            "specify which kind of fencing this confirmation reports",
        )
    })?;
    Ok(Receipt {
        instance: instance.clone(),
        fence: Revision(require_positive(&format!("{field}.fence"), receipt.fence)?),
        proof,
        position: receipt.position.map(wal_position_from_proto),
        boot: require_positive(&format!("{field}.boot"), receipt.boot)?,
        nonce: Nonce(require_positive(&format!("{field}.nonce"), receipt.nonce)?),
        generation: receipt.generation,
        is_proven: receipt.is_proven,
    })
}

pub fn data_identity_to_proto(data: &DataDirectoryIdentity) -> v1::DataIdentity {
    v1::DataIdentity {
        system: data.system,
        generation: data.generation,
        epoch: Some(epoch_to_proto(data.epoch)),
        position: data.position.as_ref().map(wal_position_to_proto),
        out_of_recovery: data.out_of_recovery,
    }
}

pub fn data_identity_from_proto(data: v1::DataIdentity) -> DataDirectoryIdentity {
    DataDirectoryIdentity {
        system: data.system,
        generation: data.generation,
        epoch: epoch_or_none(data.epoch),
        position: data.position.map(wal_position_from_proto),
        out_of_recovery: data.out_of_recovery,
    }
}

pub fn agent_start_to_proto(start: &AgentStartReport) -> v1::AgentStart {
    v1::AgentStart {
        session: start.session.0,
        nonce: start.nonce.0,
        boot: start.boot,
        disk: start.disk,
        seen: Some(directive_number_to_proto(start.seen)),
        data: start.data.as_ref().map(data_identity_to_proto),
        armed: start.fencer == FencerGuarantee::Armed,
        run: start.run.0,
    }
}

/// Parses the details that an agent registers when it starts.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn agent_start_from_proto(
    field: &str,
    start: Option<v1::AgentStart>,
) -> Result<AgentStartReport, InvalidField> {
    let Some(start) = start else {
        return Err(InvalidField::new(
            field,
            "it is not set",
            "send the details that the agent registers when it starts",
        ));
    };
    let data = start.data.map(data_identity_from_proto);
    Ok(AgentStartReport {
        session: SessionId(require_positive(&format!("{field}.session"), start.session)?),
        nonce: Nonce(require_positive(&format!("{field}.nonce"), start.nonce)?),
        boot: start.boot,
        disk: require_positive(&format!("{field}.disk"), start.disk)?,
        seen: directive_number_from_proto(start.seen),
        data,
        fencer: if start.armed { FencerGuarantee::Armed } else { FencerGuarantee::Weak },
        run: Nonce(start.run),
    })
}

/// Parses a primary's report that its WAL is replicated to a new set of synchronous standbys.
/// Returns the epoch and the revision of the set.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn sync_set_coverage_from_proto(
    field: &str,
    covered: v1::Covered,
) -> Result<(Epoch, Revision), InvalidField> {
    let epoch = require_epoch(&format!("{field}.epoch"), covered.epoch)?;
    Ok((epoch, Revision(require_positive(&format!("{field}.set"), covered.set)?)))
}

/// Parses the report of a promotion. Returns the epoch, the new timeline and the LSN of the
/// timeline switch.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn promotion_report_from_proto(
    field: &str,
    promoted: v1::Promoted,
) -> Result<(Epoch, u32, Lsn), InvalidField> {
    let epoch = require_epoch(&format!("{field}.epoch"), promoted.epoch)?;
    Ok((epoch, promoted.timeline, Lsn(promoted.switch)))
}

pub(super) fn branch_to_proto(branch: &HistoryBranch) -> v1::Branch {
    v1::Branch {
        epoch: Some(epoch_to_proto(branch.epoch)),
        base: Some(wal_position_to_proto(&branch.base)),
        name: branch.name.map(|name| name.0),
    }
}

pub(super) fn branch_from_proto(branch: v1::Branch) -> HistoryBranch {
    HistoryBranch {
        epoch: epoch_or_none(branch.epoch),
        base: branch.base.map(wal_position_from_proto).unwrap_or_default(),
        name: branch.name.map(ReplicationHistoryHash),
    }
}
