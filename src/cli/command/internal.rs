//! `regent internal ...`: what Regent's own build and tests ask of the binary.

use std::path::PathBuf;

use clap::CommandFactory as _;

use crate::args::Cli;
use crate::context::Context;
use crate::error::{Context as _, Outcome};
use crate::reference;

/// The hidden verbs.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Print the reference of the command line as Markdown
    CliDocs,
    /// Write a manual page for each verb
    Man {
        /// An existing directory
        dir: PathBuf,
    },
}

/// Runs one of them.
pub fn run(_context: &Context, verb: &Verb) -> Outcome {
    match verb {
        Verb::CliDocs => print!("{}", reference::markdown()),
        Verb::Man { dir } => clap_mangen::generate_to(preformatted(Cli::command()), dir)
            .or_usage(|| format!("cannot write into {}", dir.display()))?,
    }
    Ok(())
}

/// `man` joins the lines of a paragraph, unless they begin with a space. Examples must keep their lines.
fn preformatted(verb: clap::Command) -> clap::Command {
    let help = verb.get_after_help().map(ToString::to_string);
    let verb = verb.mut_subcommands(preformatted);
    let Some(help) = help else { return verb };
    verb.after_help(help.lines().map(|line| format!(" {line}\n")).collect::<String>())
}
