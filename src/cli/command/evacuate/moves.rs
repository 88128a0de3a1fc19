//! `regent moves`: lists, shows, resumes, aborts and approves the evacuations and failbacks that
//! the coordinators have recorded.

use std::collections::BTreeMap;

use regent_core::state::moves::{PrimaryMoveRequest, ZoneOrRegion};
use regent_rpc::convert::moves::{move_request_from_proto, move_request_to_proto};
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::table::TextTable;
use crate::render::{approval_request, text};

/// The verbs of `moves`.
#[derive(Debug, clap::Subcommand)]
pub enum MovesCommand {
    /// List evacuations and failbacks, and the evacuated regions and zones, which failovers avoid
    List,
    /// Show the progress of an evacuation or failback, and what still depends on its region or zone
    Show {
        /// Number of the evacuation or failback, as `regent moves list` shows it
        id: u64,
    },
    /// Continue an evacuation or failback by retrying the primaries that have not moved yet
    Resume {
        /// Number of the evacuation or failback, as `regent moves list` shows it
        id: u64,
    },
    /// Exclude one service from an evacuation or failback, so that its primary stays where it is
    Skip {
        #[command(flatten)]
        which: MoveActionArgs,
        /// Name of the service
        service: String,
    },
    /// Abort an evacuation or failback, and allow primaries in its region or zone again. Primaries
    /// that have already moved are not moved back
    Abort(MoveActionArgs),
    /// Approve all failovers of an evacuation whose possible data loss is within --max-loss
    Approve {
        #[command(flatten)]
        which: MoveActionArgs,
        /// Maximum span of lost commits for each service tier; 0=95s,1=any allows 95 seconds in
        /// tier 0, and any loss in tier 1
        #[arg(long, value_name = "TIER=TIME,...", required = true)]
        #[arg(value_delimiter = ',', value_parser = parse_tier_loss_limit)]
        max_loss: Vec<(u32, u64)>,
        /// Promote without proof that the old primaries have stopped, at the risk of split brain
        #[arg(long)]
        unproven_fence: bool,
    },
}

/// A move that is acted on.
#[derive(Debug, clap::Args)]
pub struct MoveActionArgs {
    /// Number of the evacuation or failback, as `regent moves list` shows it
    id: u64,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    reason: String,
}

fn parse_tier_loss_limit(text: &str) -> Result<(u32, u64), String> {
    let (tier, time) = text.split_once('=').ok_or("write a tier and a time, such as 1=95s")?;
    let tier = tier.parse().map_err(|_| format!("{tier:?} is not a valid tier number"))?;
    match time {
        "any" => Ok((tier, u64::MAX)),
        time => Ok((tier, duration::parse_ms(time)?)),
    }
}

/// Runs a subcommand of `regent moves`.
pub async fn run(context: &CommandContext, verb: MovesCommand) -> CliResult {
    let cluster = &ClusterClient::open(&context.globals)?;
    let seen = match verb {
        MovesCommand::List => return list(context, cluster).await,
        MovesCommand::Show { id } => fetch_move(cluster, id).await?,
        MovesCommand::Resume { id } => {
            let wish = move_request_from_proto(fetch_move(cluster, id).await?.wish)
                .or_internal(|| "cannot decode the coordinator's response".to_owned())?;
            return super::plan_and_run(context, &wish, super::ExecutionMode::Run, false).await;
        }
        MovesCommand::Skip { which: MoveActionArgs { id, reason }, service } => {
            let request =
                v1::SkipServiceRequest { request: cluster.next_request_id(), id, service, reason };
            let answer = cluster.call_write("skip the service", method::SKIP_SERVICE, &request);
            answer.await?.state.unwrap_or_default()
        }
        MovesCommand::Abort(MoveActionArgs { id, reason }) => {
            let request = v1::AbortMoveRequest { request: cluster.next_request_id(), id, reason };
            let answer = cluster.call_write("abort the move", method::ABORT_MOVE, &request);
            answer.await?.state.unwrap_or_default()
        }
        MovesCommand::Approve {
            which: MoveActionArgs { id, reason },
            max_loss,
            unproven_fence,
        } => {
            let max_loss_ms = BTreeMap::from_iter(max_loss);
            return approve(
                context,
                cluster,
                v1::ApproveMoveRequest { id, max_loss_ms, unproven_fence, reason },
            )
            .await;
        }
    };
    let left: String = seen.left.iter().flat_map(|what| ["\nstill needed: ", what]).collect();
    context.out.print(
        || as_json(&seen),
        || {
            format!(
                "{}\n{}{left}",
                moves_table(std::slice::from_ref(&seen)),
                steps_table(&seen.steps)
            )
        },
    );
    Ok(())
}

pub(super) async fn plan(
    cluster: &ClusterClient,
    wish: &PrimaryMoveRequest,
) -> CliResult<v1::Move> {
    let request = v1::PlanMoveRequest { wish: Some(move_request_to_proto(wish)) };
    Ok(cluster.call("plan the move", method::PLAN_MOVE, &request).await?.state.unwrap_or_default())
}

pub(super) async fn begin(
    cluster: &ClusterClient,
    wish: &PrimaryMoveRequest,
    override_freeze: bool,
) -> CliResult<v1::Move> {
    let request = v1::BeginMoveRequest {
        request: cluster.next_request_id(),
        wish: Some(move_request_to_proto(wish)),
        override_freeze,
    };
    let answer = cluster.call_write("start the move", method::BEGIN_MOVE, &request);
    Ok(answer.await?.state.unwrap_or_default())
}

pub(super) async fn fetch_move(cluster: &ClusterClient, id: u64) -> CliResult<v1::Move> {
    let answer = cluster.call("show the move", method::SHOW_MOVE, &v1::ShowMoveRequest { id });
    Ok(answer.await?.state.unwrap_or_default())
}

async fn list(context: &CommandContext, cluster: &ClusterClient) -> CliResult {
    let answer = cluster.call("list the moves", method::LIST_MOVES, &v1::ListMovesRequest {});
    let moves = answer.await?.moves;
    context.out.table(
        || json!({ "moves": moves.iter().map(as_json).collect::<Vec<_>>() }),
        || moves_table(&moves),
    );
    Ok(())
}

async fn approve(
    context: &CommandContext,
    cluster: &ClusterClient,
    request: v1::ApproveMoveRequest,
) -> CliResult {
    let answer = cluster.call_write("approve the move", method::APPROVE_MOVE, &request);
    let v1::ApproveMoveResponse { approved, refused, .. } = answer.await?;
    if approved.is_empty() && refused.is_empty() {
        return Err(CliError::refused(format!(
            "evacuation {} has no open approval request",
            request.id
        ))
        .hint("`regent moves show` shows the progress of each service"));
    }
    context.out.print(
        || json!({ "approved": approved, "refused": refused }),
        || {
            format!(
                "you approved the failover of {} services: [{}]",
                approved.len(),
                approved.join(", ")
            )
        },
    );
    if refused.is_empty() {
        return Ok(());
    }
    let error =
        CliError::refused(format!("the failover of {} services was not approved", refused.len()));
    let error = refused
        .iter()
        .fold(error, |error, (service, why)| error.with_cause_text(format!("{service}: {why}")));
    Err(error.hint("review and answer these requests one by one: `regent approvals show SERVICE`"))
}

fn kind_and_area(seen: &v1::Move) -> (String, String) {
    let wish = seen.wish.clone().unwrap_or_default();
    (
        text::kebab_case(wish.kind().as_str_name()),
        ZoneOrRegion { region: wish.region, zone: wish.zone }.to_string(),
    )
}

fn as_json(seen: &v1::Move) -> Value {
    let (kind, area) = kind_and_area(seen);
    json!({
        "id": seen.id,
        "kind": kind,
        "area": area,
        "closed": seen.closed,
        "by": seen.by,
        "reason": seen.wish.as_ref().map(|wish| &wish.reason),
        "at_ms": seen.at_ms,
        "end": (!seen.end.is_empty()).then_some(&seen.end),
        "steps": steps_json(&seen.steps),
        "left": seen.left,
    })
}

fn moves_table(moves: &[v1::Move]) -> TextTable {
    let mut table =
        TextTable::new(["move", "kind", "area", "by", "since", "state"]).fit_to_screen();
    for seen in moves {
        let (kind, area) = kind_and_area(seen);
        let area = if seen.closed { format!("{area} (closed)") } else { area };
        let state = if seen.end.is_empty() { "running" } else { &seen.end };
        table.row([
            seen.id.to_string(),
            kind,
            area,
            seen.by.clone(),
            text::timestamp_to_second(seen.at_ms),
            state.to_owned(),
        ]);
    }
    table
}

pub(super) fn steps_json(steps: &[v1::MoveStep]) -> Vec<Value> {
    let step = |step: &v1::MoveStep| {
        json!({
            "service": step.service,
            "tier": step.tier,
            "from": step.from,
            "to": (!step.to.is_empty()).then_some(&step.to),
            "obstacle": (!step.obstacle.is_empty()).then_some(&step.obstacle),
            "forced": step.forced,
            "progress": step.progress,
            "approval": step.approval.as_ref().map(approval_request::as_json),
        })
    };
    steps.iter().map(step).collect()
}

/// Describes, as text, how much data may be lost by moving this service's primary.
pub(super) fn loss_text(step: &v1::MoveStep) -> String {
    let Some(asked) = &step.approval else {
        return if step.forced { "within loss_bound, or as approved" } else { "none" }.to_owned();
    };
    let most =
        asked.loss.and_then(|loss| loss.ms).map_or("unknown".to_owned(), duration::format_rounded);
    match asked.terms.as_ref().and_then(|terms| terms.likely_ms) {
        Some(ms) => format!("{most}, likely {}", duration::format_rounded(ms)),
        None => most,
    }
}

pub(super) fn steps_table(steps: &[v1::MoveStep]) -> TextTable {
    let mut table = TextTable::new(["service", "tier", "from", "to", "loss", "state", "obstacle"])
        .fit_to_screen();
    for step in steps {
        let loss = if step.to.is_empty() { String::new() } else { loss_text(step) };
        let v1::MoveStep { service, tier, from, to, progress, obstacle, .. } = step.clone();
        table.row([service, tier.to_string(), from, to, loss, progress, obstacle]);
    }
    table
}
