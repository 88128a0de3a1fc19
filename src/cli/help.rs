//! Lays out the help so that `regent --help` and each command's `-h` fit on one screen.
//!
//! The layout never changes how a command line is parsed. The reference page, the man pages and the
//! shell completions use the parser without this layout.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args as _, Command, CommandFactory as _, FromArgMatches as _};

use crate::args::{self, Cli};
use crate::context::GlobalOptions;
use crate::help_groups::{GROUPS, INCIDENT_COMMANDS, INCIDENT_TITLE};
use crate::{help_all, other_tools};

/// Shorter usage lines for commands whose generated usage is wider than a screen, because clap does
/// not wrap that line.
const SHORT_USAGES: [(&str, &str); 5] = [
    ("regent freeze add", WINDOW_USAGE),
    ("regent maintenance add", WINDOW_USAGE),
    ("regent simulate", "<--host-down|--zone-down|--region-down|...> <WHAT> [SERVICE]"),
    ("regent election proclaim", "--session <ID> --epoch <EPOCH> --value <VALUE> <ELECTION>"),
    ("regent bindings set", "<--service <NAME>|--tag <TAG>|...> <IDENTITY>"),
];
const WINDOW_USAGE: &str = "--until <TIME> --reason <REASON> <--all|--tag <TAG>|...>";

const MORE_HELP_HINT: &str = "\
`regent help --all` lists every command and subcommand with its description.
`regent COMMAND -h` shows a summary of a command. `regent COMMAND --help` adds examples and the
global options, such as --endpoints, --config and -o json. `regent --version` prints the version.";

const BACKUP_NOTICE: &str = "\
note: `regent backup` is an alias of `regent backup-state`. It saves the coordinators' state,
not a database. To back up a database, run `regent agent backup` on the primary's host.";
const RESTORE_NOTICE: &str = "\
note: `regent restore` is an alias of `regent restore-state`. It restores the coordinators' state,
not a database. To restore a database, use `regent database restore`.";

/// Parses a command line. As in clap, the help is returned as an error.
pub fn parse<T: Into<OsString> + Clone>(
    words: impl IntoIterator<Item = T>,
) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let matches = command()
        .try_get_matches_from(&words)
        .map_err(|error| improve_unknown_command_error(error, &words))?;
    let mut cli = Cli::from_arg_matches(&matches)?;
    if matches!(cli.command, args::Command::Backup(_) | args::Command::Restore(_)) {
        cli.notice = match typed_command(&words).as_deref() {
            Some("backup") => Some(BACKUP_NOTICE),
            Some("restore") => Some(RESTORE_NOTICE),
            _ => None,
        };
    }
    Ok(cli)
}

/// The top-level command as the user typed it, which may be an alias or an unknown word.
///
/// clap reports only the canonical name of a command. A parser that knows nothing but the global
/// options skips them and their values, and returns the next word unchanged.
fn typed_command(words: &[OsString]) -> Option<String> {
    let parser =
        GlobalOptions::augment_args(Command::new("regent")).allow_external_subcommands(true);
    let matches = parser.try_get_matches_from(words).ok()?;
    matches.subcommand_name().map(str::to_owned)
}

/// Handles two cases that clap reports as an unknown command: `help --all`, because clap's `help`
/// takes no options, and a command of another tool.
fn improve_unknown_command_error(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let unknown = match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(name))) => name.clone(),
        _ => return error,
    };
    match typed_command(words).as_deref() {
        Some("help") if unknown == "--all" => return help_all::command_list_as_clap_help(),
        Some(typed) if typed == unknown => {
            other_tools::suggest_equivalent_command(&mut error, typed)
        }
        _ => {}
    }
    error
}

fn command() -> Command {
    let root = Cli::command();
    let overview = overview(&root);
    root.help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(overview)
        .mut_args(|global| global.hide_short_help(true))
        .mut_subcommands(|verb| with_short_help("regent", verb))
}

fn overview(root: &Command) -> String {
    let mut text = format!("{INCIDENT_TITLE}:\n");
    for name in INCIDENT_COMMANDS.split(' ') {
        let about = root.find_subcommand(name).and_then(Command::get_about);
        text.push_str(&format!("  {name:<12}{}\n", about.cloned().unwrap_or_default()));
    }
    text.push_str("\nOther commands:\n");
    for (title, verbs) in GROUPS {
        text.push_str(&format!("  {title:<19}{}\n", verbs.replace(' ', ", ")));
    }
    format!("{text}\n{MORE_HELP_HINT}\n\n{}", root.get_after_help().cloned().unwrap_or_default())
}

/// Shortens the `-h` output of a command and its subcommands, so that examples appear only in
/// `--help`.
fn with_short_help(parent: &str, mut verb: Command) -> Command {
    let path = format!("{parent} {}", verb.get_name());
    if let Some((_, usage)) = SHORT_USAGES.iter().find(|(of, _)| *of == path) {
        verb = verb.override_usage(format!("{path} [OPTIONS] {usage}"));
    }
    let examples = verb.get_after_help().cloned().unwrap_or_default();
    verb.after_long_help(examples)
        .after_help("Use --help for the full help, including the global options.")
        .mut_subcommands(|verb| with_short_help(&path, verb))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(path: &str, flag: &str) -> String {
        let answer = command().term_width(100).try_get_matches_from(path.split(' ').chain([flag]));
        let answer = answer.expect_err("the help is an error");
        assert_eq!(answer.kind(), clap::error::ErrorKind::DisplayHelp, "{path}");
        answer.to_string()
    }

    fn assert_fits(text: &str) {
        assert!(text.lines().count() <= 40, "too long:\n{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 100), "too wide:\n{text}");
    }

    #[test]
    fn each_verb_is_in_exactly_one_group() {
        let groups = GROUPS.iter().map(|(_, verbs)| *verbs).chain([INCIDENT_COMMANDS]);
        let mut grouped: Vec<_> = groups.flat_map(|verbs| verbs.split(' ')).collect();
        let root = Cli::command();
        let shown = root.get_subcommands().filter(|verb| !verb.is_hide_set());
        let mut verbs: Vec<_> = shown.map(Command::get_name).collect();
        grouped.sort_unstable();
        verbs.sort_unstable();
        assert_eq!(grouped, verbs);
    }

    #[test]
    fn the_overview_fits_one_screen() {
        for flag in ["-h", "--help"] {
            let text = help("regent", flag);
            assert_fits(&text);
            assert!(text.contains("In an incident:\n  status "), "{text}");
            assert!(text.contains("regent help --all"), "{text}");
            let incident = text.lines().skip_while(|line| !line.starts_with(INCIDENT_TITLE));
            let line_count = incident.skip(1).take_while(|line| !line.is_empty()).count();
            assert_eq!(
                line_count,
                INCIDENT_COMMANDS.split(' ').count(),
                "a description wraps:\n{text}"
            );
        }
    }

    #[test]
    fn only_the_aliases_backup_and_restore_get_a_notice() {
        for (line, notice) in [
            ("regent backup -o file", Some(BACKUP_NOTICE)),
            ("regent -v --timeout 5s backup -f file", Some(BACKUP_NOTICE)),
            ("regent restore --config c --from file", Some(RESTORE_NOTICE)),
            ("regent --cert backup backup-state -f backup", None),
            ("regent restore-state --config c --from restore", None),
            ("regent agent backup --config c", None),
        ] {
            assert_eq!(parse(line.split(' ')).expect(line).notice, notice, "{line}");
        }
    }

    fn check_verbs(path: &str, parent: &Command) {
        for verb in parent.get_subcommands() {
            let path = format!("{path} {}", verb.get_name());
            let short = help(&path, "-h");
            assert_fits(&short);
            assert!(!short.contains("Global options:"), "{short}");
            assert!(help(&path, "--help").contains("Global options:"), "{path}");
            check_verbs(&path, verb);
        }
    }

    #[test]
    fn the_short_help_of_each_verb_fits_one_screen_and_the_long_help_has_the_rest() {
        check_verbs("regent", &Cli::command());
        assert!(help("regent evacuate", "--help").contains("Examples:"));
    }
}
