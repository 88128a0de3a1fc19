//! `regent database`: base backups, point-in-time restores and major version upgrades of a whole
//! service, and their rollback. All but backups run as a *cutover*: an operation that prepares a new
//! data directory on every instance and then swaps it in.

mod backup;
mod remedy;
mod show;

use std::time::{Duration, Instant};

use regent_core::state::version::{BACKUP_SELECTION_LEVEL, CUTOVERS_LEVEL};
use regent_rpc::convert::string_enums::CutoverState;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::begin_cutover_request::{Depth, Goal};

pub use self::show::headline;
use super::stall_reporter::StallReporter;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::level::require_feature_level;
use crate::{duration, instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The command gives up when no coordinator has responded for this long. The restore or upgrade
/// itself continues.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for the primary to accept writes after the data directories have been swapped.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The verbs of `database`.
#[derive(Debug, clap::Subcommand)]
pub enum DatabaseCommand {
    /// Take a base backup on the service's primary, or list the backups
    #[command(after_help = "\
Examples:
  regent database backup orders                       # take a backup, and show its progress
  regent database backup orders --type differential   # only what changed since the full backup
  regent database backup orders --list

The backup continues if you interrupt the command. While it runs, the same command follows it again.
")]
    Backup(backup::BackupArgs),
    /// Restore a service to a point in time, from its WAL archive or from a delayed standby
    #[command(after_help = "\
Examples:
  regent database restore orders --to 2027-03-06T09:41:00Z                  # only show the plan
  regent database restore orders --to 2027-03-06T09:41:00Z --rehearse       # what would be lost
  regent database restore orders --to 2027-03-06T09:41:00Z --yes --reason 'wrong DELETE'
  regent database restore orders-copy --of orders --to=-2h --yes --reason 'look at old rows'

The service keeps running until the restored copy is complete on every host. Regent keeps the
previous data, so that `regent database back` can roll the restore back.
")]
    Restore(RestoreArgs),
    /// Upgrade a service to a later major version of PostgreSQL
    #[command(after_help = "\
Examples:
  regent database upgrade orders --to 17                   # only show the plan
  regent database upgrade orders --to 17 --rehearse        # test the upgrade on a copy
  regent database upgrade orders --to 17 --yes --reason 'version 15 ends'
")]
    Upgrade(UpgradeArgs),
    /// Roll back the last restore or upgrade. All commits made since then are discarded
    Back(CommonCutoverArgs),
    /// Delete the previous data that restores and upgrades have kept for a rollback
    Discard(CommonCutoverArgs),
    /// Show the latest restore or upgrade of a service
    Show {
        /// Name of the service
        service: String,
        /// Wait until the operation finishes; the exit code shows whether it succeeded
        #[arg(long)]
        wait: bool,
    },
    /// Approve the data loss of a restore, on a service whose policy requires approval
    Approve {
        /// Name of the service
        service: String,
        /// Number of the operation, as `regent database show` prints it
        id: u64,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
    /// Abort a restore or an upgrade. The service keeps its current data
    Abort {
        /// Name of the service
        service: String,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
}

/// Options of each verb that begins a cutover.
#[derive(Debug, clap::Args)]
pub struct CommonCutoverArgs {
    /// Name of the service
    service: String,
    /// Carry out the change. Without this flag, the command only shows the plan
    #[arg(long, requires = "reason")]
    yes: bool,
    /// Only check every host and show the plan. This is the default
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    reason: Option<String>,
    /// Return immediately; `regent database show` shows the progress
    #[arg(long)]
    no_wait: bool,
}

/// Options of `database restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    common: CommonCutoverArgs,
    /// Recovery target: a timestamp, a relative time such as -10m, or "end" for all available WAL
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: String,
    /// Time zone of --to, if the timestamp does not include one
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Restore from the backups and WAL archive of this other service
    #[arg(long, value_name = "SERVICE", conflicts_with = "from_delayed")]
    of: Option<String>,
    /// Restore from this delayed standby instead of the archive
    #[arg(long, value_name = "INSTANCE")]
    from_delayed: Option<String>,
    /// Timeline to follow, if more than one contains the recovery target
    #[arg(long, value_name = "[SYSTEM/]NUMBER", conflicts_with = "from_delayed")]
    timeline: Option<regent_core::cutover::ArchiveTimelineSelector>,
    /// Start from this base backup (see `regent database backup --list`) instead of the newest
    /// undamaged one
    #[arg(long, value_name = "ID", conflicts_with = "from_delayed")]
    backup: Option<String>,
    /// Only test the restore on a temporary copy, and list what a real restore would lose
    #[arg(long, conflicts_with_all = ["yes", "dry_run"])]
    rehearse: bool,
}

/// Options of `database upgrade`.
#[derive(Debug, clap::Args)]
pub struct UpgradeArgs {
    #[command(flatten)]
    common: CommonCutoverArgs,
    /// Major version of PostgreSQL to upgrade to
    #[arg(long, value_name = "VERSION")]
    to: u32,
    /// Upgrade method: `logical` (logical replication; writes pause for seconds) or `physical`
    /// (writes pause while pg_upgrade runs)
    #[arg(
        long,
        value_name = "METHOD",
        default_value = "logical",
        value_parser = ["logical", "physical"]
    )]
    way: String,
    /// Test the upgrade on a temporary copy of the data
    #[arg(long, conflicts_with_all = ["yes", "dry_run"])]
    rehearse: bool,
}

/// Runs a subcommand of `regent database`.
pub async fn run(context: &CommandContext, verb: DatabaseCommand) -> CliResult {
    match verb {
        DatabaseCommand::Backup(args) => backup::run(context, args).await,
        DatabaseCommand::Restore(args) => {
            let to_ms = parse_recovery_target(&args.to, args.time_zone.as_deref())?;
            let (of, delayed) =
                (args.of.unwrap_or_default(), args.from_delayed.unwrap_or_default());
            let restore = v1::RestoreGoal { of, to_ms, delayed };
            let goal = match (args.timeline.map(|it| it.to_string()), args.backup) {
                (history, Some(backup)) => {
                    let (restore, history) = (Some(restore), history.unwrap_or_default());
                    Goal::RestoreFrom(v1::RestoreFromGoal { restore, history, backup })
                }
                (Some(history), None) => {
                    Goal::RestoreOn(v1::RestoreOnGoal { restore: Some(restore), history })
                }
                (None, None) => Goal::Restore(restore),
            };
            begin(context, args.common, goal, args.rehearse).await
        }
        DatabaseCommand::Upgrade(args) => {
            let goal = v1::UpgradeGoal { version: args.to, physical: args.way == "physical" };
            begin(context, args.common, Goal::Upgrade(goal), args.rehearse).await
        }
        DatabaseCommand::Back(common) => {
            begin(context, common, Goal::Back(v1::KeptData {}), false).await
        }
        DatabaseCommand::Discard(common) => {
            begin(context, common, Goal::Discard(v1::KeptData {}), false).await
        }
        DatabaseCommand::Show { service, wait } => {
            let cluster = connect_for_cutover(context).await?;
            let found = fetch_latest_cutover(&cluster, &service).await?;
            if wait {
                return wait_for_result(context, &cluster, &service, found).await;
            }
            show::print(context, &service, &found);
            Ok(())
        }
        DatabaseCommand::Approve { service, id, reason } => {
            approve_or_abort(context, service, Some(id), reason).await
        }
        DatabaseCommand::Abort { service, reason } => {
            approve_or_abort(context, service, None, reason).await
        }
    }
}

fn parse_recovery_target(text: &str, zone: Option<&str>) -> CliResult<Option<u64>> {
    let now = instant::now_ms();
    match text.strip_prefix('-') {
        _ if text == "end" => Ok(None),
        Some(ago) => {
            duration::parse_ms(ago).map(|ms| Some(now.saturating_sub(ms))).map_err(|why| {
                CliError::usage(format!("{text:?} is not a valid recovery target"))
                    .with_cause_text(why)
            })
        }
        None => instant::parse(text, zone, now).map(Some).map_err(|mut error| {
            // Replace the default hint, whose examples are times in the future.
            error.hint = None;
            error.hint(
                "write -10m, end, 2027-03-06T09:41:00Z, or '2027-03-06 10:41' with --time-zone",
            )
        }),
    }
}

async fn connect_for_cutover(context: &CommandContext) -> CliResult<ClusterClient> {
    let cluster = ClusterClient::open(&context.globals)?;
    require_feature_level(&cluster, "a restore or an upgrade of a service", CUTOVERS_LEVEL).await?;
    Ok(cluster)
}

/// Fetches the service's most recent cutover (restore, upgrade or rollback), and fails if there has
/// been none.
pub async fn fetch_latest_cutover(
    cluster: &ClusterClient,
    service: &str,
) -> CliResult<v1::Cutover> {
    let request = v1::ShowCutoverRequest { service: service.to_owned() };
    let answer = cluster.call("show the restore or upgrade", method::SHOW_CUTOVER, &request);
    answer
        .await?
        .cutover
        .ok_or_else(|| CliError::refused(format!("{service} has had no restore or upgrade")))
}

async fn begin(
    context: &CommandContext,
    common: CommonCutoverArgs,
    goal: Goal,
    rehearses: bool,
) -> CliResult {
    let cluster = connect_for_cutover(context).await?;
    if matches!(goal, Goal::RestoreFrom(_)) {
        require_feature_level(&cluster, "--backup", BACKUP_SELECTION_LEVEL).await?;
    }
    let (depth, usual) = match (common.yes, rehearses) {
        (true, _) => (Depth::Whole, ""),
        (false, true) => (Depth::Rehearsal, "a rehearsal"),
        (false, false) => (Depth::DryRun, "a dry run"),
    };
    let request = v1::BeginCutoverRequest {
        request: cluster.next_request_id(),
        service: common.service.clone(),
        goal: Some(goal),
        depth: depth.into(),
        reason: common.reason.unwrap_or_else(|| usual.to_owned()),
    };
    let answer = cluster.call_write("start the operation", method::BEGIN_CUTOVER, &request);
    let begun = answer.await?.cutover.unwrap_or_default();
    if common.no_wait {
        show::print(context, &common.service, &begun);
        return Ok(());
    }
    wait_for_result(context, &cluster, &common.service, begun).await?;
    if !common.yes {
        context.out.note("nothing was changed; add --yes and --reason to carry out this plan");
    }
    Ok(())
}

/// Approves the restore or upgrade `id`, or aborts the latest one if `id` is `None`.
async fn approve_or_abort(
    context: &CommandContext,
    service: String,
    id: Option<u64>,
    reason: String,
) -> CliResult {
    let (cluster, approves) = (connect_for_cutover(context).await?, id.is_some());
    let id = match id {
        Some(id) => id,
        None => fetch_latest_cutover(&cluster, &service).await?.id,
    };
    let request =
        v1::SteerCutoverRequest { request: cluster.next_request_id(), service, id, reason };
    let (what, method) = match approves {
        true => ("approve the restore or upgrade", method::APPROVE_CUTOVER),
        false => ("abort the restore or upgrade", method::ABORT_CUTOVER),
    };
    let answer = cluster.call_write(what, method, &request);
    show::print(context, &request.service, &answer.await?.cutover.unwrap_or_default());
    Ok(())
}

async fn wait_for_result(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    mut now: v1::Cutover,
) -> CliResult {
    let (id, mut last_response, mut printed) = (now.id, Instant::now(), String::new());
    let mut causes = StallReporter::new();
    while now.state() == CutoverState::Open {
        let line = headline(service, &now);
        if line != printed {
            context.out.note(&line);
            printed = line;
            causes.record_progress();
        }
        causes.report_if_stalled(context, cluster, service).await;
        tokio::time::sleep(POLL_INTERVAL).await;
        match fetch_latest_cutover(cluster, service).await {
            Ok(next) if next.id == id => (now, last_response) = (next, Instant::now()),
            Ok(_) => {
                return Err(CliError::refused(format!(
                    "cannot show the result of cutover {id}, because a newer restore, upgrade or \
                     rollback has started; see `regent operations list {service}`"
                )));
            }
            Err(error)
                if error.kind == CliErrorKind::Unreachable
                    && last_response.elapsed() < UNREACHABLE_TIMEOUT => {}
            Err(error) => {
                return Err(error.hint(format!(
                    "the operation continues without this command; follow it with `regent \
                     database show {service} --wait`"
                )));
            }
        }
    }
    show::print(context, service, &now);
    if now.state() != CutoverState::Done {
        let error = CliError::refused(format!(
            "cutover {id} was aborted, and {service} has kept its data: \
                the restore, upgrade or rollback did not take effect"
        ));
        // The text output above already shows the reasons. With JSON output, add them to the error
        // for programs that read only the error.
        let reasons = now.given_up.iter().filter(|_| context.out.is_json());
        let hint = remedy::hint_after_abort(cluster, service).await;
        return Err(reasons.fold(error, CliError::with_cause_text).hint(hint));
    }
    if show::has_swapped(&now) {
        super::wait::for_primary(context, cluster, service, WRITABLE_TIMEOUT).await?;
        context.out.note(&format!(
            "{service} accepts writes. If it archives WAL, `regent status` shows its restorable time \
             range shortly"
        ));
    }
    Ok(())
}
