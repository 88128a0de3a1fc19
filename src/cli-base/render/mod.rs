//! Prints command output as tables for operators or as JSON for scripts, and decides when to use
//! colour.

pub mod approval_request;
mod candidates;
pub mod diff;
pub mod drill;
pub mod health;
pub mod ids;
pub mod json;
pub mod logical_slots;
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

/// The value of the `-o` option. It is normally a format, but `backup` also accepts a file name,
/// because it prints only a short message and users expect `-o FILE` to work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputOption {
    /// An output format.
    Format(OutputFormat),
    /// An output file, which only `backup` accepts.
    File(std::path::PathBuf),
}

impl OutputOption {
    /// Parses `table` and `json` as formats, and anything else as a file name.
    pub fn parse(text: &str) -> Result<Self, std::convert::Infallible> {
        Ok(match <OutputFormat as clap::ValueEnum>::from_str(text, false) {
            Ok(format @ (OutputFormat::Table | OutputFormat::Json)) => Self::Format(format),
            Ok(OutputFormat::Toml) | Err(_) => Self::File(text.into()),
        })
    }

    /// Returns the selected format, or the default format if `-o` specifies a file.
    pub fn format(&self) -> OutputFormat {
        match self {
            Self::Format(format) => *format,
            Self::File(_) => OutputFormat::default(),
        }
    }
}

/// Prints a command's output. Results go to stdout and everything else to stderr, so that a pipe
/// receives only results.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// The format selected with `-o`.
    pub format: OutputFormat,
}

impl Output {
    pub fn is_json(self) -> bool {
        self.format == OutputFormat::Json
    }

    /// Prints one result, calling `json` or `table` depending on the selected format.
    pub fn print(self, json: impl FnOnce() -> Value, table: impl FnOnce() -> String) {
        match self.format {
            OutputFormat::Json => print_line(&json().to_string()),
            OutputFormat::Table | OutputFormat::Toml => {
                print_line(&sanitize(table().trim_end_matches('\n')))
            }
        }
    }

    /// Like `Self::print`, but adds colour and line wrapping when stdout is a terminal.
    pub fn print_styled(self, json: impl FnOnce() -> Value, text: impl FnOnce() -> String) {
        if self.is_json() || !std::io::stdout().is_terminal() {
            return self.print(json, text);
        }
        print_line(&terminal::styled(&sanitize(&text()), terminal::has_colour()));
    }

    /// Prints the contents of a script or file without replacing control characters.
    pub fn print_verbatim(self, json: impl FnOnce() -> Value, text: impl FnOnce() -> String) {
        print_line(if self.is_json() { json().to_string() } else { text() }.trim_end_matches('\n'));
    }

    /// Prints a table, or its JSON.
    pub fn table(self, json: impl FnOnce() -> Value, table: impl FnOnce() -> TextTable) {
        self.print(json, || table().to_string());
    }

    /// Prints a remark to stderr, unless the output format is JSON.
    pub fn note(self, text: &str) {
        if !self.is_json() {
            // The remark is optional, so a closed stderr is not an error.
            let _ = writeln!(std::io::stderr(), "{}", sanitize(text));
        }
    }

    /// Prints an error on stderr.
    pub fn error(self, error: &CliError) {
        let text =
            if self.is_json() { error.to_json().to_string() } else { sanitize(&error.to_string()) };
        let _ = writeln!(std::io::stderr(), "{text}");
    }

    /// True if a progress bar should be shown: stderr is a terminal and the format is not JSON.
    pub fn shows_progress(self) -> bool {
        !self.is_json() && std::io::stderr().is_terminal()
    }
}

/// True if a terminal would interpret this character instead of displaying it. This includes
/// characters that reverse the text direction.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces terminal control characters other than newline and tab, because table names, reasons
/// and server messages are untrusted.
fn sanitize(text: &str) -> String {
    text.replace(|c| is_terminal_control(c) && !matches!(c, '\n' | '\t'), "\u{fffd}")
}

/// Writes one line to stdout. If the write fails, as after `| head` exits, the program exits
/// silently like other pipeline tools.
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
