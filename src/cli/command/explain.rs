//! `regent explain`: shows the Raft leader's view of a service, what the leader would do next, and
//! what prevents that.

use std::time::Duration;

use regent_rpc::convert::string_enums::CutoverState;
use regent_rpc::pb::v1;

pub use super::explanation::as_json;
use super::explanation::fetch;
use super::status::gather::ClusterStatus;
use super::status::{self, screen};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::{health, role, text};

/// Interval at which the command checks for a lost coordinator majority while it waits for the
/// leader's response.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `explain`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent explain orders
  regent explain orders -o json | jq .report
")]
pub struct ExplainArgs {
    /// Name of the service
    pub service: String,
}

/// Runs `regent explain`.
pub async fn run(context: &CommandContext, args: ExplainArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let answer = tokio::select! {
        answer = fetch(&cluster, &args.service) => answer?,
        seen = wait_for_quorum_loss(&cluster, &args.service) => {
            context.out.note(&screen::as_text(&seen));
            return Err(status::no_leader());
        }
    };
    context.out.print_styled(|| as_json(&answer), || as_text(&args.service, &answer));
    let cutover = super::database::fetch_latest_cutover(&cluster, &args.service).await;
    if let Some(open) =
        cutover.ok().filter(|it| !it.due.is_empty() || it.state() == CutoverState::Open)
    {
        context.out.note(&super::database::headline(&args.service, &open));
    }
    Ok(())
}

/// Returns only when there is no Raft leader and a majority of the coordinators is unreachable.
/// During an ordinary election it keeps waiting.
async fn wait_for_quorum_loss(cluster: &ClusterClient, service: &str) -> ClusterStatus {
    loop {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        match ClusterStatus::gather(cluster, Some(service), false).await {
            Ok(status) if status.newest_view.leader == 0 && status.lacks_majority() => {
                return status;
            }
            _ => {}
        }
    }
}

/// Formats the service's health summary, omitting any advice to run `regent explain`.
fn health_summary(mut it: v1::ServiceHealth) -> String {
    for problem in &mut it.problems {
        problem.next.take_if(|next| matches!(&*next.code, "next_explain" | "next_wait_or_explain"));
    }
    health::render_full_service_health(&it)
}

fn as_text(service: &str, answer: &v1::ExplainResponse) -> String {
    let mut parts = Vec::from_iter(answer.health.clone().map(health_summary));
    match &answer.role {
        None => parts.push(format!("{service}: no agent of this service has been started yet\n")),
        Some(found) => {
            parts.push(role::roles_table(std::slice::from_ref(found)).to_string());
            if let Some(fence) = &found.fence {
                parts.push(role::fence_acks_table(fence).to_string());
            }
        }
    }
    parts.push(role::instances_table(&answer.instances).to_string());
    parts.extend(Some(role::instance_notes(&answer.instances)).filter(|lines| !lines.is_empty()));
    if answer.health.is_none() {
        parts.extend(role::conditions_table(&answer.instances).map(|table| table.to_string()));
    }
    if let Some(said) = &answer.said {
        parts.push(role::last_lease_renewal_text(said));
    }
    if let Some(row) = answer.operation.as_ref().filter(|row| !row.over) {
        parts.push(role::operation_text(row));
    }
    if answer.report.is_empty() {
        parts.push("The leading coordinator has made no decision about this service.\n".to_owned());
    } else {
        let line = |it: &v1::ReportLine| {
            let did = if it.acted { "acted at" } else { "has reported since" };
            format!("The leader {did} {}: {}\n", text::timestamp_to_second(it.at_ms), it.text)
        };
        parts.push(answer.report.iter().map(line).collect());
    }
    parts.join("\n")
}

#[cfg(test)]
mod tests {
    use regent_core::reason;
    use regent_rpc::convert::reason::reason_to_proto;

    use super::*;

    #[test]
    fn it_does_not_advise_itself() {
        let service = "orders";
        let problems = [
            reason!(next_explain, service),
            reason!(next_wait_or_explain, service, kind = "failover"),
            reason!(next_resume, service),
        ]
        .map(|next| v1::service_health::Problem {
            next: reason_to_proto(&next),
            ..Default::default()
        });
        let health = Some(v1::ServiceHealth { problems: problems.into(), ..Default::default() });
        let text = as_text(service, &v1::ExplainResponse { health, ..Default::default() });
        assert!(text.contains("regent resume") && !text.contains("regent explain"), "{text}");
    }
}
