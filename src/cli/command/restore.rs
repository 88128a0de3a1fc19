//! Implements `regent restore-state`, which turns a backup into the first coordinator of a new
//! cluster. Without `--yes`, it only shows what would happen.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use regent_core::authz::{AccessRole, Principal};
use regent_core::limits::MAX_TTL_MS;
use regent_node::config::{ConfigError, NodeConfig};
use regent_node::offline::restore::{
    RestoreError, RestoreOptions, RestoreReport, RestoreScope, restore_from,
};
use serde_json::{Value, json};

use super::backup::{audit_coverage_json, audit_coverage_text};
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliResult};
use crate::render::progress;
use crate::render::table::TextTable;

/// Options of `restore-state`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent restore-state --config node.toml --from regent.backup
  regent restore-state --config node.toml --from regent.backup --yes

Without --yes, the command verifies the backup and its audit log, and shows what would happen. With
--yes, it writes the coordinator's data directory. Then start that coordinator, and add the others
with `regent members add`.

A restore starts a new generation of the cluster: all earlier sessions, leases and watches become
invalid, and every new epoch is higher than any earlier one. The cluster grants no new lease until
all earlier leases have expired. If clients now use a longer TTL than any in the backup, specify it
with --hold-grants. If the cluster may have been restored or recovered since the backup was taken,
specify the highest generation that it reached with --above-incarnation.
")]
pub struct RestoreCoordinatorsArgs {
    /// Configuration file of the first coordinator of the new cluster. Its data directory must be
    /// empty
    #[arg(long, value_name = "NODE.TOML")]
    pub config: PathBuf,
    /// Backup file written by `regent backup-state`
    #[arg(long, value_name = "FILE")]
    pub from: PathBuf,
    /// File with the age secret key, for an encrypted backup
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    /// Highest generation that the cluster reached after the backup, if it was restored or
    /// recovered since then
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
    #[arg(long, default_value = "restored from a backup")]
    pub reason: String,
    /// Restore only the state and the newest 10,000 audit records, for example if older records are
    /// damaged
    #[arg(long)]
    pub state_only: bool,
    /// Write the data directory; without this flag, the command is a dry run
    #[arg(long)]
    pub yes: bool,
}

/// Verifies the backup, and writes the data directory if `--yes` is given.
pub async fn run(context: &CommandContext, args: RestoreCoordinatorsArgs) -> CliResult {
    let options = RestoreOptions {
        backup: args.from.clone(),
        config: load_coordinator_config(&args.config)?,
        above: args.above_incarnation,
        hold: args.hold_grants.map(validate_hold_grants_duration).transpose()?,
        reason: args.reason,
        by: local_user(),
        dry_run: !args.yes,
    };
    let parts = if args.state_only { RestoreScope::StateOnly } else { RestoreScope::All };
    let mut opened =
        crate::backup_encryption::open_if_encrypted(&args.from, args.identity.as_deref())?;
    let unreadable = |source| to_cli_error(RestoreError::Read { path: args.from.clone(), source });
    let mut file = File::open(&args.from).map_err(unreadable)?;
    // The file size is close enough for the progress bar, because encryption adds very little.
    let bar =
        progress::byte_bar(context.out, "restore", file.metadata().map_err(unreadable)?.len());
    let backup: &mut (dyn Read + Send) = match &mut opened {
        Some(opened) => opened,
        None => &mut file,
    };
    let report = restore_from(&options, bar.wrap_read(backup), parts).await;
    bar.finish_and_clear();
    let refusal = opened.and_then(|opened| opened.decryption_error(&args.from));
    let report = report.map_err(|error| refusal.unwrap_or_else(|| to_cli_error(error)))?;
    context.out.print(|| as_json(&report), || as_text(&report));
    Ok(())
}

/// Checks that the `--hold-grants` wait does not exceed the maximum lease TTL.
pub fn validate_hold_grants_duration(hold: Duration) -> CliResult<Duration> {
    if hold <= Duration::from_millis(MAX_TTL_MS) {
        return Ok(hold);
    }
    Err(CliError::usage("--hold-grants is too long")
        .with_cause_text("the maximum is one day, because no lease lasts longer"))
}

/// Reads a coordinator's configuration file.
pub fn load_coordinator_config(path: &std::path::Path) -> CliResult<NodeConfig> {
    NodeConfig::load(path).map_err(|error| config_error(path, error))
}

/// Converts a configuration error into a usage error that lists every problem with its fix.
pub fn config_error(path: &std::path::Path, error: ConfigError) -> CliError {
    let base = CliError::usage(format!("cannot use {}", path.display()));
    match error {
        ConfigError::Problems(problems) => {
            problems.iter().fold(base, |base, problem| base.with_cause_text(problem.to_string()))
        }
        error => base.caused_by(error),
    }
}

/// Returns the identity to record in the audit log. Offline commands use no certificate, so this is
/// the local operating system user.
pub fn local_user() -> Principal {
    let user = ["SUDO_USER", "LOGNAME", "USER"].iter().find_map(|name| std::env::var(name).ok());
    Principal::new(AccessRole::Admin, format!("local/{}", user.as_deref().unwrap_or("unknown")))
}

fn to_cli_error(error: RestoreError) -> CliError {
    let what = "cannot restore the coordinators' state";
    let base = match &error {
        RestoreError::Read { .. } | RestoreError::Damaged { .. } => CliError::usage(what)
            .hint("specify a readable, undamaged file that was written by `regent backup-state`"),
        RestoreError::DamagedChain { .. } => CliError::usage(what).hint(
            "use another backup, or add --state-only: the state and its newest audit records are \
             intact",
        ),
        RestoreError::History(_) => CliError::internal(what)
            .hint("check the free disk space, or add --state-only to skip the older audit records"),
        RestoreError::OtherCluster { .. } | RestoreError::UsedId { .. } => CliError::refused(what),
        RestoreError::NotEmpty(_) => {
            CliError::refused(what).hint("move the old data directory away; do not delete it yet")
        }
        RestoreError::Identity(_) | RestoreError::Write(_) => CliError::internal(what)
            .hint("remove the partly written data directory, then try again"),
    };
    base.caused_by(error)
}

fn as_json(report: &RestoreReport) -> Value {
    json!({
        "cluster": report.cluster,
        "revision": report.revision.0,
        "incarnation": report.from.to_string(),
        "new_incarnation": report.to.to_string(),
        "node": report.node.0,
        "services_unadopted": report.services,
        "sessions_void": report.sessions,
        "longest_ttl_void_ms": report.longest_ttl_ms,
        "grants_held_ms": report.grants_held_ms,
        "held_elections_void": report.held_elections,
        "audit": audit_coverage_json(&report.audit),
        "written": report.written,
    })
}

fn as_text(report: &RestoreReport) -> String {
    let mut table = TextTable::pairs();
    table.pair("cluster", &report.cluster);
    table.pair("up to revision", report.revision);
    table.pair("cluster generation", format!("{} becomes {}", report.from, report.to));
    table.pair("first coordinator", report.node);
    table.pair("sessions invalidated", report.sessions);
    table.pair("longest session TTL", format!("{} ms", report.longest_ttl_ms));
    table.pair("new leases wait for TTL", duration::format_rounded(report.grants_held_ms));
    if report.grants_held_ms < report.outstanding_ttl_ms {
        let risk = "the wait is too short: old lease holders may still be active when new leases \
            are granted. Specify a longer wait with --hold-grants";
        table.pair("warning", risk);
    }
    table.pair("election leaders revoked", report.held_elections);
    table.pair("services awaiting agents", report.services.join(", "));
    table.pair("audit log", audit_coverage_text(&report.audit));
    let end = match report.written {
        true => "restored; start the coordinator with: regent server --config ...",
        false => "nothing was written; add --yes to restore",
    };
    format!("{table}\n{end}")
}
