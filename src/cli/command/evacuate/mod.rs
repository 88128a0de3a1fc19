//! `regent evacuate` and `regent failback`: move all primaries out of a region or zone, or back
//! into it. Either operation is called a *move*.
//!
//! The Raft leader carries out the move, and this command shows its progress. If the cluster's
//! feature level is too low for that, the command runs the switchovers itself (see `by_client`).

mod by_client;
pub mod moves;
mod run;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_core::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion};
use regent_core::state::version::REGIONS_LEVEL;
use regent_rpc::convert::string_enums::StepProgress;
use regent_rpc::pb::v1;
use serde_json::json;

use super::stall_reporter::StallReporter;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum wait, after the last primary has moved, for the Raft leadership and the synchronous
/// standbys to leave the area too.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Options of `evacuate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent evacuate --region eu --dry-run
  regent evacuate --region eu --reason storm
  regent evacuate --region eu --zone a --reason 'new power supply'
  regent evacuate --region eu --allow-failover --reason fire

Regent moves every primary out of the region or zone with a switchover, which loses no commits. It
tries one service of the least important tier first, then tier 0, and then the other tiers. If a
switchover fails, no further one starts: fix the cause, and run the command again to continue. At
the end, the command reports whether the region or zone can be powered off.

The evacuation continues if you interrupt this command. To stop it, run `regent moves abort`.
")]
pub struct EvacuateArgs {
    #[command(flatten)]
    area: AreaArgs,
    /// Region to move the primaries to; default: the nearest instance outside the evacuated area
    #[arg(long = "to-region", alias = "to", value_name = "REGION")]
    #[arg(default_value = "", hide_default_value = true)]
    to: String,
    /// Fail over if a primary is unreachable. A failover that could lose more data than the
    /// service's policy allows waits for approval
    #[arg(long = "allow-failover", alias = "forced")]
    forced: bool,
    /// Start even during a change freeze (see `regent freeze`)
    #[arg(long, alias = "override", requires = "forced")]
    override_freeze: bool,
    #[command(flatten)]
    how: MoveOptions,
}

/// Options of `failback`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent failback --region eu --dry-run
  regent failback --region eu --reason 'storm is over'

A failback moves primaries back after an evacuation. Specify the same region or zone as for the
evacuation. Services that an operator or a failover has moved since then stay where they are.
")]
pub struct FailbackArgs {
    #[command(flatten)]
    area: AreaArgs,
    #[command(flatten)]
    how: MoveOptions,
}

#[derive(Debug, clap::Args)]
struct AreaArgs {
    /// Region to evacuate, or to fail back to
    #[arg(long, required_unless_present = "zone", default_value = "", hide_default_value = true)]
    region: String,
    /// Zone to evacuate, or to fail back to
    #[arg(long, default_value = "", hide_default_value = true)]
    zone: String,
}

#[derive(Debug, clap::Args)]
struct MoveOptions {
    /// Show which primaries would move and which cannot, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: exit with 1 if a service cannot move
    #[arg(long, requires = "dry_run")]
    check: bool,
    /// Maximum number of primaries that move at the same time, each to a different host
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4,
        value_parser = clap::value_parser!(u8).range(1..=64)
    )]
    parallel: u8,
    /// Reason for this action, which is recorded in the audit log
    #[arg(
        long,
        required_unless_present = "dry_run",
        default_value = "",
        hide_default_value = true
    )]
    reason: String,
}

/// Whether an evacuation or failback is carried out, or only planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExecutionMode {
    Run,
    /// Only shows the plan. A service that cannot move causes just a warning, because scripts rely
    /// on exit code 0.
    DryRun,
    /// Only shows the plan, and fails if a service cannot move.
    Check,
}

impl MoveOptions {
    fn mode(&self) -> ExecutionMode {
        match (self.check, self.dry_run) {
            (true, _) => ExecutionMode::Check,
            (false, true) => ExecutionMode::DryRun,
            (false, false) => ExecutionMode::Run,
        }
    }

    fn move_request(
        &self,
        kind: MoveKind,
        AreaArgs { region, zone }: AreaArgs,
        to_region: String,
    ) -> PrimaryMoveRequest {
        PrimaryMoveRequest {
            kind,
            area: ZoneOrRegion { region, zone },
            to_region,
            parallel: self.parallel.into(),
            reason: self.reason.clone(),
        }
    }
}

/// Runs `regent evacuate`.
pub async fn evacuate(context: &CommandContext, args: EvacuateArgs) -> CliResult {
    context.out.note(crate::command::work::UNLOGGED_TABLES_NOTE);
    let kind = if args.forced { MoveKind::Forced } else { MoveKind::Planned };
    plan_and_run(
        context,
        &args.how.move_request(kind, args.area, args.to),
        args.how.mode(),
        args.override_freeze,
    )
    .await
}

/// Runs `regent failback`.
pub async fn failback(context: &CommandContext, args: FailbackArgs) -> CliResult {
    context.out.note(crate::command::work::UNLOGGED_TABLES_NOTE);
    plan_and_run(
        context,
        &args.how.move_request(MoveKind::Failback, args.area, String::new()),
        args.how.mode(),
        false,
    )
    .await
}

/// Shows the plan of an evacuation or failback and, unless this is a dry run, starts it and waits
/// for the result.
async fn plan_and_run(
    context: &CommandContext,
    wish: &PrimaryMoveRequest,
    mode: ExecutionMode,
    override_freeze: bool,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    if wish.kind == MoveKind::Forced {
        crate::level::require_feature_level(&cluster, "--allow-failover", REGIONS_LEVEL).await?;
    } else if crate::level::feature_level(&cluster).await? < REGIONS_LEVEL {
        return by_client::plan_and_run(context, &cluster, wish, mode).await;
    }
    show_plan(context, wish, &moves::plan(&cluster, wish).await?.steps, mode)?;
    if mode != ExecutionMode::Run {
        return Ok(());
    }
    let id = moves::begin(&cluster, wish, override_freeze).await?.id;
    context.out.note(&format!(
        "move {id} has started, and continues if you interrupt this command; `regent moves abort \
         {id}` stops it"
    ));
    let ended = wait_for_result(context, &cluster, id).await?;
    let moved = match has_moved_all(&ended) {
        true => Ok(()),
        false => Err(CliError::refused(ended.end.clone()).hint(format!(
            "see `regent moves show {id}`, fix the cause, and run this command again"
        ))),
    };
    report_area_status(context, &cluster, wish, &ended.left, moved).await
}

fn has_moved_all(seen: &v1::Move) -> bool {
    seen.steps
        .iter()
        .all(|step| matches!(step.progress(), StepProgress::Moved | StepProgress::Skipped))
}

fn show_plan(
    context: &CommandContext,
    wish: &PrimaryMoveRequest,
    steps: &[v1::MoveStep],
    mode: ExecutionMode,
) -> CliResult {
    if steps.is_empty() {
        context.out.note(&empty_plan_message(wish.kind, &wish.area));
    } else if mode != ExecutionMode::Run || !context.out.is_json() {
        context
            .out
            .table(|| json!({ "steps": moves::steps_json(steps) }), || moves::steps_table(steps));
    }
    if let Some(warning) = check_obstacles(steps, mode)? {
        context.out.note(&warning);
    }
    Ok(())
}

/// Returns the message for a plan without steps. It mentions earlier runs, because a plan omits the
/// services that an interrupted run has already moved.
fn empty_plan_message(kind: MoveKind, area: &ZoneOrRegion) -> String {
    match kind {
        MoveKind::Failback => format!(
            "no further service has to return to {area}\nhint: specify the same area as in the \
             evacuation; `regent moves list` shows it"
        ),
        MoveKind::Planned | MoveKind::Forced => {
            format!(
                "no further service has to leave {area}; an earlier run of this command may \
                already have moved services out"
            )
        }
    }
}

/// Returns a warning if a dry run finds services that cannot move. With `--check`, returns an error
/// instead.
fn check_obstacles(steps: &[v1::MoveStep], mode: ExecutionMode) -> CliResult<Option<String>> {
    let blocked = steps.iter().filter(|step| !step.obstacle.is_empty()).count();
    let what = format!("{blocked} of {} services cannot move", steps.len());
    match (blocked, mode) {
        (0, _) | (_, ExecutionMode::Run) => Ok(None),
        (_, ExecutionMode::DryRun) => {
            Ok(Some(format!("warning: {what}; add --check to exit with 1 in this case")))
        }
        (_, ExecutionMode::Check) => Err(CliError::refused(what)
            .hint("the OBSTACLE column of the plan shows the reason for each service")),
    }
}

/// Prints the progress of each service until the evacuation or failback has ended, and returns its
/// final state.
async fn wait_for_result(
    context: &CommandContext,
    cluster: &ClusterClient,
    id: u64,
) -> CliResult<v1::Move> {
    let (mut printed, mut over, begun) = (BTreeMap::new(), None, Instant::now());
    let mut causes = StallReporter::new();
    loop {
        let seen = moves::fetch_move(cluster, id).await?;
        for step in &seen.steps {
            let what = match step.progress() {
                StepProgress::Moved => {
                    format!("{} is primary after {:.1} s", step.to, begun.elapsed().as_secs_f64())
                }
                StepProgress::Asking => {
                    format!(
                        "the failover waits for approval, because it may lose writes ({}); see \
                         `regent moves approve --help`",
                        moves::loss_text(step)
                    )
                }
                StepProgress::Failed => {
                    "the primary did not move; see `regent operations show`".to_owned()
                }
                _ => continue,
            };
            if printed.insert(step.service.clone(), step.progress.clone()).as_ref()
                != Some(&step.progress)
            {
                context.out.note(&format!("{}: {what}", step.service));
                causes.record_progress();
            }
        }
        if let Some(step) = seen.steps.iter().find(|step| !printed.contains_key(&step.service)) {
            causes.report_if_stalled(context, cluster, &step.service).await;
        }
        if !seen.end.is_empty() {
            let waited = over.get_or_insert_with(Instant::now).elapsed();
            if seen.left.is_empty() || !has_moved_all(&seen) || waited >= SETTLE_TIMEOUT {
                return Ok(seen);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reports whether the evacuated area can be powered off. `left` lists what still depends on the
/// area. For a failback, only returns `moved`.
async fn report_area_status(
    context: &CommandContext,
    cluster: &ClusterClient,
    wish: &PrimaryMoveRequest,
    left: &[String],
    moved: CliResult,
) -> CliResult {
    if wish.kind == MoveKind::Failback {
        return moved;
    }
    let (area, voters) = (&wish.area, by_client::fetch_voters(cluster).await?);
    let (outside, all) =
        (voters.iter().filter(|one| !area.contains(&one.locality)).count(), voters.len());
    let free = "it has no primary, no required standby and no leading coordinator";
    context.out.print(
        || json!({ "area": area.to_string(), "may_be_switched_off": left.is_empty(), "left": left }),
        || match left {
            [] => format!(
                "{area} may be switched off: {free}; {outside} of {all} voting coordinators are \
                 outside it"),
            left => format!("{area} is still needed:\n  {}", left.join("\n  ")),
        },
    );
    moved?;
    if left.is_empty() {
        Ok(())
    } else {
        Err(CliError::refused(format!("{area} is still needed, so it may not be switched off yet")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_obstacle_warns_in_a_dry_run_and_fails_a_check() {
        let steps =
            ["", "paused"].map(|it| v1::MoveStep { obstacle: it.to_owned(), ..Default::default() });
        assert_eq!(check_obstacles(&steps[..1], ExecutionMode::Check), Ok(None));
        assert_eq!(check_obstacles(&steps, ExecutionMode::Run), Ok(None));
        assert!(
            matches!(check_obstacles(&steps, ExecutionMode::DryRun), Ok(Some(it)) if it.contains("1 of 2"))
        );
        assert_eq!(
            check_obstacles(&steps, ExecutionMode::Check).map_err(|it| it.kind.exit_code()),
            Err(1)
        );
    }

    #[test]
    fn an_empty_plan_names_its_likely_cause() {
        let area = ZoneOrRegion { region: "eu".to_owned(), zone: String::new() };
        assert!(empty_plan_message(MoveKind::Failback, &area).contains("the same area"));
        assert!(empty_plan_message(MoveKind::Planned, &area).contains("an earlier run"));
    }
}
