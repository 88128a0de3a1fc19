//! Regent's Kubernetes operator (docs/adr/0040).
//!
//! The operator creates pods, volumes, TLS certificates and service declarations, and requests
//! switchovers. It never starts a failover or answers an approval request. The coordinators decide
//! failovers, even while the operator is down.
#![recursion_limit = "256"]

mod api;
mod cache;
mod certificates;
mod condition;
mod controller;
mod coordinator;
mod defaults;
mod election;
mod error;
mod guards;
mod health;
mod metrics;
mod object;
mod postgres;
mod quota;
mod router;
mod scrape;
mod volume;
mod workload;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use kube::CustomResourceExt;
use serde_json::json;
use tracing::level_filters::LevelFilter;

use error::{Error, Result};

/// The Kubernetes operator of Regent
#[derive(Parser)]
#[command(version)]
struct OperatorArgs {
    /// Minimum log level: error, warn, info, debug or trace
    #[arg(long, global = true, env = "REGENT_LOG", default_value = "info")]
    log: LevelFilter,
    /// Format of the log, which is written to standard output
    #[arg(long, global = true, default_value = "text")]
    log_format: LogFormat,
    #[command(subcommand)]
    verb: OperatorCommand,
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

#[derive(Subcommand)]
enum OperatorCommand {
    /// Run the operator, which reconciles Coordinator and Postgres resources
    Run(controller::ControllerArgs),
    /// Run a router, which keeps EndpointSlices in line with the routes of one Coordinator
    Router(router::RouterRunArgs),
    /// Print the CustomResourceDefinitions as JSON
    Crds {
        /// Print only this definition, instead of a List of all definitions
        kind: Option<Definition>,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum Definition {
    Coordinator,
    Postgres,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> ExitCode {
    let args = OperatorArgs::parse();
    let log = tracing_subscriber::fmt().with_max_level(args.log).with_target(false);
    match args.log_format {
        LogFormat::Text => log.init(),
        LogFormat::Json => log.json().init(),
    }
    let outcome = match args.verb {
        OperatorCommand::Run(args) => controller::run(args).await,
        OperatorCommand::Router(args) => router::run(args).await,
        OperatorCommand::Crds { kind } => print_definitions(kind),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn print_definitions(kind: Option<Definition>) -> Result<()> {
    let coordinator = json!(coordinator::resource::Coordinator::crd());
    let postgres = json!(postgres::resource::Postgres::crd());
    let printed = match kind {
        Some(Definition::Coordinator) => coordinator,
        Some(Definition::Postgres) => postgres,
        None => json!({ "apiVersion": "v1", "kind": "List", "items": [coordinator, postgres] }),
    };
    writeln!(std::io::stdout(), "{printed:#}").map_err(Error::other)
}
