//! Implements `regent recover-quorum`, which lets one surviving coordinator continue alone after
//! the majority is permanently lost. Without `--yes`, it only shows what would be kept and lost.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::id::NodeId;
use regent_node::offline::recover::{RecoverError, RecoverOptions, RecoverReport, recover};
use serde_json::{Value, json};

use super::restore::{load_coordinator_config, local_user, validate_hold_grants_duration};
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliResult};
use crate::render::table::TextTable;

/// Options of `recover-quorum`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent recover-quorum --config node.toml
  regent recover-quorum --config node.toml --reason 'two hosts destroyed' --yes

Use this command only if a majority of the coordinators is permanently lost. A cluster that still
has a majority recovers automatically. Stop the surviving coordinators, and run the command on the
one with the highest revision (compare their dry runs). Changes that only the lost coordinators had
are lost. The command is refused while another former voter responds, unless you list that voter in
--although-reachable. No new lease is granted until all earlier leases have expired.
")]
pub struct RecoverArgs {
    /// Configuration file of the surviving coordinator, which must be stopped
    #[arg(long, value_name = "NODE.TOML")]
    pub config: PathBuf,
    /// IDs of coordinators to remove from the cluster even though they may still be reachable
    #[arg(long, value_delimiter = ',', value_name = "ID")]
    pub although_reachable: Vec<u64>,
    /// Highest generation that the cluster has reached, if it was restored or recovered before
    ///
    /// Every restore or recovery increases the generation. It is the first number of an epoch, such
    /// as the 2 in 2.1043.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "N")]
    pub above_incarnation: u64,
    /// Longest TTL that a lease from the old cluster may have. No new lease is granted until such
    /// leases have expired [default: the longest known TTL, at least 15s]
    #[arg(long, value_parser = duration::parse, value_name = "DURATION")]
    pub hold_grants: Option<Duration>,
    /// Reason to record in the audit log
    #[arg(long, default_value = "the majority was lost")]
    pub reason: String,
    /// Run the recovery; without this flag, the command is a dry run
    #[arg(long)]
    pub yes: bool,
}

/// Shows the effect of the recovery, and performs it if `--yes` is given.
pub async fn run(context: &CommandContext, args: RecoverArgs) -> CliResult {
    let options = RecoverOptions {
        config: load_coordinator_config(&args.config)?,
        although_reachable: args.although_reachable.into_iter().map(NodeId).collect(),
        above: args.above_incarnation,
        hold: args.hold_grants.map(validate_hold_grants_duration).transpose()?,
        reason: args.reason,
        by: local_user(),
        dry_run: !args.yes,
    };
    let report = recover(&options).await.map_err(to_cli_error)?;
    context.out.print(|| as_json(&report), || as_text(&report));
    let unnamed: Vec<NodeId> = report
        .reachable
        .iter()
        .copied()
        .filter(|node| !options.although_reachable.contains(node))
        .collect();
    match unnamed.is_empty() {
        true => Ok(()),
        false => Err(to_cli_error(RecoverError::Reachable(unnamed))),
    }
}

fn to_cli_error(error: RecoverError) -> CliError {
    let what = "cannot recover the coordinators' quorum";
    let base = match &error {
        RecoverError::Config(_) => CliError::usage(what),
        RecoverError::Reachable(_) => CliError::refused(what).hint(
            "stop those coordinators or, if you are sure that they must be dropped anyway, \
                 list them in --although-reachable",
        ),
        RecoverError::Nothing(_) | RecoverError::NotVoter(_) | RecoverError::Interrupted { .. } => {
            CliError::refused(what)
        }
        RecoverError::Identity(_) => CliError::refused(what)
            .hint("stop this coordinator first, because its data directory must not be in use"),
        RecoverError::Log(_) | RecoverError::Move { .. } => CliError::internal(what),
    };
    base.caused_by(error)
}

fn as_json(report: &RecoverReport) -> Value {
    let dropped: Vec<Value> = report
        .dropped
        .iter()
        .map(|(node, address, voter)| json!({ "id": node.0, "address": address, "voter": voter }))
        .collect();
    json!({
        "node": report.node.0,
        "last": report.last.0,
        "committed": report.committed.0,
        "dropped": dropped,
        "reachable": report.reachable.iter().map(|node| node.0).collect::<Vec<_>>(),
        "incarnation": report.from.to_string(),
        "new_incarnation": report.to.to_string(),
        "sessions_void": report.sessions,
        "longest_ttl_void_ms": report.longest_ttl_ms,
        "grants_held_ms": report.grants_held_ms,
        "services_unadopted": report.services,
        "quarantined": report.quarantined,
        "kept_in": report.old_log_dir,
        "written": report.written,
    })
}

fn as_text(report: &RecoverReport) -> String {
    let mut table = TextTable::pairs();
    let dropped: Vec<String> = report
        .dropped
        .iter()
        .map(|(node, address, voter)| {
            format!("coordinator {node} at {address}{}", if *voter { "" } else { " (learner)" })
        })
        .collect();
    let reachable: Vec<String> = report.reachable.iter().map(ToString::to_string).collect();
    table.pair("survivor", format!("coordinator {}", report.node));
    table.pair("keeps", format!("everything up to revision {}", report.last));
    if let Some(why) = &report.quarantined {
        table.pair("was quarantined", why);
    }
    table.pair("known to be committed", format!("up to revision {}", report.committed));
    table.pair("removes", dropped.join(", "));
    table.pair("still reachable", reachable.join(", "));
    table.pair("cluster generation", format!("{} becomes {}", report.from, report.to));
    table.pair("sessions invalidated", report.sessions);
    table.pair("longest session TTL", format!("{} ms", report.longest_ttl_ms));
    table.pair("new leases wait for TTL", duration::format_rounded(report.grants_held_ms));
    if report.grants_held_ms < report.outstanding_ttl_ms {
        let risk = "the wait is too short: old lease holders may still be active when new leases \
            are granted. Specify a longer wait with --hold-grants";
        table.pair("warning", risk);
    }
    table.pair("services awaiting agents", report.services.join(", "));
    let end = match report.written {
        true => format!(
            "recovered; the old Raft log is saved in {}\nstart this coordinator, then add the \
             others with: regent members add",
            report.old_log_dir.display()
        ),
        false => "nothing was written; add --yes to recover".to_owned(),
    };
    format!("{table}\n{end}")
}
