//! The switchovers of an evacuation: one alone at first, then several at a time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use regent_cli_base::page::count;
use regent_core::decide::moves::plan::Step;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::time::sleep;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};

/// How often an operation is looked at.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// A switchover is given up after five minutes by itself.
const OVER_WITHIN: Duration = Duration::from_secs(400);

/// Moves everything that can move.
///
/// # Errors
/// What failed, and how many services were not begun because of it.
pub async fn all(
    context: &Context,
    cluster: &Cluster,
    steps: &[Step],
    parallel: usize,
    reason: &str,
) -> Outcome {
    let mut waiting: Vec<(&Step, &str, &str)> = steps
        .iter()
        .filter_map(|step| step.to.as_ref().ok().map(|(to, host)| (step, to.as_str(), &**host)))
        .collect();
    let stay = steps.len() - waiting.len();
    let (mut hosts, mut running) = (BTreeSet::new(), FuturesUnordered::new());
    let (mut moved, mut failed) = (0, None);
    loop {
        // The first one shows whether it works at all.
        let most = if moved == 0 { 1 } else { parallel };
        while running.len() < most && failed.is_none() {
            let Some(at) = waiting.iter().position(|(_, _, host)| !hosts.contains(host)) else {
                break;
            };
            let (step, to, host) = waiting.remove(at);
            hosts.insert(host);
            running.push(async move { (step, to, host, one(cluster, step, to, reason).await) });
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
        None => Err(CliError::refused(format!("{} cannot move", count(stay as u64, "service")))
            .hint("fix the obstacles that the plan shows, and run this command again")),
        Some(service) => Err(CliError::refused(format!("the primary of {service} did not move"))
            .because(format!("{} moved, {} not started", count(moved, "service"), waiting.len()))
            .hint("see `regent operations show`, fix the cause, and run this command again")),
    }
}

/// Moves one service, and waits until that is over.
async fn one(cluster: &Cluster, step: &Step, to: &str, reason: &str) -> Outcome<Duration> {
    let request = v1::SwitchoverRequest {
        override_freeze: false,
        request: cluster.request(),
        service: step.service.to_string(),
        to: to.to_owned(),
        reason: reason.to_owned(),
        seen: None,
        to_region: String::new(),
    };
    let begun = Instant::now();
    let what = format!("switch {} over", step.service);
    let id = cluster.call(&what, method::SWITCHOVER, &request).await?.operation;
    while begun.elapsed() < OVER_WITHIN {
        if let Some(row) =
            operation(cluster, step.service.as_str(), id).await?.filter(|row| row.over)
        {
            return match row.to == to {
                true => Ok(begun.elapsed()),
                false => Err(CliError::refused(format!(
                    "operation {id} did not move the primary; it ended as {}",
                    row.phase
                ))),
            };
        }
        sleep(LOOK_AGAIN).await;
    }
    Err(CliError::unreachable(format!("operation {id} has not finished after {OVER_WITHIN:?}")))
}

/// An operation of a service, if it is still kept.
pub async fn operation(
    cluster: &Cluster,
    service: &str,
    id: u64,
) -> Outcome<Option<v1::Operation>> {
    let request = v1::ShowOperationRequest {
        service: service.to_owned(),
        operation: id,
        ..Default::default()
    };
    let what = format!("show an operation of {service:?}");
    Ok(cluster.call(&what, method::SHOW_OPERATION, &request).await?.operation)
}
