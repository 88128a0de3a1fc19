//! Implements `regent partitions move`, which hands partitions over to the other site of an
//! active-active pair. It moves one partition at a time and waits for each handover to finish.

use std::time::{Duration, Instant};

use regent_rpc::convert::string_enums::HandOverStep;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use super::get;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum wait for one handover. The Raft leader aborts a stuck handover much sooner, so only a
/// failure of the new owner can exceed this limit.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `partitions move`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent partitions move shop/emea --to shop-us --reason maintenance
  regent partitions move shop --to shop-us --reason evacuation
  regent partitions move shop --home --reason done

If a hand-over cannot succeed, it is aborted, and the partition stays with its current owner.
")]
pub struct PartitionsHandOverArgs {
    /// The partition to move, such as shop/emea, or only the name of the pair of sites to move all
    /// its partitions
    what: String,
    /// The site that accepts the partition's writes from now on
    #[arg(long, value_name = "SITE", required_unless_present = "home")]
    to: Option<String>,
    /// Move each partition back to its home site, as set in the pair's declaration
    #[arg(long, conflicts_with = "to")]
    home: bool,
    /// Reason to record in the audit log
    #[arg(long)]
    reason: String,
}

pub(super) async fn run(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: PartitionsHandOverArgs,
) -> CliResult {
    // Try the whole argument as a pair name first, because a pair name may itself contain a slash.
    let (pair, only) = match (get(cluster, &args.what).await, args.what.rsplit_once('/')) {
        (Err(_), Some((pair, partition))) => (get(cluster, pair).await?, Some(partition)),
        (pair, _) => (pair?, None),
    };
    let spec = pair.spec.unwrap_or_default();
    let selected: Vec<_> =
        spec.partitions.iter().filter(|it| only.is_none_or(|only| only == it.name)).collect();
    if selected.is_empty() {
        return Err(CliError::refused(format!("there is no partition {}", args.what))
            .hint(format!("see `regent partitions list {}`", spec.name)));
    }
    let mut moved = Vec::new();
    for one in selected {
        let (route, to) =
            (format!("{}/{}", spec.name, one.name), args.to.as_ref().unwrap_or(&one.home));
        let request = v1::MovePartitionRequest {
            request: cluster.next_request_id(),
            pair: spec.name.clone(),
            partition: one.name.clone(),
            to: to.clone(),
            reason: args.reason.clone(),
        };
        let began = Instant::now();
        let changed = hand_over(cluster, &route, &request).await?;
        let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        if !context.out.is_json() {
            let when = if changed { format!("moved in {ms} ms") } else { "no change".to_owned() };
            println!("{to} owns {route} ({when})");
        }
        moved
            .push(json!({ "partition": one.name, "owner": to, "changed": changed, "took_ms": ms }));
    }
    if context.out.is_json() {
        context.out.print(|| json!({ "pair": spec.name, "partitions": moved }), String::new);
    }
    Ok(())
}

/// Requests one handover and waits for it to finish. Returns true if the partition's owner changed.
async fn hand_over(
    cluster: &ClusterClient,
    route: &str,
    request: &v1::MovePartitionRequest,
) -> CliResult<bool> {
    let (what, until) =
        (format!("move {route} to {}", request.to), Instant::now() + HANDOVER_TIMEOUT);
    let answer = cluster.call_write(&what, method::MOVE_PARTITION, request);
    let v1::PairsResponse { changed, revision, .. } = answer.await?;
    while Instant::now() < until {
        let pair = get(cluster, &request.pair).await?;
        let open = pair.hand_over.filter(|it| it.id == revision);
        let owner = pair.partitions.iter().find(|it| it.name == request.partition);
        match (open, owner) {
            (_, Some(it)) if it.owner == request.to && it.open => return Ok(changed),
            (Some(open), _) if open.stage() == HandOverStep::GivenUp => {
                let error = CliError::refused(format!("cannot {what}")).with_cause_text(open.why);
                return Err(
                    error.hint("the partition stays with its current owner, and no data was lost")
                );
            }
            (None, Some(it)) if it.owner != request.to => break,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Err(CliError::refused(format!("cannot confirm that the hand-over of {route} has finished"))
        .hint(format!("see `regent partitions list {}`", request.pair)))
}
