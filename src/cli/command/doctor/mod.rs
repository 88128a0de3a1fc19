//! `regent doctor`: reports problems that would prevent a failover or a restore right now. It
//! changes nothing. See docs/doctor.md. With `--bundle`, it writes a support bundle instead.

mod bundle;
mod gather;
mod nodes;
mod screen;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use regent_core::decide::doctor::FindingSeverity;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

/// Options of `doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent doctor
  regent doctor orders --all
  regent doctor --fail-on critical --ignore frozen -o json
  regent doctor --bundle incident.tar.gz

This command changes nothing. The exit code is 0 if no finding is as severe as --fail-on, 1 if one
is, and 3 if the services could not be examined.

A support bundle contains versions, declarations, status, findings, operations, audit records, and
this host's configuration and logs, with keys and passwords removed. With --bundle, the exit code
is 0 if the file was written, even if some items are missing.
")]
pub struct DoctorArgs {
    /// Examine only this service, and the coordinators
    pub service: Option<String>,
    /// Also show notes, and do not shorten long lists of findings
    #[arg(long)]
    pub all: bool,
    /// Exit with 1 if a finding has this severity or a higher one
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    #[arg(value_parser = PossibleValuesParser::new(FindingSeverity::ALL.map(FindingSeverity::as_str))
        .map(|word| FindingSeverity::parse(&word)))]
    pub fail_on: FindingSeverity,
    /// Ignore the findings with these codes
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    pub ignore: Vec<String>,
    #[command(flatten)]
    pub support: bundle::BundleArgs,
}

/// Runs `regent doctor`.
pub async fn run(context: &CommandContext, args: DoctorArgs) -> CliResult {
    if let Some(path) = &args.support.bundle {
        return bundle::run(context, args.service.as_deref(), path, &args.support).await;
    }
    let cluster = ClusterClient::open(&context.globals)?;
    let mut checkup = gather::examine_cluster(&cluster, args.service.as_deref()).await?;
    checkup.ignore(&args.ignore);
    context.out.print(|| screen::as_json(&checkup), || screen::as_text(&checkup, args.all));
    if !checkup.is_complete {
        return Err(CliError::unreachable(
            "the result is incomplete, because the services could not be examined",
        ));
    }
    match checkup.worst_severity().filter(|worst| *worst >= args.fail_on) {
        None => Ok(()),
        Some(worst) => Err(CliError::refused(format!(
            "the most severe finding has severity {}",
            worst.as_str()
        ))),
    }
}
