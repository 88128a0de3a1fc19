//! `regent status`: whether each service takes writes, and then the coordinators (docs/status.md).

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

use self::gather::Status;
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::render::{health, text};

const WATCH_EACH: Duration = Duration::from_secs(1);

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
pub struct Args {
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

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    if args.check {
        let status = async { ask(context, &Cluster::open(&context.globals)?, &args).await };
        check(context, status.await);
    }
    let cluster = Cluster::open(&context.globals)?;
    if args.watch {
        return watch(context, &cluster, &args).await;
    }
    let status = ask(context, &cluster, &args).await?;
    show(context, &status, &args);
    if status.best.leader == 0 {
        return Err(no_leader());
    }
    Ok(())
}

pub(super) fn no_leader() -> CliError {
    CliError::unreachable("the cluster has no leader")
        .because("none of the reachable coordinators knows of a leader")
        .hint(
            "start the missing coordinators; if a majority is permanently lost, see `regent \
             recover-quorum`",
        )
}

async fn ask(context: &Context, cluster: &Cluster, args: &Args) -> Outcome<Status> {
    let waits_for_all = args.nodes || context.out.is_json() && !args.check;
    Status::gather(cluster, args.service.as_deref(), waits_for_all).await
}

fn show(context: &Context, status: &Status, args: &Args) {
    context.out.screen(
        || screen::as_json(status),
        || {
            if args.nodes {
                nodes::as_text(&status.best, &status.views) + &versions::table(status)
            } else {
                screen::as_text(status)
            }
        },
    );
}

/// An outage of the coordinators does not end a watch.
async fn watch(context: &Context, cluster: &Cluster, args: &Args) -> Outcome {
    loop {
        let status = ask(context, cluster, args).await;
        if !context.out.is_json() {
            let clear = if std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "\n" };
            let now = text::second(crate::instant::now_ms());
            context.out.verbatim(|| json!(null), || format!("{clear}{now}"));
        }
        match status {
            Ok(status) => show(context, &status, args),
            Err(error) if error.kind == crate::error::Kind::Unreachable => {
                context.out.error(&error)
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(WATCH_EACH).await;
    }
}

/// The exit codes of a plugin are not those of the other verbs, so this ends the process itself.
fn check(context: &Context, status: Outcome<Status>) -> ! {
    let (severity, line) = match &status {
        Ok(status) => screen::verdict(status),
        Err(error) => ("unknown", screen::one_line(error)),
    };
    context.out.value(
        || json!({ "severity": severity, "summary": line }),
        // Nagios reads performance data behind a bar.
        || format!("REGENT {} - {}", severity.to_uppercase(), line.replace(['|', '\n'], " ")),
    );
    std::process::exit(health::SEVERITIES[health::rank(severity)].1.into())
}
