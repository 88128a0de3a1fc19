//! Implements `regent drill`, which runs and schedules disaster recovery drills and shows their
//! reports.

mod ledger;
mod probe;
mod restore;
mod run;
pub mod schedule;
mod target;
mod waits;

use std::path::{Path, PathBuf};

use regent_cli_base::page::ReportOrigin;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::command::windows;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::declare::drill::TEMPLATE;
use crate::error::{CliResult, ErrorContext as _};
use crate::level::connect_for_drills;
use crate::render::drill as render;

/// The verbs of `drill`.
#[derive(Debug, clap::Subcommand)]
pub enum DrillCommand {
    /// Run a disaster recovery drill, and report the downtime and data loss that a client sees
    Run(run::DrillRunArgs),
    /// Schedule a drill to run automatically in the time window of its plan
    Add(schedule::AddDrillScheduleArgs),
    /// Remove a drill's schedule
    Remove {
        /// ID of the schedule, as shown by `drill list`
        id: u64,
        /// Reason to record in the audit log
        #[arg(long)]
        reason: String,
    },
    /// Run a service's scheduled drills when they are due, and measure downtime from this host
    Probe(schedule::DrillProbeArgs),
    /// List drills and drill schedules
    List {
        /// Show only this service [default: all services]
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
    },
    /// Print the report of a drill, as Markdown or JSON
    Show {
        /// ID of the drill
        id: u64,
        /// Also write the report to this file: HTML if the name ends in .html, otherwise Markdown
        #[arg(long, value_name = "FILE")]
        page: Option<PathBuf>,
    },
    /// Abort a drill, and switch back to the original primary
    Abort {
        /// ID of the drill
        id: u64,
        /// Keep the current primary instead of switching back
        #[arg(long)]
        stay: bool,
        /// Reason to record in the audit log
        #[arg(long)]
        reason: String,
    },
    /// Print an example drill plan
    Template,
}

pub async fn run(context: &CommandContext, verb: DrillCommand) -> CliResult {
    match verb {
        DrillCommand::Run(args) => run::run(context, args).await?,
        DrillCommand::Add(args) => schedule::add(context, args).await?,
        DrillCommand::Remove { id, reason } => {
            windows::run(context, "drill", windows::TimeWindowsCommand::Remove { id, reason })
                .await?
        }
        DrillCommand::Probe(args) => schedule::probe(context, args).await?,
        DrillCommand::Template => {
            context.out.print(|| json!({ "template": TEMPLATE }), || TEMPLATE.to_owned())
        }
        DrillCommand::List { service } => {
            let cluster = connect_for_drills(context, "drill").await?;
            let (drills, schedules) =
                (list(&cluster, &service).await?, schedule::list(&cluster, &service).await?);
            let rows = Vec::from_iter(drills.iter().map(render::as_json));
            let value = || json!({ "drills": rows, "schedules": windows::as_json(&schedules) });
            match schedules.is_empty() {
                true => context.out.table(value, || render::table(&drills)),
                false => context.out.print(value, || {
                    format!("{}\n{}", render::table(&drills), windows::table(&schedules))
                }),
            }
        }
        DrillCommand::Show { id, page } => {
            let cluster = connect_for_drills(context, "drill").await?;
            let request = v1::ShowDrillRequest { id, explains: false };
            let answer = cluster.call("show the drill", method::SHOW_DRILL, &request);
            let mut drill = answer.await?.drill.unwrap_or_default();
            if drill.ended_revision == 0 {
                drill.waiting_for = waits::fetch_wait_reason(&cluster, id).await;
            }
            page.as_deref().map(check_writable).transpose()?;
            output_report(context, &cluster, &drill, page.as_deref()).await?;
        }
        DrillCommand::Abort { id, stay, reason } => {
            let cluster = connect_for_drills(context, "drill").await?;
            let request = v1::AbortDrillRequest {
                request: cluster.next_request_id(),
                id,
                stays: stay,
                reason,
            };
            let answer = cluster.call_write("abort the drill", method::ABORT_DRILL, &request);
            let drill = answer.await?.drill.unwrap_or_default();
            context
                .out
                .table(|| render::as_json(&drill), || render::table(std::slice::from_ref(&drill)));
        }
    }
    Ok(())
}

async fn list(cluster: &ClusterClient, service: &str) -> CliResult<Vec<v1::Drill>> {
    let request = v1::ListDrillsRequest { service: service.to_owned() };
    Ok(cluster.call("list the drills", method::LIST_DRILLS, &request).await?.drills)
}

fn check_writable(file: &Path) -> CliResult {
    let opened = std::fs::File::options().create(true).append(true).open(file);
    opened.map(drop).or_usage(|| format!("cannot write {}", file.display()))
}

/// Writes the drill's report to `file` and prints it. The file is written first, because a closed
/// stdout pipe exits the program.
async fn output_report(
    context: &CommandContext,
    cluster: &ClusterClient,
    drill: &v1::Drill,
    file: Option<&Path>,
) -> CliResult {
    // Ignore a failure to list the earlier runs, because the report is still useful without them.
    let all = list(cluster, drill.plan.as_ref().map_or("", |plan| &plan.service)).await;
    let page = render::report_with_history(
        drill,
        &all.unwrap_or_default(),
        ReportOrigin::fetch(cluster).await,
    );
    let written = file.map_or(Ok(()), |file| {
        std::fs::write(file, page.render_for_file(file))
            .or_internal(|| format!("cannot write {}", file.display()))
    });
    context.out.print(|| page.json(), || page.markdown());
    written
}
