//! Converts roles, operations and observations to protobuf for display to operators. There is no
//! reverse conversion.

use regent_core::decide::facts::InstanceReportState;
use regent_core::id::{InstanceName, Revision, ServiceName, SessionId};
use regent_core::role::{DataLoss, FenceKind, FencerGuarantee};
use regent_core::spec::InstanceSpec;
use regent_core::state::role::approval_request::{ApprovalTerms, ApprovalVote};
use regent_core::state::role::holder::LeaseHolderRow;
use regent_core::state::role::row::{Approval, Fence, InstanceRow, RoleOperation, ServiceRole};
use regent_core::time::ClockReading;

use super::common::{epoch_to_proto, locality_to_proto};
use super::election::holder_report_to_proto;
use super::logical_slots::slot_check_to_proto;
use super::observe::observation_to_proto;
use super::reason::reason_to_proto;
use super::role::{
    data_identity_to_proto, directive_to_proto, fence_ack_to_proto, sync_set_to_proto,
    wal_position_to_proto,
};
use super::topology::approvals_to_proto;
use crate::pb::v1;

fn name_or_empty(name: Option<&InstanceName>) -> String {
    name.map(ToString::to_string).unwrap_or_default()
}

/// Converts a service's role. `phase` is the service's newest operation. `live` tells whether this
/// coordinator may advertise a session as live under the bounded staleness rule (C3).
pub fn role_to_proto(
    service: &ServiceName,
    row: &ServiceRole,
    phase: Option<&RoleOperation>,
    live: impl Fn(SessionId) -> bool,
) -> v1::Role {
    let unprotected = row.set.iter().chain(&row.ack_sets).any(|set| set.is_degraded());
    v1::Role {
        service: service.to_string(),
        epoch: Some(epoch_to_proto(row.epoch)),
        holder: name_or_empty(row.holder.as_ref()),
        holder_live: row.lease.as_ref().is_some_and(|lease| live(lease.session)),
        routes_open: row.routes_open,
        set: row.set.as_ref().map(sync_set_to_proto),
        unprotected,
        covered: row.only_current_sync_set_matters(),
        paused: row.paused.as_ref().map(|pause| v1::RolePause {
            since: pause.since.0,
            by: pause.by.clone(),
            reason: pause.reason.to_string(),
        }),
        fence: row.fence.as_ref().map(fence_to_proto),
        operation: row.operation.map_or(0, |operation| operation.0),
        phase: phase.map(phase_to_proto).unwrap_or_default(),
        instances: row
            .instances
            .iter()
            .map(|(name, row)| instance_to_proto(name, row, &live))
            .collect(),
        promotion: row.promoted.map(|promotion| v1::RolePromotion {
            timeline: promotion.timeline,
            switch: promotion.switch.0,
            revision: promotion.revision.0,
        }),
        changed: row.changed.0,
        lapsed: row.lapsed.map(|armed| armed.as_str().to_owned()).unwrap_or_default(),
    }
}

/// Converts the lease holder's last recorded renewal. Returns `None` if there is none.
pub fn last_renewal_to_proto(row: &LeaseHolderRow) -> Option<v1::LastRenewal> {
    let last = row.renewal.as_ref()?;
    Some(v1::LastRenewal {
        instance: last.instance.to_string(),
        epoch: Some(epoch_to_proto(last.epoch)),
        number: last.number.0,
        report: Some(holder_report_to_proto(&last.report)),
        former_policies: row.former.len() as u64,
    })
}

fn fence_to_proto(fence: &Fence) -> v1::RoleFence {
    let receipts = fence.receipts.iter();
    v1::RoleFence {
        fence: fence.fence.0,
        operation: fence.operation.0,
        kind: fence.kind.name().to_owned(),
        uncut: fence.uncut,
        receipts: receipts
            .map(|(instance, receipt)| v1::RoleReceipt {
                instance: instance.to_string(),
                receipt: Some(fence_ack_to_proto(receipt)),
            })
            .collect(),
    }
}

fn instance_to_proto(
    name: &InstanceName,
    row: &InstanceRow,
    live: impl Fn(SessionId) -> bool,
) -> v1::RoleInstance {
    v1::RoleInstance {
        instance: name.to_string(),
        boot: row.boot,
        armed: row.fencer == FencerGuarantee::Armed,
        data: row.data.as_ref().map(data_identity_to_proto),
        quarantined: row.quarantined.clone().unwrap_or_default().to_string(),
        directive: Some(directive_to_proto(&row.directive)),
        live: live(row.session),
    }
}

/// Combines an instance's declaration, its replicated state and its latest observation into one
/// message.
pub fn instance_view_to_proto(
    declared: &InstanceSpec,
    row: Option<&InstanceRow>,
    fact: Option<&InstanceReportState>,
    now: ClockReading,
    live: impl Fn(SessionId) -> bool,
) -> v1::InstanceView {
    v1::InstanceView {
        instance: declared.name.to_string(),
        locality: Some(locality_to_proto(&declared.locality)),
        address: declared.address.clone(),
        priority: declared.priority,
        row: row.map(|row| instance_to_proto(&declared.name, row, live)),
        fact: fact.map(|fact| v1::Fact {
            age_ms: fact.age(now).as_ms(),
            lost_ms: fact.disconnected_at.map(|since| now.since(since).as_ms()),
            observation: Some(observation_to_proto(&fact.observation)),
        }),
    }
}

pub fn operation_to_proto(
    service: &ServiceName,
    id: Revision,
    row: &RoleOperation,
) -> v1::Operation {
    let verdict = match &row.kind {
        FenceKind::Failover { verdict, .. } => verdict.clone(),
        FenceKind::Switchover { .. } => String::new(),
    };
    let history = row.history.iter();
    v1::Operation {
        service: service.to_string(),
        id: id.0,
        kind: row.kind.name().to_owned(),
        verdict,
        wanted: name_or_empty(row.kind.requested_candidate()),
        by: row.by.clone(),
        reason: row.reason.to_string(),
        from: name_or_empty(row.from.as_ref()),
        to: name_or_empty(row.to.as_ref()),
        epoch: row.epoch.map(epoch_to_proto),
        out: row.out.map(|proof| proof.as_str().to_owned()).unwrap_or_default(),
        complete: row.complete.map(|proof| proof.as_str().to_owned()).unwrap_or_default(),
        loss: Some(loss_to_proto(row.loss)),
        phase: phase_to_proto(row),
        missed: row.missed_goal().unwrap_or_default().to_string(),
        over: row.phase.is_finished(),
        history: history
            .map(|(phase, revision, at)| v1::PhaseBegan {
                phase: phase.to_string(),
                revision: revision.0,
                at_ms: at.0,
            })
            .collect(),
        approval: row.approval.as_ref().map(approval_to_proto),
        why: reason_to_proto(&row.reason),
        out_proof: row.out.and_then(|proof| reason_to_proto(&proof.reason())),
        complete_proof: row.complete.and_then(|proof| reason_to_proto(&proof.reason())),
        goal: None,
        end: None,
        outage_ms: None,
        measured_losses: Vec::new(),
        logical_slots: row.logical_slots.as_ref().map(slot_check_to_proto),
    }
}

/// Returns the phase to display. An operation that ended without reaching its goal is shown as
/// "missed", because "done" would imply success.
fn phase_to_proto(row: &RoleOperation) -> String {
    if row.phase.is_finished() && row.missed_goal().is_some() {
        "missed".to_owned()
    } else {
        row.phase.to_string()
    }
}

const fn loss_to_proto(loss: DataLoss) -> v1::Loss {
    v1::Loss { ms: loss.ms, bytes: loss.bytes }
}

fn terms_to_proto(terms: &ApprovalTerms) -> v1::ApprovalTerms {
    let (replaces, replaced_because) = terms.replaces.clone().unwrap_or_default();
    let vote = |vote: &ApprovalVote| v1::ApprovalVote {
        by: vote.by.to_string(),
        reason: vote.reason.to_string(),
        unproven_fence: vote.unproven_fence,
    };
    v1::ApprovalTerms {
        least: terms.least.as_ref().map(wal_position_to_proto),
        likely_ms: terms.likely_ms,
        ends_after_ms: terms.ends_after_ms,
        goes_on_alone: terms.goes_on_alone,
        overrides: terms.overrides.iter().map(ToString::to_string).collect(),
        rules: Some(approvals_to_proto(&terms.rules)),
        asked_at_ms: terms.asked_at.0,
        expires_at_ms: terms.expires_at.map_or(0, |at| at.0),
        votes: terms.votes.iter().map(vote).collect(),
        replaces: replaces.0,
        replaced_because: replaced_because.to_string(),
        withdrawn: terms.withdrawn.to_string(),
    }
}

/// Converts an approval request with its answer.
pub fn approval_to_proto(approval: &Approval) -> v1::Approval {
    v1::Approval {
        id: approval.id.0,
        candidate: approval.candidate.to_string(),
        loss: Some(loss_to_proto(approval.loss)),
        without_out: approval.without_out,
        question: approval.question.to_string(),
        question_reason: reason_to_proto(&approval.question),
        terms: approval.terms.as_deref().map(terms_to_proto),
        answer: approval.answer.as_ref().map(|answer| v1::ApprovalAnswer {
            granted: answer.granted,
            by: answer.by.clone(),
            reason: answer.reason.to_string(),
        }),
    }
}
