//! Implements `regent driver`, which runs the built-in driver for Valkey and Redis, or tests any
//! driver against the driver contract. Neither subcommand contacts the coordinators.

use std::time::Duration;

use regent_cli_base::driver::parse_settings;
use regent_driver::check::{CheckFailure, CheckOptions, ContractCheck};
use serde_json::{Value, json};

use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult};

/// The verbs of `driver`.
#[derive(Debug, clap::Subcommand)]
pub enum DriverCommand {
    /// Test that a driver (a database adapter program) behaves as Regent requires, using three
    /// local database servers
    Check(DriverCheckArgs),
    /// Run the adapter through which an agent manages Valkey or Redis (the agent starts it)
    Valkey,
}

/// Options of `driver check`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent driver check -- python3 driver.py
  regent driver check --settings '{\"server\": \"redis-server\"}' -- regent driver valkey
")]
pub struct DriverCheckArgs {
    /// The driver's settings, as a JSON object
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = parse_settings)]
    settings: Value,
    /// Timeout for each driver call, and for each wait for a server
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = crate::duration::parse)]
    patience: Duration,
    /// The driver's program and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub async fn run(context: &CommandContext, verb: DriverCommand) -> CliResult {
    match verb {
        DriverCommand::Check(args) => check(context, args).await,
        DriverCommand::Valkey => {
            // This blocks the main thread, which has no other work.
            regent_driver::valkey::serve();
            Ok(())
        }
    }
}

async fn check(context: &CommandContext, args: DriverCheckArgs) -> CliResult {
    let DriverCheckArgs { settings, patience: timeout, command } = args;
    let options = CheckOptions { command, settings, timeout };
    let (mut stop, mut passed) = (ShutdownSignals::listen()?, Vec::new());
    let mut tell = |check: ContractCheck| {
        context.out.note(&format!("passed {}: {}", check.name, check.rule));
        passed.push(check.name);
    };
    let outcome = tokio::select! {
        outcome = regent_driver::check::run(&options, &mut tell) => outcome,
        () = stop.recv() => return Err(CliError::refused("the check was interrupted")),
    };
    match outcome {
        Ok(()) => {
            let page = || format!("the driver passed all {} checks", passed.len());
            context.out.print(|| json!({ "passed": passed, "failed": null }), page);
            Ok(())
        }
        Err(CheckFailure::Broken { check, why }) => {
            if context.out.is_json() {
                context
                    .out
                    .print(|| json!({ "passed": passed, "failed": check.name }), String::new);
            }
            Err(CliError::refused(format!("failed {}: {}", check.name, check.rule))
                .with_cause_text(why)
                .hint(
                    "see docs/drivers.md for the driver contract; add -v to see the driver's \
                     stderr",
                ))
        }
        Err(error @ CheckFailure::Setup(_)) => {
            Err(CliError::internal("cannot run the check").caused_by(error))
        }
    }
}
