//! Implements `regent completions SHELL`, which prints a shell completion script to stdout.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Cli;
use crate::context::CommandContext;
use crate::error::CliResult;

/// Options of `completions`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  regent completions bash > /etc/bash_completion.d/regent\n")]
pub struct CompletionsArgs {
    /// The shell to generate the script for
    #[arg(value_enum)]
    pub shell: Shell,
}

pub fn run(_context: &CommandContext, args: &CompletionsArgs) -> CliResult {
    clap_complete::generate(args.shell, &mut Cli::command(), "regent", &mut std::io::stdout());
    Ok(())
}
