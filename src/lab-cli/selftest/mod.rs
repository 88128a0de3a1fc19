//! `regent selftest`: the clients and checkers of the fault suite, against the user's own cluster.
//!
//! It must never touch what the user relies on. It works on elections with names of its own, and on a service
//! only if that has the tag `selftest`. It ends no process and cuts no link.

mod nodes;
mod page;
mod scratch;
mod session;

use std::path::PathBuf;
use std::time::Duration;

use regent_cli_base::page::Origin;
use regent_report::Outcome as Verdict;
use regent_report::verdict::{PAGE, judge_with};
use serde_json::json;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Context as _, Outcome};

/// Options of `selftest`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent selftest
  PGUSER=test PGPASSWORD=... PGDATABASE=test regent selftest --service scratch --duration 5m

It needs an admin's certificate. It uses elections below `selftest/`, and deletes them at the end.
With --service it also writes to two tables of that service, and switches its primary over.
Exit codes: 0 passed, 1 a violation or a run that proved too little, 2 bad input, 3 no node reachable.
")]
pub struct Args {
    /// A scratch service, with `selftest` in its `policy.tags`
    #[arg(long)]
    service: Option<String>,
    /// Connection string for that service, without a host
    #[arg(
        long,
        env = "REGENT_DSN",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    dsn: String,
    /// Authority that signed the database servers; the clients then use TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// For how long it causes faults
    #[arg(long, default_value = "60s", value_parser = crate::duration::parse)]
    duration: Duration,
    /// Also move the lead between the nodes. Each call of every client can then wait for a moment
    #[arg(long)]
    move_leader: bool,
    /// A new directory for the report and the histories [default: selftest-TIME]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let (dir, epochs) = session::run(context, &cluster, &args).await?;
    let origin = Origin::of(&cluster).await;
    let verdict =
        judge_with(&dir, |files, verdict| page::page(files, verdict, &epochs, origin).html())
            .or_internal(|| "cannot check the histories".to_owned())?;
    let page = dir.join(PAGE);
    context.out.value(
        || json!({ "verdict": verdict, "report": page }),
        || format!("{}report     {}", verdict.text(), page.display()),
    );
    match verdict.outcome {
        Verdict::Pass => Ok(()),
        Verdict::Violation => Err(CliError::refused("the cluster has broken a promise")
            .hint(format!("keep {}, and report it as a bug", dir.display()))),
        Verdict::Void | Verdict::Broken => Err(CliError::refused("the test has proved too little")
            .hint(
                "run it again when `regent status` shows no problem, or with a longer --duration",
            )),
    }
}
