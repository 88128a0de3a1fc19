//! What is printed: tables for people, JSON for programs, one notion of "colour or not".

pub mod approval_request;
mod candidates;
pub mod diff;
pub mod drill;
pub mod health;
pub mod ids;
pub mod json;
pub mod progress;
pub mod role;
pub mod table;
mod terminal;
pub mod text;

use std::io::{IsTerminal, Write};

use serde_json::Value;

use crate::error::CliError;
use table::TextTable;

/// `-o`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Tables and text
    #[default]
    Table,
    /// One JSON value, or one per line for commands that keep running (watch, observe)
    Json,
    /// A declaration that can be applied; only for `services show`
    Toml,
}

/// The value of `-o`. For `backup`, `-o FILE` names a file instead of a format: this verb has only
/// a remark to print, and people expect `-o` to take a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputOption {
    /// A format.
    Format(OutputFormat),
    /// A file; only `backup` takes one.
    File(std::path::PathBuf),
}

impl OutputOption {
    /// A format, or else the name of a file.
    pub fn parse(text: &str) -> Result<Self, std::convert::Infallible> {
        Ok(match <OutputFormat as clap::ValueEnum>::from_str(text, false) {
            Ok(format @ (OutputFormat::Table | OutputFormat::Json)) => Self::Format(format),
            Ok(OutputFormat::Toml) | Err(_) => Self::File(text.into()),
        })
    }

    /// How results are printed.
    pub fn format(&self) -> OutputFormat {
        match self {
            Self::Format(format) => *format,
            Self::File(_) => OutputFormat::default(),
        }
    }
}

/// Where a verb prints. Results go to stdout, everything else to stderr, so that a pipe only ever
/// sees results.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// Which format was asked for.
    pub format: OutputFormat,
}

impl Output {
    /// Whether programs read the output.
    pub fn is_json(self) -> bool {
        self.format == OutputFormat::Json
    }

    /// Prints one result: `json` for programs, `table` for people.
    pub fn print(self, json: impl FnOnce() -> Value, table: impl FnOnce() -> String) {
        match self.format {
            OutputFormat::Json => print_line(&json().to_string()),
            OutputFormat::Table | OutputFormat::Toml => {
                print_line(&sanitize(table().trim_end_matches('\n')))
            }
        }
    }

    /// As [`Self::value`], with colour and line breaks on a terminal.
    pub fn print_styled(self, json: impl FnOnce() -> Value, text: impl FnOnce() -> String) {
        if self.is_json() || !std::io::stdout().is_terminal() {
            return self.print(json, text);
        }
        print_line(&terminal::styled(&sanitize(&text()), terminal::has_colour()));
    }

    /// Prints a script or a file, in which each character counts.
    pub fn print_verbatim(self, json: impl FnOnce() -> Value, text: impl FnOnce() -> String) {
        print_line(if self.is_json() { json().to_string() } else { text() }.trim_end_matches('\n'));
    }

    /// Prints a table, or its JSON.
    pub fn table(self, json: impl FnOnce() -> Value, table: impl FnOnce() -> TextTable) {
        self.print(json, || table().to_string());
    }

    /// A remark for people; programs do not see it.
    pub fn note(self, text: &str) {
        if !self.is_json() {
            // A closed stderr is no reason to fail: the remark was a courtesy.
            let _ = writeln!(std::io::stderr(), "{}", sanitize(text));
        }
    }

    /// Prints an error on stderr.
    pub fn error(self, error: &CliError) {
        let text =
            if self.is_json() { error.to_json().to_string() } else { sanitize(&error.to_string()) };
        let _ = writeln!(std::io::stderr(), "{text}");
    }

    /// Whether a progress bar would be seen by a person.
    pub fn shows_progress(self) -> bool {
        !self.is_json() && std::io::stderr().is_terminal()
    }
}

/// Whether a terminal would obey this character instead of showing it. Some reverse the text that follows.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Names of tables, reasons and messages of servers come from other people.
fn sanitize(text: &str) -> String {
    text.replace(|c| is_terminal_control(c) && !matches!(c, '\n' | '\t'), "\u{fffd}")
}

/// Writes one line to stdout. A reader that went away (`| head`) ends the program quietly, as with
/// any tool of a pipeline.
fn print_line(text: &str) {
    let mut out = std::io::stdout().lock();
    if writeln!(out, "{text}").and_then(|()| out.flush()).is_err() {
        std::process::exit(0);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_keeps_its_lines_and_scripts_and_cannot_steer_the_terminal() {
        let shown = super::sanitize("a\u{1b}[2J\r\u{9b}\u{202e}\n\tשלום");
        assert_eq!(shown, "a\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd}\n\tשלום");
    }
}
