//! The context that every command receives: the global options and the output format. Also handles
//! the signals that stop a command.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::TypedValueParser as _;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::{Output, OutputFormat, OutputOption};

/// Options that every verb understands.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Addresses of one or more coordinators, separated by commas
    #[arg(
        long,
        global = true,
        env = "REGENT_ENDPOINTS",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,
    /// Certificate chain (PEM) that identifies you
    #[arg(long, global = true, env = "REGENT_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) of --cert
    #[arg(long, global = true, env = "REGENT_KEY", value_name = "FILE", hide_env_values = true)]
    pub key: Option<PathBuf>,
    /// CA certificates (PEM) that verify the coordinators
    #[arg(long, global = true, env = "REGENT_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Domain name in the identities of the cluster's certificates, such as example.org [default:
    /// taken from --cert]
    #[arg(long, global = true, env = "REGENT_TRUST_DOMAIN", value_name = "NAME")]
    pub trust_domain: Option<String>,
    /// File with the coordinators' addresses and your certificate paths, so that you need not
    /// repeat these options
    #[arg(long, global = true, env = "REGENT_CONFIG", value_name = "CLIENT.TOML")]
    pub config: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, default_value = "table", value_name = "FORMAT",
          value_parser = clap::value_parser!(OutputFormat).map(OutputOption::Format))]
    pub output: OutputOption,
    /// Time limit for one request, including retries: 500ms, 10s, 1m
    #[arg(
        long,
        value_name = "TIME",
        global = true,
        default_value = "10s",
        value_parser = crate::duration::parse
    )]
    pub timeout: Duration,
    /// Log more detail to stderr; repeat for full detail
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
}

/// The global options and the output handle that are passed to every command.
#[derive(Clone, Debug)]
pub struct CommandContext {
    pub globals: GlobalOptions,
    /// Prints results in the requested format.
    pub out: Output,
}

impl CommandContext {
    pub fn new(globals: GlobalOptions) -> Self {
        let out = Output { format: globals.output.format() };
        Self { globals, out }
    }

    /// Prints the error and returns the matching exit code.
    pub fn fail(&self, error: &CliError) -> ExitCode {
        self.out.error(error);
        ExitCode::from(error.kind.exit_code())
    }
}

/// Listens for SIGTERM and SIGINT, which both request a graceful shutdown.
pub struct ShutdownSignals {
    sigterm: tokio::signal::unix::Signal,
    sigint: tokio::signal::unix::Signal,
    hangup: Option<tokio::signal::unix::Signal>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. From then on, these signals no longer terminate the process by
    /// themselves.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> CliResult<Self> {
        let what = || "cannot listen for signals".to_owned();
        let sigterm = signal(SignalKind::terminate()).or_internal(what)?;
        let sigint = signal(SignalKind::interrupt()).or_internal(what)?;
        Ok(Self { sigterm, sigint, hangup: None })
    }

    /// Also listens for the SIGHUP sent when the terminal closes, unless the process ignores SIGHUP
    /// because of `nohup`.
    ///
    /// # Errors
    /// Fails if the handler cannot be installed.
    pub fn with_sighup(self) -> CliResult<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        if ignored.and_then(|it| u64::from_str_radix(it.trim(), 16).ok()).unwrap_or(0) & 1 != 0 {
            return Ok(self);
        }
        let hangup =
            signal(SignalKind::hangup()).or_internal(|| "cannot listen for SIGHUP".to_owned())?;
        Ok(Self { hangup: Some(hangup), ..self })
    }

    /// Waits for the next shutdown signal.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.sigterm.recv() => {}
            _ = self.sigint.recv() => {}
            Some(()) = async { self.hangup.as_mut()?.recv().await } => {}
        }
    }
}
