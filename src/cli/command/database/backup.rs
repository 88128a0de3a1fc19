//! `regent database backup`: has an agent take or list base backups, and follows that job.

use std::time::{Duration, Instant};

use regent_core::backup::BackupType;
use regent_core::state::version::BACKUP_JOBS_LEVEL;
use regent_rpc::convert::status::rule;
use regent_rpc::method;
use regent_rpc::pb::v1::backup_job::State;
use regent_rpc::pb::v1::{self, BackupJob};
use serde_json::json;

use super::{POLL_INTERVAL, UNREACHABLE_TIMEOUT};
use crate::command::base_backups;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration::format_rounded;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::level::require_feature_level;

/// The shortest and the longest time between two lines of progress within one step.
const PROGRESS_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(60)];

/// Options of `database backup`.
#[derive(Debug, clap::Args)]
pub struct BackupArgs {
    /// Name of the service
    service: String,
    /// List the backups instead of taking one
    #[arg(long)]
    list: bool,
    /// Type of the backup: full, differential or incremental. The default is full, unless the
    /// agent's schedule has another type and no full backup is due
    #[arg(long = "type", value_name = "TYPE", conflicts_with = "list")]
    #[arg(value_parser = base_backups::parse_type)]
    kind: Option<BackupType>,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long, conflicts_with = "list")]
    reason: Option<String>,
}

pub async fn run(context: &CommandContext, args: BackupArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    require_feature_level(&cluster, "`regent database backup`", BACKUP_JOBS_LEVEL).await?;
    let job = rand::random_range(1..=u64::MAX);
    if args.list {
        list(context, &cluster, args.service, job).await
    } else {
        take(context, &cluster, args, job).await
    }
}

async fn list(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: String,
    job: u64,
) -> CliResult {
    let request = v1::ListBackupsRequest { service: service.clone(), job };
    let started = cluster.call("list the backups", method::LIST_BACKUPS, &request).await?;
    let mut done = follow(context, cluster, &service, started).await?;
    while done.state() == State::Done && done.backups.len() < done.backup_count as usize {
        let page = show(cluster, &service, &done, done.backups.len()).await?;
        done.state = page.state;
        done.backups.extend(page.backups);
    }
    if done.state() != State::Done {
        return Err(CliError::refused("cannot list the backups").with_cause_text(cause(&done)));
    }
    base_backups::print_list(context, &done.backups, &done.warnings);
    Ok(())
}

async fn take(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: BackupArgs,
    job: u64,
) -> CliResult {
    let service = args.service;
    let request = v1::TakeBackupRequest {
        service: service.clone(),
        job,
        r#type: args.kind.map_or("", BackupType::as_str).to_owned(),
        reason: args.reason.unwrap_or_else(|| "a manual backup".to_owned()),
    };
    let started = cluster.call_write("start the backup", method::TAKE_BACKUP, &request).await?;
    if started.job != job {
        let running = format!("an earlier backup is still running on {}", started.instance);
        let running_kind = BackupType::parse(&started.r#type);
        if args.kind.is_some_and(|requested| running_kind.is_none_or(|it| it > requested)) {
            let hint = "wait until it has finished; without --type, this command follows it";
            return Err(CliError::refused(running).hint(hint));
        }
        context.out.note(&format!("{running}; following it instead of taking another"));
    }
    let check = format!("`regent database backup {service} --list` shows which backups exist");
    let done = follow(context, cluster, &service, started).await.map_err(|error| {
        error.hint(format!("the backup may continue without this command; {check}"))
    })?;
    let backup = match (done.state(), done.backups.first()) {
        (State::Done, Some(backup)) => backup,
        (State::Failed, _) => {
            return Err(CliError::refused("the backup failed").with_cause_text(cause(&done)));
        }
        _ => {
            let unknown = CliError::refused("the result of the backup is unknown");
            return Err(unknown.with_cause_text(cause(&done)).hint(check));
        }
    };
    base_backups::print_warnings(context, backup, &done.warnings);
    context.out.print(
        || json!({ "taken": true, "backup": base_backups::as_json(backup, &done.warnings) }),
        || format!("backup taken: {}", base_backups::summary(backup)),
    );
    Ok(())
}

/// Explains why a job has no result.
fn cause(job: &BackupJob) -> String {
    match job.state() {
        State::Failed => format!("{}: {}", job.instance, job.error),
        _ => format!(
            "the agent of {} no longer knows the job, usually after a restart",
            job.instance
        ),
    }
}

async fn show(
    cluster: &ClusterClient,
    service: &str,
    job: &BackupJob,
    offset: usize,
) -> CliResult<BackupJob> {
    let request = v1::ShowBackupJobRequest {
        service: service.to_owned(),
        instance: job.instance.clone(),
        job: job.job,
        offset: offset as u32,
    };
    cluster.call("read the progress from the agent", method::SHOW_BACKUP_JOB, &request).await
}

/// Prints the job's progress until it has ended. The agent may move to another coordinator
/// meanwhile, so it may be unreachable for a while.
async fn follow(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    mut job: BackupJob,
) -> CliResult<BackupJob> {
    let (started, mut last_response) = (Instant::now(), Instant::now());
    // A listing that ends quickly prints no progress.
    let mut printed = (State::Listing, String::new(), started);
    while !matches!(job.state(), State::Done | State::Failed | State::Unspecified) {
        let (text, waited) = (base_backups::progress_text(&job), printed.2.elapsed());
        let interval = PROGRESS_INTERVALS[usize::from(text == printed.1)];
        if job.state() != printed.0 || waited >= interval {
            let elapsed = match job.elapsed_ms {
                ..10_000 => String::new(),
                ms => format!(" ({})", format_rounded(ms)),
            };
            context.out.note(&format!("{}: {text}{elapsed}", job.instance));
            printed = (job.state(), text, Instant::now());
        }
        let pause = (started.elapsed() / 20).clamp(POLL_INTERVAL, PROGRESS_INTERVALS[0]);
        tokio::time::sleep(pause).await;
        match show(cluster, service, &job, 0).await {
            Ok(next) => (job, last_response) = (next, Instant::now()),
            Err(error) if may_pass(&error) && last_response.elapsed() < UNREACHABLE_TIMEOUT => {}
            Err(error) => return Err(error),
        }
    }
    Ok(job)
}

fn may_pass(error: &CliError) -> bool {
    error.kind == CliErrorKind::Unreachable
        || error.rule.as_deref() == Some(rule::AGENT_UNREACHABLE)
}
