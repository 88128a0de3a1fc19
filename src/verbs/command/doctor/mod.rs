//! `regent doctor`: what would stop a failover or a restore now (docs/doctor.md). It only reads.

mod gather;
mod nodes;
mod screen;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use regent_core::decide::doctor::Severity;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};

/// Options of `doctor`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent doctor
  regent doctor orders --all
  regent doctor --fail-on critical --ignore frozen -o json

It changes nothing. Exit codes: 0 no finding reaches --fail-on, 1 one does, 3 the services could
not be examined.
")]
pub struct Args {
    /// Examine only this service, and the coordinators
    pub service: Option<String>,
    /// Show notes too, and each finding of a long list
    #[arg(long)]
    pub all: bool,
    /// Exit with 1 for a finding of this severity or a worse one
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    #[arg(value_parser = PossibleValuesParser::new(Severity::ALL.map(Severity::as_str))
        .map(|word| Severity::parse(&word)))]
    pub fail_on: Severity,
    /// Leave out the findings with these codes
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    pub ignore: Vec<String>,
}

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let mut checkup = gather::checkup(&cluster, args.service.as_deref()).await?;
    checkup.ignore(&args.ignore);
    context.out.value(|| screen::as_json(&checkup), || screen::as_text(&checkup, args.all));
    if !checkup.is_complete {
        return Err(CliError::unreachable("the examination is incomplete"));
    }
    match checkup.worst().filter(|worst| *worst >= args.fail_on) {
        None => Ok(()),
        Some(worst) => {
            Err(CliError::refused(format!("the worst finding has severity {}", worst.as_str())))
        }
    }
}
