//! The `regent` command line, which prints tables for operators and JSON (`-o json`) for scripts.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! A command sends requests to the cluster, prints the response, and exits with 0 (success), 1
//! (refused), 2 (usage error), 3 (unreachable) or 4 (internal error). The CLI makes no decisions
//! itself: the coordinators decide what is allowed, and `regent-core` validates declarations.
//!
//! `args` defines the command line, and `dispatch` calls the matching module of `command`. Shared
//! infrastructure is in `regent-cli-base`, and test cluster commands are in `regent-lab-cli`.

pub mod args;
pub mod backup_encryption;
pub mod command;
pub mod declare;
pub mod dispatch;
pub mod follow;
mod help;
mod help_all;
mod help_groups;
pub mod instant;
pub mod level;
mod other_tools;
pub mod reference;

use std::process::ExitCode;
use std::time::Duration;

use regent_cli_base::{audit, private_file};
pub use regent_cli_base::{config, connect, context, duration, error, render};
pub use regent_rpc::release::set_git_commit;

use crate::args::Cli;
use crate::context::CommandContext;

/// Parses the command line, runs the command, and prints any error.
pub fn main() -> ExitCode {
    regent_faults::init_fault_injection();
    install_out_of_memory_hook();
    if let Some(code) = run_fencer_if_requested() {
        return code;
    }
    let cli = match help::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            // clap returns help and version output as errors, but they go to stdout and must exit
            // with 0.
            let code = if error.use_stderr() { error::CliErrorKind::Usage.exit_code() } else { 0 };
            return match error.print() {
                Ok(()) => ExitCode::from(code),
                Err(_) => ExitCode::from(error::CliErrorKind::Internal.exit_code()),
            };
        }
    };
    run(cli)
}

/// Installs a panic hook that aborts the process when a thread cannot start for lack of memory, so
/// that systemd restarts it. With `RUST_BACKTRACE` set, the default hook needs memory too and hangs
/// forever, which would leave the process running without that thread.
fn install_out_of_memory_hook() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic
            .payload()
            .downcast_ref::<String>()
            .is_some_and(|text| text.ends_with("(os error 12)"))
        {
            eprintln!("error: memory allocation failed: not enough memory to start a thread");
            std::process::abort();
        }
        usual(panic);
    }));
}

/// Runs the fencer if the first argument is `fencer`, and returns `None` otherwise. The agent
/// generates the fencer's arguments. This check comes before other setup, because the fencer must
/// not have the threads of an async runtime.
fn run_fencer_if_requested() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    if words.next()? != "fencer" {
        return None;
    }
    regent_fencer::set_version(regent_rpc::release::version());
    let outcome = match regent_fencer::FencerOptions::parse(words) {
        Ok(options) => regent_fencer::run(&options).map_err(|error| {
            let causes = std::iter::successors(std::error::Error::source(&error), |it| it.source());
            causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
        }),
        Err(error) => Err(error.to_string()),
    };
    Some(outcome.unwrap_or_else(|why| {
        eprintln!("error: the fencer cannot run: {why}");
        eprintln!(
            "hint: the fencer (the database's watchdog process) is normally started by an agent, \
             or as the command of a container; see `regent agent --help`"
        );
        ExitCode::from(error::CliErrorKind::Usage.exit_code())
    }))
}

/// How long an idle blocking thread is kept. If the system refuses new threads, blocking work needs
/// an existing one, and with Tokio's default of ten seconds there might be none left.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(24 * 3_600);

fn run(cli: Cli) -> ExitCode {
    let context = CommandContext::new(cli.globals);
    if let Some(notice) = cli.notice {
        context.out.note(notice);
    }
    if matches!(cli.command, args::Command::Agent(_))
        && let Err(error) = regent_fencer::capability::disable_inheritance()
    {
        let what = "cannot prevent child processes from inheriting the agent's Linux capability";
        return context.fail(&error::CliError::internal(what).caused_by(error));
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = match builder.enable_all().thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE).build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let error =
                error::CliError::internal("cannot start the async runtime").caused_by(error);
            return context.fail(&error);
        }
    };
    // Coordinators and agents set up their own logging from their configuration.
    if !matches!(cli.command, args::Command::Server(_) | args::Command::Agent(_)) {
        log_to_stderr(context.globals.verbose);
    }
    let result = runtime.block_on(dispatch::dispatch(&context, cli.command));
    // Do not let threads that are stuck in a blocking read (stdin, a slow disk) delay the exit.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => context.fail(&error),
    }
}

/// Sends log messages to stderr, with more detail for each `--verbose`.
fn log_to_stderr(verbose: u8) {
    let level = match verbose {
        0 => tracing::Level::ERROR,
        1 => tracing::Level::INFO,
        _ => tracing::Level::DEBUG,
    };
    // This fails only if logging is already set up, in which case the existing setup is kept.
    let _ = tracing_subscriber::fmt()
        .with_ansi(
            std::io::IsTerminal::is_terminal(&std::io::stderr())
                && std::env::var_os("NO_COLOR").is_none(),
        )
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .with_target(false)
        .try_init();
}
