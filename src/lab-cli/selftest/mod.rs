//! `regent selftest`: runs the clients and checkers of the fault-injection test suite against the
//! user's own cluster.
//!
//! The cluster may be in production, so the test uses only elections that it creates itself, and
//! uses a service only if that service has the tag `selftest`. It never kills a process or disrupts
//! the network.

mod coordinators;
mod page;
mod runner;
mod scratch;

use std::path::PathBuf;
use std::time::Duration;

use regent_cli_base::page::ReportOrigin;
use regent_report::Outcome as Verdict;
use regent_report::verdict::{PAGE, judge_with};
use serde_json::json;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Options of `selftest`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent selftest
  PGUSER=test PGPASSWORD=... PGDATABASE=test regent selftest --service scratch --duration 5m

The test needs an admin certificate. It creates elections under `selftest/` and then deletes them.
With --service it also writes to two tables of that service, and switches its primary over.
Exit codes: 0 passed, 1 violation or inconclusive run, 2 bad input, 3 no coordinator reachable.
")]
pub struct SelftestArgs {
    /// Also test this disposable service, which must have `selftest` in its `policy.tags`
    #[arg(long)]
    service: Option<String>,
    /// Connection string, without a host, for the database of --service
    #[arg(
        long,
        env = "REGENT_DSN",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    dsn: String,
    /// CA certificate that verifies the database servers; turns on TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// How long to inject faults
    #[arg(long, default_value = "60s", value_parser = crate::duration::parse)]
    duration: Duration,
    /// Also move the leadership between coordinators. This can briefly delay all clients
    #[arg(long)]
    move_leader: bool,
    /// New directory for the report and the recorded requests [default: selftest-TIME]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Runs the selftest, checks the recorded requests, and writes an HTML report.
pub async fn run(context: &CommandContext, args: SelftestArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let (dir, epochs) = runner::run(context, &cluster, &args).await?;
    let origin = ReportOrigin::fetch(&cluster).await;
    let verdict =
        judge_with(&dir, |files, verdict| page::build_page(files, verdict, &epochs, origin).html())
            .or_internal(|| "cannot check the recorded requests".to_owned())?;
    let page = dir.join(PAGE);
    context.out.print(
        || json!({ "verdict": verdict, "report": page }),
        || format!("{}report     {}", verdict.text(), page.display()),
    );
    match verdict.outcome {
        Verdict::Pass => Ok(()),
        Verdict::Violation => Err(CliError::refused("the cluster violated one of its guarantees")
            .hint(format!("keep {}, and report it as a bug", dir.display()))),
        Verdict::Void | Verdict::Broken => Err(CliError::refused("the test is inconclusive").hint(
            "run it again when `regent status` shows no problem, or with a longer --duration",
        )),
    }
}
