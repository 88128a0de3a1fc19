//! Implements `regent server`, which runs one coordinator until SIGTERM or Ctrl-C.

use std::path::PathBuf;

use regent_node::config::{LogFormat, NodeConfig};
use regent_node::runtime::run::{CoordinatorRunError, load_tls};
use regent_node::telemetry::{self, TelemetryConfig};
use serde_json::json;

use super::restore::{config_error, load_coordinator_config};
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult};

/// Options of `server`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent server --config node.toml --check
  regent server --config node.toml

A small configuration:
  node_id = 1
  cluster = \"prod\"
  data_dir = \"/var/lib/regent\"
  [listen]
  grpc = \"10.0.0.1:7400\"
  http = \"10.0.0.1:7401\"
  [tls]
  cert = \"/etc/regent/node-1.crt\"
  key = \"/etc/regent/node-1.key\"
  ca = \"/etc/regent/bundle.crt\"
  trust_domain = \"example.org\"
  [[initial_members]]
  id = 1
  address = \"10.0.0.1:7400\"
  # ... and the other coordinators; use the same list on all of them

On SIGTERM, the coordinator hands over the leadership, finishes the work in progress, and exits.
A second SIGTERM stops it immediately.
")]
pub struct ServerArgs {
    /// The coordinator's configuration file
    #[arg(long, value_name = "NODE.TOML")]
    pub config: PathBuf,
    /// Check the configuration and certificates, then exit without starting anything
    #[arg(long)]
    pub check: bool,
    /// Address to listen on for gRPC; overrides the configuration file
    #[arg(long, value_name = "IP:PORT")]
    pub listen_grpc: Option<String>,
    /// Address to listen on for metrics and health checks; overrides the configuration file
    #[arg(long, value_name = "IP:PORT")]
    pub listen_http: Option<String>,
    /// Data directory; overrides the configuration file
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Log level (info, debug), or a filter such as info,regent_raft=debug
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
}

impl ServerArgs {
    /// Loads the configuration file and applies the command line overrides.
    fn resolve(&self) -> CliResult<NodeConfig> {
        let mut config = load_coordinator_config(&self.config)?;
        if let Some(listen) = &self.listen_grpc {
            config.listen.grpc.clone_from(listen);
        }
        if let Some(listen) = &self.listen_http {
            config.listen.http.clone_from(listen);
        }
        if let Some(dir) = &self.data_dir {
            config.data_dir.clone_from(dir);
        }
        config.check().map_err(|error| config_error(&self.config, error))?;
        Ok(config)
    }
}

/// Runs the coordinator, or only validates its configuration if `--check` is given.
pub async fn run(context: &CommandContext, args: ServerArgs) -> CliResult {
    let config = args.resolve()?;
    if args.check {
        return check(context, &args, &config);
    }
    // Install the signal handlers before the coordinator starts, so that no signal is missed.
    let mut stop = ShutdownSignals::listen()?;
    let logging = telemetry_config(&args, &config, context.globals.verbose);
    let telemetry = telemetry::init(&logging)
        .map_err(|error| CliError::usage("cannot set up logging").caused_by(error))?;
    if let Ok(tls) = load_tls(&config) {
        super::config_checks::log_warnings(super::config_checks::check_coordinator(&config, &tls));
    }
    let outcome = regent_node::runtime::run::run(config, async move {
        stop.recv().await;
        // A second signal exits immediately, relying on the Raft log to recover any work in
        // progress.
        tokio::spawn(async move {
            stop.recv().await;
            std::process::exit(i32::from(crate::error::CliErrorKind::Internal.exit_code()));
        });
    })
    .await;
    // Flushing traces blocks, with its own time limit, so it runs on a blocking thread.
    let _ = tokio::task::spawn_blocking(|| telemetry.shutdown()).await;
    outcome.map_err(to_cli_error)
}

fn telemetry_config(args: &ServerArgs, config: &NodeConfig, verbose: u8) -> TelemetryConfig {
    let level = match verbose {
        0 => format!("{:?}", config.log.level).to_lowercase(),
        1 => "debug".to_owned(),
        _ => "trace".to_owned(),
    };
    TelemetryConfig {
        json: config.log.format == LogFormat::Json,
        directives: args.log.clone().unwrap_or(level),
        otlp_endpoint: Some(config.otlp.endpoint.clone()).filter(|endpoint| !endpoint.is_empty()),
        node: config.node_id.to_string(),
        cluster: config.cluster.clone(),
        ..TelemetryConfig::default()
    }
}

fn check(context: &CommandContext, args: &ServerArgs, config: &NodeConfig) -> CliResult {
    let tls = load_tls(config).map_err(|error| match error {
        CoordinatorRunError::WrongCertificate { found, node, .. } => {
            CliError::usage("the certificate does not belong to this coordinator")
                .with_cause_text(format!(
                    "it was issued for {found}, but this coordinator is node/{node}"
                ))
                .hint(format!("issue the right certificate with `regent pki issue node {node}`"))
        }
        error => CliError::usage("cannot use the coordinator's certificates").caused_by(error),
    })?;
    super::config_checks::fail_on_errors(
        context,
        &args.config,
        super::config_checks::check_coordinator(config, &tls),
    )?;
    let file = args.config.display();
    context.out.print(
        || json!({ "config": args.config, "ok": true, "node": config.node_id.0 }),
        || {
            format!(
                "{file} is valid: coordinator {} of cluster {:?}",
                config.node_id, config.cluster
            )
        },
    );
    Ok(())
}

fn to_cli_error(error: CoordinatorRunError) -> CliError {
    let what = "the coordinator cannot run";
    let hint = match &error {
        CoordinatorRunError::Listen { .. } => {
            "check whether another program is using the port, or configure a different address"
        }
        CoordinatorRunError::Fatal(_) => {
            "see this coordinator's log for the cause; `regent status` shows the other \
             coordinators"
        }
        _ => "check the configuration with `regent server --config FILE --check`",
    };
    let base = match &error {
        CoordinatorRunError::Config(_)
        | CoordinatorRunError::Tls(_)
        | CoordinatorRunError::WrongCertificate { .. } => CliError::usage(what),
        _ => CliError::internal(what),
    };
    base.caused_by(error).hint(hint)
}
