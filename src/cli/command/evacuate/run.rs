//! Runs the switchovers of a client-side evacuation or failback. The first runs alone as a canary;
//! the rest run in parallel, at most one for each target host.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_cli_base::page::pluralize;
use regent_core::decide::moves::plan::MoveStep;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::time::sleep;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum wait for one switchover. It exceeds the five minutes after which a switchover aborts
/// automatically.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(400);

/// Switches over every service that has a target instance, and starts no further switchover after a
/// failure.
///
/// # Errors
/// Fails if a service cannot move, or if a switchover fails. In the latter case, the error names
/// the service and counts the switchovers that were not started.
pub async fn switch_over_all(
    context: &CommandContext,
    cluster: &ClusterClient,
    steps: &[MoveStep],
    parallel: usize,
    reason: &str,
) -> CliResult {
    let mut waiting: Vec<(&MoveStep, &str, &str)> = steps
        .iter()
        .filter_map(|step| step.to.as_ref().ok().map(|(to, host)| (step, to.as_str(), &**host)))
        .collect();
    let stay = steps.len() - waiting.len();
    let (mut hosts, mut running) = (BTreeSet::new(), FuturesUnordered::new());
    let (mut moved, mut failed) = (0, None);
    loop {
        // The first switchover runs alone, to show that switchovers work at all.
        let most = if moved == 0 { 1 } else { parallel };
        while running.len() < most && failed.is_none() {
            let Some(at) = waiting.iter().position(|(_, _, host)| !hosts.contains(host)) else {
                break;
            };
            let (step, to, host) = waiting.remove(at);
            hosts.insert(host);
            running.push(async move {
                (step, to, host, switch_over_service(cluster, step, to, reason).await)
            });
        }
        let Some((step, to, host, done)) = running.next().await else { break };
        hosts.remove(host);
        match done {
            Ok(took) => {
                moved += 1;
                let took = took.as_secs_f64();
                context.out.note(&format!("{}: {to} is primary after {took:.1} s", step.service));
            }
            Err(error) => {
                context.out.note(&format!("{}: {error}", step.service));
                failed.get_or_insert(step.service.clone());
            }
        }
    }
    match failed {
        None if stay == 0 => Ok(()),
        None => {
            Err(CliError::refused(format!("{} cannot move", pluralize(stay as u64, "service")))
                .hint("fix the obstacles that the plan shows, and run this command again"))
        }
        Some(service) => Err(CliError::refused(format!("the primary of {service} did not move"))
            .with_cause_text(format!(
                "{} moved, {} not started",
                pluralize(moved, "service"),
                waiting.len()
            ))
            .hint("see `regent operations show`, fix the cause, and run this command again")),
    }
}

/// Switches one service over to the instance `to`, waits for the result, and returns the elapsed
/// time.
async fn switch_over_service(
    cluster: &ClusterClient,
    step: &MoveStep,
    to: &str,
    reason: &str,
) -> CliResult<Duration> {
    let request = v1::SwitchoverRequest {
        override_freeze: false,
        request: cluster.next_request_id(),
        service: step.service.to_string(),
        to: to.to_owned(),
        reason: reason.to_owned(),
        seen: None,
        to_region: String::new(),
    };
    let begun = Instant::now();
    let what = format!("switch {} over", step.service);
    let id = cluster.call_write(&what, method::SWITCHOVER, &request).await?.operation;
    while begun.elapsed() < SWITCHOVER_TIMEOUT {
        if let Some(row) =
            fetch_operation(cluster, step.service.as_str(), id).await?.filter(|row| row.over)
        {
            return match row.to == to {
                true => Ok(begun.elapsed()),
                false => Err(CliError::refused(format!(
                    "operation {id} did not move the primary; it ended as {}",
                    row.phase
                ))),
            };
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(CliError::unreachable(format!(
        "operation {id} has not finished after {SWITCHOVER_TIMEOUT:?}"
    )))
}

/// Fetches operation `id` of a service, if the coordinators still store it.
pub async fn fetch_operation(
    cluster: &ClusterClient,
    service: &str,
    id: u64,
) -> CliResult<Option<v1::Operation>> {
    let request = v1::ShowOperationRequest {
        service: service.to_owned(),
        operation: id,
        ..Default::default()
    };
    let what = format!("show an operation of {service:?}");
    Ok(cluster.call(&what, method::SHOW_OPERATION, &request).await?.operation)
}
