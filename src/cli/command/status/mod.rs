//! `regent status`: shows whether each service accepts writes, followed by the state of the
//! coordinators (docs/status.md).

mod archives;
pub mod gather;
pub(crate) mod leaderless;
mod nodes;
pub mod screen;
#[cfg(test)]
mod tests;
mod versions;

use std::io::IsTerminal as _;
use std::time::Duration;

use serde_json::json;

use self::gather::ClusterStatus;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::{health, text};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Options of `status`.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "\
Examples:
  regent status
  regent status orders --watch
  regent status --check
  regent status -o json | jq .health

Without --check, exit code 0 only means that the coordinators have a leader.
")]
pub struct StatusArgs {
    /// Show the instances of this service, with their lag
    pub service: Option<String>,
    /// Refresh every second, until you press Ctrl-C
    #[arg(long)]
    pub watch: bool,
    /// Print one line, and use Nagios exit codes: 0 ok, 1 warning, 2 critical, 3 unknown
    #[arg(long, conflicts_with_all = ["watch", "nodes"])]
    pub check: bool,
    /// Show every coordinator, with its version and the expiry of its certificate
    #[arg(long, conflicts_with = "service")]
    pub nodes: bool,
}

pub async fn run(context: &CommandContext, args: StatusArgs) -> CliResult {
    if args.check {
        let status =
            async { fetch_status(context, &ClusterClient::open(&context.globals)?, &args).await };
        check(context, status.await);
    }
    let cluster = ClusterClient::open(&context.globals)?;
    if args.watch {
        return watch(context, &cluster, &args).await;
    }
    let status = fetch_status(context, &cluster, &args).await?;
    show(context, &status, &args);
    if status.newest_view.leader == 0 {
        return Err(no_leader());
    }
    Ok(())
}

pub(super) fn no_leader() -> CliError {
    CliError::unreachable("the cluster has no leader")
        .with_cause_text("none of the reachable coordinators knows of a leader")
        .hint(
            "start the missing coordinators; if a majority is permanently lost, see `regent \
             recover-quorum`",
        )
}

async fn fetch_status(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &StatusArgs,
) -> CliResult<ClusterStatus> {
    let waits_for_all = args.nodes || context.out.is_json() && !args.check;
    ClusterStatus::gather(cluster, args.service.as_deref(), waits_for_all).await
}

fn show(context: &CommandContext, status: &ClusterStatus, args: &StatusArgs) {
    context.out.print_styled(
        || screen::as_json(status),
        || {
            if args.nodes {
                nodes::as_text(&status.newest_view, &status.views) + &versions::table(status)
            } else {
                screen::as_text(status)
            }
        },
    );
}

/// Refreshes the status every second, and continues even while the coordinators are unreachable.
async fn watch(context: &CommandContext, cluster: &ClusterClient, args: &StatusArgs) -> CliResult {
    loop {
        let status = fetch_status(context, cluster, args).await;
        if !context.out.is_json() {
            let clear = if std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "\n" };
            let now = text::timestamp_to_second(crate::instant::now_ms());
            context.out.print_verbatim(|| json!(null), || format!("{clear}{now}"));
        }
        match status {
            Ok(status) => show(context, &status, args),
            Err(error) if error.kind == crate::error::CliErrorKind::Unreachable => {
                context.out.error(&error)
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Prints the one-line result of `--check` and exits the process directly, because Nagios exit
/// codes differ from those of the other commands.
fn check(context: &CommandContext, status: CliResult<ClusterStatus>) -> ! {
    let (severity, line) = match &status {
        Ok(status) => screen::overall_severity(status),
        Err(error) => ("unknown", screen::one_line_summary(error)),
    };
    context.out.print(
        || json!({ "severity": severity, "summary": line }),
        // Remove `|`, because Nagios treats the text after it as performance data.
        || format!("REGENT {} - {}", severity.to_uppercase(), line.replace(['|', '\n'], " ")),
    );
    std::process::exit(health::SEVERITIES[health::severity_rank(severity)].1.into())
}
