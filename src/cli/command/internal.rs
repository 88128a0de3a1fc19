//! Implements the hidden `regent internal` commands, which Regent's own build, tests and Kubernetes
//! pods use.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use regent_files::{AtomicWrite, FlushScope};

use crate::args::Cli;
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliResult, ErrorContext as _};
use crate::reference;

/// The hidden verbs.
#[derive(Debug, clap::Subcommand)]
pub enum InternalCommand {
    /// Print the command-line reference as Markdown
    CliDocs,
    /// Write a manual page for every command
    Man {
        /// An existing directory
        dir: PathBuf,
    },
    /// Copy this program into a directory, for the other containers of a pod
    Install {
        /// An existing directory
        dir: PathBuf,
        /// Then wait for SIGTERM, as a sidecar must
        #[arg(long)]
        stay: bool,
    },
}

pub fn run(_context: &CommandContext, verb: &InternalCommand) -> CliResult {
    match verb {
        InternalCommand::CliDocs => print!("{}", reference::render_markdown()),
        InternalCommand::Man { dir } => {
            clap_mangen::generate_to(indent_examples(Cli::command()), dir)
                .or_usage(|| format!("cannot write to {}", dir.display()))?
        }
        InternalCommand::Install { dir, .. } => {
            install(dir).or_usage(|| format!("cannot write to {}", dir.display()))?;
        }
    }
    Ok(())
}

/// Runs an internal command, and then waits for SIGTERM.
pub(crate) async fn run_and_wait_for_signal(
    context: &CommandContext,
    verb: &InternalCommand,
) -> CliResult {
    // Install the handler first, because PID 1 in a container loses any signal that arrives before
    // it has a handler.
    let mut stop = ShutdownSignals::listen()?;
    run(context, verb)?;
    stop.recv().await;
    Ok(())
}

/// Copies this binary into `dir`. An identical file is left untouched, because
/// `regent agent --container` treats a replaced file as an upgrade.
fn install(dir: &Path) -> std::io::Result<()> {
    let (program, target) = (std::fs::read(std::env::current_exe()?)?, dir.join("regent"));
    if std::fs::read(&target).is_ok_and(|found| found == program) {
        return Ok(());
    }
    AtomicWrite { mode: 0o755, flush: FlushScope::Nothing, ..AtomicWrite::PUBLIC }
        .replace(&target, &program)
}

/// Indents each command's examples by one space, because `man` would otherwise join their lines
/// into a paragraph.
fn indent_examples(verb: clap::Command) -> clap::Command {
    let help = verb.get_after_help().map(ToString::to_string);
    let verb = verb.mut_subcommands(indent_examples);
    let Some(help) = help else { return verb };
    verb.after_help(help.lines().map(|line| format!(" {line}\n")).collect::<String>())
}
