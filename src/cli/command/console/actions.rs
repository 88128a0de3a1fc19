//! What the page can change. Each action names the plan that its user saw, and a changed plan is refused.
//!
//! The log refuses an old epoch, an old approval id and an empty reason. The forecast is compared here.

use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::approvals::Say;
use super::nodes::Nodes;
use crate::command::{explanation, simulate, work};
use crate::connect::Cluster;
use crate::error::{CliError, Outcome};
use crate::render::question;

#[derive(Deserialize)]
pub struct Wish {
    service: String,
    /// Empty: the best candidate.
    to: String,
}

/// The parts of a forecast that an operator agrees to.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Plan {
    service: String,
    epoch: (u64, u64),
    from: String,
    to: String,
    outcome: String,
    takes_writes: bool,
    loss_ms: Option<u64>,
    /// How the switchover would miss its goal. Empty: it would not.
    missed: String,
}

#[derive(Deserialize)]
pub struct Order {
    plan: Plan,
    reason: String,
}

#[derive(Deserialize)]
pub struct Vote {
    service: String,
    approval: u64,
    say: Say,
    reason: String,
}

impl Plan {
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

async fn foresee(cluster: &Cluster, Wish { service, to }: Wish) -> Outcome<(Plan, v1::Forecast)> {
    let role = explanation::ask(cluster, &service).await?.role.unwrap_or_default();
    let epoch = role.epoch.map_or((0, 0), |it| (it.incarnation, it.revision));
    let mut plan = Plan { service, epoch, from: role.holder, to, ..Plan::default() };
    loop {
        let change = Some(Change::Switchover(plan.request("a preview")));
        let request = v1::PreviewRoleChangeRequest { change };
        let answer = cluster.call("preview the switchover", method::PREVIEW_ROLE_CHANGE, &request);
        let v1::PreviewRoleChangeResponse { forecast, missed, .. } = answer.await?;
        let forecast = forecast.unwrap_or_default();
        // The best candidate may change until the click, so the plan names one.
        if let Some(best) =
            forecast.candidates.first().filter(|_| plan.to.is_empty() && missed.is_empty())
        {
            plan.to.clone_from(best);
            continue;
        }
        let (outcome, takes_writes) = (forecast.outcome.clone(), forecast.takes_writes);
        let loss_ms = forecast.loss.and_then(|it| it.ms);
        return Ok((Plan { outcome, takes_writes, loss_ms, missed, ..plan }, forecast));
    }
}

pub async fn preview(nodes: &Nodes, wish: Wish) -> Outcome<Value> {
    let (plan, forecast) = foresee(&nodes.for_action()?, wish).await?;
    Ok(json!({ "plan": plan, "forecast": simulate::as_json(&forecast), "note": work::UNLOGGED }))
}

pub async fn switchover(nodes: &Nodes, Order { plan, reason }: Order) -> Outcome<Value> {
    let cluster = nodes.for_action()?;
    let (now, _) =
        foresee(&cluster, Wish { service: plan.service.clone(), to: plan.to.clone() }).await?;
    if now != plan {
        return Err(CliError::refused(
            "the switchover was not started, because the plan has changed since the preview",
        )
        .because(now.missed)
        .hint("preview the switchover again"));
    }
    if !plan.missed.is_empty() {
        return Err(CliError::refused(
            "the switchover was not started, because it would not have the requested result",
        )
        .because(plan.missed));
    }
    let request = v1::SwitchoverRequest { request: cluster.request(), ..plan.request(&reason) };
    let answer = cluster.call("start the switchover", method::SWITCHOVER, &request);
    Ok(json!({ "operation": answer.await?.operation }))
}

pub async fn answer(
    nodes: &Nodes,
    Vote { service, approval, say, reason }: Vote,
) -> Outcome<Value> {
    let cluster = nodes.for_action()?;
    let request = v1::AnswerApprovalRequest {
        request: cluster.request(),
        service,
        approval,
        granted: say != Say::Deny,
        unproven_fence: say == Say::ApproveUnproven,
        reason,
    };
    let answer = cluster.call("answer the approval request", method::ANSWER_APPROVAL, &request);
    Ok(json!({ "approval": answer.await?.approval.as_ref().map(question::as_json) }))
}
