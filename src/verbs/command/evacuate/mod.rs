//! `regent evacuate` and `regent failback`: all primaries leave a region or a zone, or return to it.
//!
//! The leading node carries a move out, and this command follows it. In a cluster below the feature level
//! of moves the command runs the switchovers itself (`by_client.rs`).

mod by_client;
pub mod moves;
mod run;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_core::state::moves::{Area, MoveKind, Wish};
use regent_core::state::version::REGIONS_LEVEL;
use regent_rpc::convert::words::StepProgress;
use regent_rpc::pb::v1;
use serde_json::json;

use super::causes::Causes;
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};

/// How often a move is looked at.
const LOOK_AGAIN: Duration = Duration::from_millis(250);
/// After the last service the leader leaves the area, and sync sets settle, within this time.
const SETTLES_WITHIN: Duration = Duration::from_secs(6);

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
pub struct Evacuate {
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
    how: How,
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
pub struct Failback {
    #[command(flatten)]
    area: AreaArgs,
    #[command(flatten)]
    how: How,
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
struct How {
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

/// What follows the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Run,
    /// An obstacle is a warning, because scripts rely on exit code 0.
    DryRun,
    /// A dry run that fails at an obstacle.
    Check,
}

impl How {
    fn mode(&self) -> Mode {
        match (self.check, self.dry_run) {
            (true, _) => Mode::Check,
            (false, true) => Mode::DryRun,
            (false, false) => Mode::Run,
        }
    }

    fn wish(&self, kind: MoveKind, AreaArgs { region, zone }: AreaArgs, to_region: String) -> Wish {
        Wish {
            kind,
            area: Area { region, zone },
            to_region,
            parallel: self.parallel.into(),
            reason: self.reason.clone(),
        }
    }
}

/// Runs `evacuate`.
pub async fn evacuate(context: &Context, args: Evacuate) -> Outcome {
    context.out.note(crate::command::work::UNLOGGED);
    let kind = if args.forced { MoveKind::Forced } else { MoveKind::Planned };
    go(context, &args.how.wish(kind, args.area, args.to), args.how.mode(), args.override_freeze)
        .await
}

/// Runs `failback`.
pub async fn failback(context: &Context, args: Failback) -> Outcome {
    context.out.note(crate::command::work::UNLOGGED);
    go(
        context,
        &args.how.wish(MoveKind::Failback, args.area, String::new()),
        args.how.mode(),
        false,
    )
    .await
}

/// Shows the plan and, unless it is a dry run, has it carried out.
async fn go(context: &Context, wish: &Wish, mode: Mode, override_freeze: bool) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    if wish.kind == MoveKind::Forced {
        crate::level::needs_level(&cluster, "--allow-failover", REGIONS_LEVEL).await?;
    } else if crate::level::feature_level(&cluster).await? < REGIONS_LEVEL {
        return by_client::go(context, &cluster, wish, mode).await;
    }
    show_plan(context, wish, &moves::plan(&cluster, wish).await?.steps, mode)?;
    if mode != Mode::Run {
        return Ok(());
    }
    let id = moves::begin(&cluster, wish, override_freeze).await?.id;
    context.out.note(&format!(
        "move {id} has started, and continues if you interrupt this command; `regent moves abort \
         {id}` stops it"
    ));
    let ended = follow(context, &cluster, id).await?;
    let moved = match has_moved_all(&ended) {
        true => Ok(()),
        false => Err(CliError::refused(ended.end.clone()).hint(format!(
            "see `regent moves show {id}`, fix the cause, and run this command again"
        ))),
    };
    end(context, &cluster, wish, &ended.left, moved).await
}

fn has_moved_all(seen: &v1::Move) -> bool {
    seen.steps
        .iter()
        .all(|step| matches!(step.progress(), StepProgress::Moved | StepProgress::Skipped))
}

fn show_plan(context: &Context, wish: &Wish, steps: &[v1::MoveStep], mode: Mode) -> Outcome {
    if steps.is_empty() {
        context.out.note(&empty_plan(wish.kind, &wish.area));
    } else if mode != Mode::Run || !context.out.is_json() {
        context.out.table(|| json!({ "steps": moves::steps_json(steps) }), || moves::table(steps));
    }
    if let Some(warning) = obstacles(steps, mode)? {
        context.out.note(&warning);
    }
    Ok(())
}

/// A plan lacks the services that an interrupted run has moved, but the move still reports them.
fn empty_plan(kind: MoveKind, area: &Area) -> String {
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

/// The warning of a dry run about services that cannot move, or the refusal of `--check`.
fn obstacles(steps: &[v1::MoveStep], mode: Mode) -> Outcome<Option<String>> {
    let blocked = steps.iter().filter(|step| !step.obstacle.is_empty()).count();
    let what = format!("{blocked} of {} services cannot move", steps.len());
    match (blocked, mode) {
        (0, _) | (_, Mode::Run) => Ok(None),
        (_, Mode::DryRun) => {
            Ok(Some(format!("warning: {what}; add --check to exit with 1 in this case")))
        }
        (_, Mode::Check) => Err(CliError::refused(what)
            .hint("the OBSTACLE column of the plan shows the reason for each service")),
    }
}

/// Tells what happens to each service, until the round is over.
async fn follow(context: &Context, cluster: &Cluster, id: u64) -> Outcome<v1::Move> {
    let (mut told, mut over, begun) = (BTreeMap::new(), None, Instant::now());
    let mut causes = Causes::new();
    loop {
        let seen = moves::show(cluster, id).await?;
        for step in &seen.steps {
            let what = match step.progress() {
                StepProgress::Moved => {
                    format!("{} is primary after {:.1} s", step.to, begun.elapsed().as_secs_f64())
                }
                StepProgress::Asking => {
                    format!(
                        "the failover waits for approval, because it may lose writes ({}); see \
                         `regent moves approve --help`",
                        moves::loss(step)
                    )
                }
                StepProgress::Failed => {
                    "the primary did not move; see `regent operations show`".to_owned()
                }
                _ => continue,
            };
            if told.insert(step.service.clone(), step.progress.clone()).as_ref()
                != Some(&step.progress)
            {
                context.out.note(&format!("{}: {what}", step.service));
                causes.progress();
            }
        }
        if let Some(step) = seen.steps.iter().find(|step| !told.contains_key(&step.service)) {
            causes.tell(context, cluster, &step.service).await;
        }
        if !seen.end.is_empty() {
            let waited = over.get_or_insert_with(Instant::now).elapsed();
            if seen.left.is_empty() || !has_moved_all(&seen) || waited >= SETTLES_WITHIN {
                return Ok(seen);
            }
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Says whether the area of an evacuation may be switched off.
async fn end(
    context: &Context,
    cluster: &Cluster,
    wish: &Wish,
    left: &[String],
    moved: Outcome,
) -> Outcome {
    if wish.kind == MoveKind::Failback {
        return moved;
    }
    let (area, voters) = (&wish.area, by_client::voters(cluster).await?);
    let (outside, all) =
        (voters.iter().filter(|one| !area.holds(&one.place)).count(), voters.len());
    let free = "it has no primary, no required standby and no leading coordinator";
    context.out.value(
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
        assert_eq!(obstacles(&steps[..1], Mode::Check), Ok(None));
        assert_eq!(obstacles(&steps, Mode::Run), Ok(None));
        assert!(matches!(obstacles(&steps, Mode::DryRun), Ok(Some(it)) if it.contains("1 of 2")));
        assert_eq!(obstacles(&steps, Mode::Check).map_err(|it| it.kind.exit_code()), Err(1));
    }

    #[test]
    fn an_empty_plan_names_its_likely_cause() {
        let area = Area { region: "eu".to_owned(), zone: String::new() };
        assert!(empty_plan(MoveKind::Failback, &area).contains("the same area"));
        assert!(empty_plan(MoveKind::Planned, &area).contains("an earlier run"));
    }
}
