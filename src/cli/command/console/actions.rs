//! The changes that the web console can make: switchovers and answers to approval requests. Each
//! action identifies the plan that the user saw, and is refused if that plan has changed.
//!
//! The replicated state machine rejects a stale epoch, a stale approval ID or an empty reason. This
//! module compares the switchover forecast.

use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::approvals::ApprovalChoice;
use super::coordinators::CoordinatorMonitor;
use crate::command::{explanation, simulate, work};
use crate::connect::ClusterClient;
use crate::error::{CliError, CliResult};
use crate::render::approval_request;

#[derive(Deserialize)]
pub struct SwitchoverTarget {
    service: String,
    /// The instance to promote. If empty, the best candidate is chosen.
    to: String,
}

/// The parts of a switchover forecast that the operator confirms.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConfirmablePlan {
    service: String,
    epoch: (u64, u64),
    from: String,
    to: String,
    outcome: String,
    takes_writes: bool,
    loss_ms: Option<u64>,
    /// Why the switchover would not have the requested result. Empty if it would.
    missed: String,
}

#[derive(Deserialize)]
pub struct ConfirmedSwitchover {
    plan: ConfirmablePlan,
    reason: String,
}

#[derive(Deserialize)]
pub struct ApprovalSubmission {
    service: String,
    approval: u64,
    say: ApprovalChoice,
    reason: String,
}

impl ConfirmablePlan {
    fn request(&self, reason: &str) -> v1::SwitchoverRequest {
        v1::SwitchoverRequest {
            service: self.service.clone(),
            to: self.to.clone(),
            reason: reason.to_owned(),
            seen: Some(v1::Epoch { incarnation: self.epoch.0, revision: self.epoch.1 }),
            ..Default::default()
        }
    }
}

async fn forecast_switchover(
    cluster: &ClusterClient,
    SwitchoverTarget { service, to }: SwitchoverTarget,
) -> CliResult<(ConfirmablePlan, v1::Forecast)> {
    let role = explanation::fetch(cluster, &service).await?.role.unwrap_or_default();
    let epoch = role.epoch.map_or((0, 0), |it| (it.incarnation, it.revision));
    let mut plan =
        ConfirmablePlan { service, epoch, from: role.holder, to, ..ConfirmablePlan::default() };
    loop {
        let change = Some(Change::Switchover(plan.request("a preview")));
        let request = v1::PreviewRoleChangeRequest { change };
        let answer = cluster.call("preview the switchover", method::PREVIEW_ROLE_CHANGE, &request);
        let v1::PreviewRoleChangeResponse { forecast, missed, .. } = answer.await?;
        let forecast = forecast.unwrap_or_default();
        // Pin the plan to a specific candidate, because the best candidate may change before the
        // user confirms.
        if let Some(best) =
            forecast.candidates.first().filter(|_| plan.to.is_empty() && missed.is_empty())
        {
            plan.to.clone_from(best);
            continue;
        }
        let (outcome, takes_writes) = (forecast.outcome.clone(), forecast.takes_writes);
        let loss_ms = forecast.loss.and_then(|it| it.ms);
        return Ok((ConfirmablePlan { outcome, takes_writes, loss_ms, missed, ..plan }, forecast));
    }
}

pub async fn preview_switchover(
    nodes: &CoordinatorMonitor,
    target: SwitchoverTarget,
) -> CliResult<Value> {
    let (plan, forecast) = forecast_switchover(&nodes.client_for_action()?, target).await?;
    Ok(
        json!({ "plan": plan, "forecast": simulate::as_json(&forecast), "note": work::UNLOGGED_TABLES_NOTE }),
    )
}

pub async fn switchover(
    nodes: &CoordinatorMonitor,
    ConfirmedSwitchover { plan, reason }: ConfirmedSwitchover,
) -> CliResult<Value> {
    let cluster = nodes.client_for_action()?;
    let (now, _) = forecast_switchover(
        &cluster,
        SwitchoverTarget { service: plan.service.clone(), to: plan.to.clone() },
    )
    .await?;
    if now != plan {
        return Err(CliError::refused(
            "the switchover was not started, because the plan has changed since the preview",
        )
        .with_cause_text(now.missed)
        .hint("preview the switchover again"));
    }
    if !plan.missed.is_empty() {
        return Err(CliError::refused(
            "the switchover was not started, because it would not have the requested result",
        )
        .with_cause_text(plan.missed));
    }
    let request =
        v1::SwitchoverRequest { request: cluster.next_request_id(), ..plan.request(&reason) };
    let answer = cluster.call_write("start the switchover", method::SWITCHOVER, &request);
    Ok(json!({ "operation": answer.await?.operation }))
}

pub async fn answer_approval(
    nodes: &CoordinatorMonitor,
    ApprovalSubmission { service, approval, say, reason }: ApprovalSubmission,
) -> CliResult<Value> {
    let cluster = nodes.client_for_action()?;
    let request = v1::AnswerApprovalRequest {
        request: cluster.next_request_id(),
        service,
        approval,
        granted: say != ApprovalChoice::Deny,
        unproven_fence: say == ApprovalChoice::ApproveUnproven,
        reason,
    };
    let answer =
        cluster.call_write("answer the approval request", method::ANSWER_APPROVAL, &request);
    Ok(json!({ "approval": answer.await?.approval.as_ref().map(approval_request::as_json) }))
}
