//! regent-cli: the verbs of `regent`, for people (tables) and programs (`-o json`).
//!
//! A verb asks the cluster, prints what it was told, and ends with an exit code that says what
//! became of it: 0 done, 1 refused, 2 usage, 3 unreachable, 4 internal. It decides nothing: what
//! may be done is decided by the nodes, and what is wrong with a declaration by `regent-core`.
//!
//! [`args`] is the command line, and [`dispatch`] leads to a [`command`]. `regent-cli-base` has what each
//! verb is given, `regent-verbs` the verbs that only ask the cluster, and `regent-lab-cli` those of labs.

pub mod args;
pub mod backup_encryption;
pub mod command;
pub mod dispatch;
mod help;
mod help_all;
mod help_groups;
mod other_tools;
pub mod reference;

use std::process::ExitCode;
use std::time::Duration;

use regent_cli_base::{audit, private_file};
pub use regent_cli_base::{config, connect, context, duration, error, render};
pub use regent_rpc::release::set_commit;
pub use regent_verbs::{declare, follow};
use regent_verbs::{instant, level};

use crate::args::Cli;
use crate::context::CommandContext;

/// Parses the command line, runs the verb, prints the error if there is one.
pub fn main() -> ExitCode {
    regent_faults::begin();
    install_out_of_memory_hook();
    if let Some(code) = run_fencer_if_requested() {
        return code;
    }
    let cli = match help::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are answers, not errors; clap knows which stream each belongs to.
            let code = if error.use_stderr() { error::CliErrorKind::Usage.exit_code() } else { 0 };
            return match error.print() {
                Ok(()) => ExitCode::from(code),
                Err(_) => ExitCode::from(error::CliErrorKind::Internal.exit_code()),
            };
        }
    };
    run(cli)
}

/// A thread that gets no memory for its start panics. With `RUST_BACKTRACE` the usual report needs memory
/// too, and then hangs for good: the process would go on without that thread. So it ends, as after any other
/// allocation that fails, and its unit starts it again.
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

/// The fencer is started by an agent with arguments that it prints itself; it must not have the
/// threads of a runtime, so it is told apart before anything else begins.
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

/// A thread that has done blocking work waits so long for more. Where the system allows no new thread, work
/// waits for one that is there; with the usual ten seconds there may be none.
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
    // A node sets up its own logging, from its configuration.
    if !matches!(cli.command, args::Command::Server(_) | args::Command::Agent(_)) {
        log_to_stderr(context.globals.verbose);
    }
    let result = runtime.block_on(dispatch::dispatch(&context, cli.command));
    // Threads that still wait for a blocking read (stdin, a slow disk) must not hold the exit.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => context.fail(&error),
    }
}

/// Prints what the libraries log; with --verbose more of it.
fn log_to_stderr(verbose: u8) {
    let level = match verbose {
        0 => tracing::Level::ERROR,
        1 => tracing::Level::INFO,
        _ => tracing::Level::DEBUG,
    };
    // Fails only if logging was set up before; then that setup stays.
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
