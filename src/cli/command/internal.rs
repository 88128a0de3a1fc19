//! `regent internal ...`: what Regent's own build, tests and pods ask of the binary.

use std::path::{Path, PathBuf};

use clap::CommandFactory as _;
use regent_files::{AtomicWrite, Flush};

use crate::args::Cli;
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliResult, ErrorContext as _};
use crate::reference;

/// The hidden verbs.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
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

/// Runs one of them.
pub fn run(_context: &CommandContext, verb: &Verb) -> CliResult {
    match verb {
        Verb::CliDocs => print!("{}", reference::markdown()),
        Verb::Man { dir } => clap_mangen::generate_to(indent_examples(Cli::command()), dir)
            .or_usage(|| format!("cannot write to {}", dir.display()))?,
        Verb::Install { dir, .. } => {
            install(dir).or_usage(|| format!("cannot write to {}", dir.display()))?;
        }
    }
    Ok(())
}

/// Runs a verb, and then waits for SIGTERM.
pub(crate) async fn run_and_wait_for_signal(context: &CommandContext, verb: &Verb) -> CliResult {
    // The first process of a container loses each signal that comes before its handler.
    let mut stop = ShutdownSignals::listen()?;
    run(context, verb)?;
    stop.recv().await;
    Ok(())
}

/// An equal file stays, because `regent agent --container` takes a new file for an upgrade.
fn install(dir: &Path) -> std::io::Result<()> {
    let (program, target) = (std::fs::read(std::env::current_exe()?)?, dir.join("regent"));
    if std::fs::read(&target).is_ok_and(|found| found == program) {
        return Ok(());
    }
    AtomicWrite { mode: 0o755, flush: Flush::Nothing, ..AtomicWrite::PUBLIC }
        .replace(&target, &program)
}

/// `man` joins the lines of a paragraph, unless they begin with a space. Examples must keep their lines.
fn indent_examples(verb: clap::Command) -> clap::Command {
    let help = verb.get_after_help().map(ToString::to_string);
    let verb = verb.mut_subcommands(indent_examples);
    let Some(help) = help else { return verb };
    verb.after_help(help.lines().map(|line| format!(" {line}\n")).collect::<String>())
}
