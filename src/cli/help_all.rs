//! Implements `regent help --all`, which lists every command and subcommand with its description,
//! except hidden ones.
//!
//! The `regent --help` overview uses the same groups, but has space for only a few descriptions.

use clap::{Command, CommandFactory as _};

use crate::args::Cli;
use crate::help_groups::{GROUPS, INCIDENT_COMMANDS, INCIDENT_TITLE};

/// The column at which descriptions start. It leaves space for `members transfer-leader`.
const DESCRIPTION_COLUMN: usize = 27;
const LINE_WIDTH: usize = 100;

/// Returns the command list in the form that clap uses for help: an error that prints to stdout.
pub fn command_list_as_clap_help() -> clap::Error {
    Command::new("regent")
        .override_help(command_list())
        .try_get_matches_from(["regent", "--help"])
        .expect_err("clap returns the help as an error")
}

fn command_list() -> String {
    let (root, mut text) = (Cli::command(), String::new());
    for (title, names) in [(INCIDENT_TITLE, INCIDENT_COMMANDS)].into_iter().chain(GROUPS) {
        text.push_str(&format!("{title}:\n"));
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            describe(&mut text, command.get_name(), command);
        }
        text.push('\n');
    }
    text + "Run `regent help COMMAND` for the options and examples of a command."
}

/// Appends the entries of `command` and of its subcommands. `path` is the full name of `command`.
fn describe(text: &mut String, path: &str, command: &Command) {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let indent = DESCRIPTION_COLUMN - 1;
    let mut line = format!("{:<indent$}", format!("  {path}"));
    for word in about.split_whitespace() {
        if line.chars().count() + 1 + word.chars().count() > LINE_WIDTH {
            text.push_str(&format!("{line}\n"));
            line = " ".repeat(indent);
        }
        line.push_str(&format!(" {word}"));
    }
    text.push_str(&format!("{line}\n"));
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        describe(text, &format!("{path} {}", child.get_name()), child);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(line: &str) -> String {
        let answer = crate::help::parse(line.split(' ')).expect_err("the help is an error");
        assert_eq!(answer.exit_code(), 0, "{line}: {answer}");
        answer.to_string()
    }

    fn with_single_spaces(text: &str) -> String {
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn assert_listed(list: &str, parent_path: &str, parent: &Command) {
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let path = format!("{parent_path} {}", command.get_name());
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            assert!(!about.trim().is_empty(), "{path} has no description");
            let entry = with_single_spaces(&format!("{path} {about}"));
            assert!(list.contains(&entry), "{path} is not listed");
            assert_listed(list, &path, command);
        }
    }

    #[test]
    fn every_visible_command_is_listed_with_a_description() {
        let list = help("regent help --all");
        assert_listed(&with_single_spaces(&list), "", &Cli::command());
        assert!(list.starts_with("In an incident:\n  status "), "{list}");
        assert!(!list.contains("cli-docs"), "{list}");
        assert!(list.lines().all(|line| line.chars().count() <= LINE_WIDTH), "{list}");
        assert_eq!(help("regent -o json help --all"), list);
    }

    #[test]
    fn help_without_the_flag_shows_the_overview_or_one_command() {
        assert!(help("regent help").contains("Other commands:"));
        assert!(help("regent help members add").contains("regent members add"));
    }
}
