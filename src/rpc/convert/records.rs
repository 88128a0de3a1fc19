//! Converts operations and approval requests of every kind to protobuf.

use regent_core::id::{Revision, ServiceName};
use regent_core::state::ReplicatedState;
use regent_core::state::approvals::{ApprovalRequest, ApprovalSubject};
use regent_core::state::operations::{
    OperationFamily, OperationOutcome, OperationRecord, OperationRecordKey, StageStart,
};

use super::operation::{approval_to_proto, operation_to_proto};
use super::pairs::takeover_to_proto;
use super::reason::reason_to_proto;
use super::string_enums::Phase;
use super::summary::data_losses_to_proto;
use crate::pb::v1;

/// Returns the details that are stored only in the table for this kind of operation: instances,
/// proofs, data loss and the approval request.
fn operation_details(
    state: &ReplicatedState,
    service: &ServiceName,
    id: Revision,
    family: OperationFamily,
) -> Option<v1::Operation> {
    match family {
        OperationFamily::RoleChange => {
            let mut outages = state.records().get(service).into_iter().flat_map(|row| &row.outages);
            Some(v1::Operation {
                outage_ms: outages
                    .find(|it| it.operation == Some(id))
                    .map(|it| it.span.length_ms()),
                measured_losses: data_losses_to_proto(state, service, id),
                ..operation_to_proto(service, id, state.operations().get(&(service.clone(), id))?)
            })
        }
        OperationFamily::Takeover => {
            let pair = state.pairs().get(service)?;
            Some(takeover_to_proto(
                state,
                pair,
                pair.takeover.as_ref().filter(|it| it.asked.id == id)?,
            ))
        }
        OperationFamily::Cutover => {
            let row = state.cutovers().get(service).filter(|row| row.id == id)?;
            Some(v1::Operation {
                approval: row.approval.as_deref().map(approval_to_proto),
                ..Default::default()
            })
        }
        OperationFamily::Work
        | OperationFamily::Move
        | OperationFamily::Drill
        | OperationFamily::HandOver
        | OperationFamily::Verification => None,
    }
}

pub fn record_to_proto(
    state: &ReplicatedState,
    (service, id): &OperationRecordKey,
    record: &OperationRecord,
) -> v1::Operation {
    let stage = |it: &StageStart| v1::PhaseBegan {
        phase: it.name.clone(),
        revision: it.revision.0,
        at_ms: it.at.0,
    };
    let missed = record.end.as_ref().filter(|end| end.outcome == OperationOutcome::Missed);
    let details = service
        .as_ref()
        .and_then(|service| operation_details(state, service, *id, record.family))
        .unwrap_or_default();
    let is_role_change = record.family == OperationFamily::RoleChange;
    v1::Operation {
        service: service.as_ref().map(ToString::to_string).unwrap_or_default(),
        id: id.0,
        kind: record.kind.clone(),
        by: record.by.clone(),
        reason: record.reason.to_string(),
        why: reason_to_proto(&record.reason),
        goal: reason_to_proto(&record.goal),
        phase: record.stage().to_owned(),
        over: record.end.is_some(),
        end: record.end.as_ref().and_then(|end| reason_to_proto(&end.why)),
        // A role change reports a missed goal as soon as the new primary is granted, and has its
        // own phase history, so both come from its details.
        missed: if is_role_change {
            details.missed.clone()
        } else {
            missed.map(|end| end.why.to_string()).unwrap_or_default()
        },
        history: if is_role_change {
            details.history.clone()
        } else {
            record.stages.iter().map(stage).collect()
        },
        ..details
    }
}

/// Converts the takeover state of a service that follows, or once followed, an external primary.
pub fn external_takeover_to_proto(
    state: &ReplicatedState,
    service: &ServiceName,
) -> Option<v1::Outside> {
    let row = state.extras().get(service)?.outside.as_ref()?;
    let (refused, refusal) =
        row.refused.as_ref().map(|(id, why)| (id.0, why.to_string())).unwrap_or_default();
    Some(v1::Outside {
        taken: row.is_taken,
        begun: row.begun.map_or(0, |id| id.0),
        refused,
        refusal,
        approval: row.request.as_ref().map(|it| approval_to_proto(&it.approval)),
    })
}

/// Converts an approval request, wrapped in the operation that waits for it. A request to weaken a
/// policy has no operation, so the wrapper gets the request's id.
pub fn approval_request_to_proto(
    state: &ReplicatedState,
    request: &ApprovalRequest<'_>,
) -> v1::Operation {
    let (service, asked) = (request.service, &request.approval);
    let of_family = match request.subject {
        ApprovalSubject::RoleChange(id) => {
            operation_details(state, service, id, OperationFamily::RoleChange)
        }
        ApprovalSubject::Takeover => {
            operation_details(state, service, asked.id, OperationFamily::Takeover)
        }
        ApprovalSubject::Cutover(id) => state.cutovers().get(service).map(|row| v1::Operation {
            id: id.0,
            by: row.by.clone(),
            reason: row.reason.to_string(),
            phase: row.stage.to_string(),
            over: !row.is_in_progress(),
            ..Default::default()
        }),
        ApprovalSubject::Source => state.extras().get(service).and_then(|row| {
            let stored = row.outside.as_ref()?.request.as_ref()?;
            Some(v1::Operation {
                id: asked.id.0,
                by: stored.by.clone(),
                reason: stored.reason.to_string(),
                phase: Phase::Approval.into(),
                over: !request.is_open,
                ..Default::default()
            })
        }),
        ApprovalSubject::Policy => None,
    };
    let of_policy = || {
        let first = asked.terms.as_ref().and_then(|terms| terms.votes.first());
        v1::Operation {
            id: asked.id.0,
            by: first.map(|vote| vote.by.to_string()).unwrap_or_default(),
            reason: first.map(|vote| vote.reason.to_string()).unwrap_or_default(),
            phase: Phase::Approval.into(),
            over: !request.is_open,
            ..Default::default()
        }
    };
    let mut row = of_family.unwrap_or_else(of_policy);
    (row.service, row.kind) = (service.to_string(), request.kind.to_owned());
    let approval = row.approval.get_or_insert_with(|| approval_to_proto(asked));
    if request.candidate().is_none() {
        approval.candidate.clear();
    }
    row
}
