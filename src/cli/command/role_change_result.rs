//! Implements `--dry-run` and `--wait` for `regent switchover` and `regent failover`. With either
//! flag, the exit code tells whether the primary changes as requested.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use serde_json::json;
use tokio::time::Instant;

use super::stall_reporter::StallReporter;
use super::{explanation, simulate};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::render::{json, role};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a switchover may be delayed by the preview of its logical slots.
const SLOT_PREVIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// The options that both verbs have.
#[derive(Debug, clap::Args)]
pub struct RoleChangeWaitOptions {
    /// Only show what would happen; exit with 1 if the requested change of primary would not
    /// succeed
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
    /// Wait until the new primary has committed a test write; exit with 1 if the primary did not
    /// change as requested
    #[arg(long)]
    pub wait: bool,
    /// With --wait: stop waiting after this time, and exit with 1. The operation continues
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration::parse)]
    #[arg(requires = "wait")]
    pub within: Duration,
}

/// Prints the predicted result of a switchover or failover, and fails if that is not the requested
/// result.
pub async fn preview(
    context: &CommandContext,
    cluster: &ClusterClient,
    change: Change,
) -> CliResult {
    let request = v1::PreviewRoleChangeRequest { change: Some(change) };
    let answer =
        cluster.call("preview the change of primary", method::PREVIEW_ROLE_CHANGE, &request);
    let v1::PreviewRoleChangeResponse { forecast, missed, .. } = answer.await?;
    let forecast = forecast.unwrap_or_default();
    // A request that the state machine would reject has no plan and interrupts no writes, so no
    // forecast is printed as text.
    if context.out.is_json() || forecast.plan.len() > 1 || missed.is_empty() {
        context.out.print(
            || json!({ "dry_run": true, "missed": missed, "forecast": simulate::as_json(&forecast) }),
            || simulate::forecast_text(&forecast),
        );
    }
    if missed.is_empty() {
        context.out.note("nothing was changed");
        return Ok(());
    }
    Err(CliError::refused("the operation would not have the requested result; nothing was changed")
        .with_cause_text(missed))
}

/// Warns about the logical slots that `change` would leave behind if it ran now. Errors are ignored,
/// because the operation's record lists those slots too.
pub async fn warn_of_unready_slots(
    context: &CommandContext,
    cluster: &ClusterClient,
    change: Change,
) {
    let request = v1::PreviewRoleChangeRequest { change: Some(change) };
    let answer = cluster.call("check the logical slots", method::PREVIEW_ROLE_CHANGE, &request);
    let Ok(Ok(answer)) = tokio::time::timeout(SLOT_PREVIEW_TIMEOUT, answer).await else { return };
    if let Some(warning) = answer.forecast.as_ref().and_then(simulate::slot_warning) {
        context.out.note(&format!(
            "warning: {warning}. The switchover waits briefly for slots that are being copied, and \
             leaves the others behind"
        ));
    }
}

/// Returns why the operation did not produce the requested primary, or `None` if nothing has gone
/// wrong so far. Older coordinators leave `missed` empty, so the reason is then derived from the
/// other fields.
fn failure_reason(row: &v1::Operation) -> Option<String> {
    let is_other = row.to == row.from || !row.wanted.is_empty() && row.to != row.wanted;
    if !row.missed.is_empty() {
        Some(row.missed.clone())
    } else if row.to.is_empty() {
        row.over.then(|| "the operation was aborted, and no instance was promoted".to_owned())
    } else {
        is_other
            .then(|| format!("the primary is now {}, which is not the requested result", row.to))
    }
}

/// Readiness of the instance that a switchover or failover has chosen as primary.
#[derive(Clone, Debug, PartialEq, Eq)]
enum NewPrimaryState {
    /// The instance is not serving as primary yet, or has lost that role again.
    Closed,
    /// Clients are routed to the instance, but no test commit has succeeded since then. Contains
    /// the reason.
    Untested(String),
    Commits,
}

/// Fetches the operation and the readiness of its new primary. Sets `opened` when clients are first
/// seen to be routed to that primary.
async fn poll_operation(
    cluster: &ClusterClient,
    (service, operation): (&str, u64),
    opened: &mut Option<Instant>,
) -> CliResult<(v1::Operation, NewPrimaryState)> {
    let request =
        v1::ShowOperationRequest { service: service.to_owned(), operation, ..Default::default() };
    let answer = cluster.call("show the operation", method::SHOW_OPERATION, &request);
    let row = answer.await?.operation.unwrap_or_default();
    let open_for = opened.map(|at| at.elapsed()).unwrap_or_default();
    let answer = explanation::fetch(cluster, service).await?;
    let is_open = |role: &v1::Role| role.epoch == row.epoch && role.holder_live && role.routes_open;
    if !answer.role.as_ref().is_some_and(is_open) {
        return Ok((row, NewPrimaryState::Closed));
    }
    opened.get_or_insert_with(Instant::now);
    Ok(match explanation::has_recent_commit(&answer, open_for) {
        true => (row, NewPrimaryState::Commits),
        false => (row, NewPrimaryState::Untested(explanation::no_commit_reason(&answer))),
    })
}

/// Polls an operation until the new primary commits a test write, the operation fails, or `within`
/// elapses.
pub async fn wait(
    context: &CommandContext,
    cluster: &ClusterClient,
    (service, operation, stamp): (&str, u64, &Option<v1::Stamp>),
    within: Duration,
) -> CliResult {
    let (begun, mut row) = (Instant::now(), v1::Operation::default());
    let (mut causes, mut opened, mut primary) =
        (StallReporter::new(), None, NewPrimaryState::Closed);
    let problem = loop {
        match poll_operation(cluster, (service, operation), &mut opened).await {
            Ok((now, state)) => {
                let asked =
                    now.approval.as_ref().filter(|it| it.answer.is_none() && now.to.is_empty());
                if let Some(asked) =
                    asked.filter(|it| Some(it.id) != row.approval.as_ref().map(|was| was.id))
                {
                    context.out.note(&format!("approval request {}: {}", asked.id, asked.question));
                }
                if now.phase != row.phase {
                    context.out.note(&format!("operation {operation}: {}", now.phase));
                    causes.record_progress();
                }
                (row, primary) = (now, state);
                let is_closed = primary == NewPrimaryState::Closed;
                let has_missed = failure_reason(&row).is_some() && (row.over || !is_closed);
                if primary == NewPrimaryState::Commits || has_missed || row.over && is_closed {
                    let has_lost =
                        || is_closed.then(|| format!("{} does not accept writes", row.to));
                    break failure_reason(&row)
                        .or_else(has_lost)
                        .map(|why| ("did not have the requested result", why));
                }
            }
            // The coordinators may be electing a leader, so keep polling.
            Err(error) if error.kind == CliErrorKind::Unreachable => {}
            Err(error) => return Err(error),
        }
        if begun.elapsed() >= within {
            let why = match (primary, row.phase.as_str()) {
                (NewPrimaryState::Untested(why), _) => {
                    format!("{} is the primary, but {why}", row.to)
                }
                (_, "") => "no coordinator has answered".to_owned(),
                (_, phase) => format!("it is still in the phase {phase}"),
            };
            break Some(("did not finish before the --within timeout, and is still running", why));
        }
        causes.report_if_stalled(context, cluster, service).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    context.out.print(
        || {
            json!({
                "service": service, "operation": operation, "stamp": json::response_stamp(stamp),
                "reached": problem.is_none(), "record": role::operation_json(&row),
            })
        },
        || role::operation_text(&row),
    );
    problem.map_or(Ok(()), |(what, why)| {
        let error = CliError::refused(format!("operation {operation} {what}")).with_cause_text(why);
        Err(error.hint(format!("see `regent explain {service}`")))
    })
}
