//! Suggests the equivalent Regent command to users who type a command of `patronictl` or
//! `kubectl cnpg`.
//!
//! For an unknown command, clap suggests one with a similar spelling, such as `restore` for
//! `history`. That is misleading during an incident, so this module suggests the command with the
//! same purpose instead. It only changes the error message, and never runs the suggested command.
//! The entries for Patroni follow the table in `docs/patroni.md`.

use clap::error::{ContextKind, ContextValue};

const PATRONI: &str = "patronictl";
const CNPG: &str = "kubectl cnpg";

/// Each entry has the name of another tool, its commands (separated by spaces), and the equivalent
/// in Regent.
#[rustfmt::skip]
const EQUIVALENTS: &[(&str, &str, &str)] = &[
    (PATRONI, "list topology", "Use `regent status`, or `regent status SERVICE` for one service"),
    (PATRONI, "history", "Use `regent operations list SERVICE --kind failover,switchover`"),
    (PATRONI, "show-config", "Use `regent services show SERVICE -o toml`"),
    (PATRONI, "edit-config",
        "Edit the service's declaration file, then run `regent services apply -f FILE`"),
    (PATRONI, "dsn", "Use `regent routes export SERVICE --format libpq`"),
    (PATRONI, "query", PSQL_ADVICE),
    (PATRONI, "flush",
        "To cancel a scheduled switchover, find its ID with `regent maintenance list`,\n\
         then run `regent maintenance remove ID --reason TEXT`"),
    (PATRONI, "remove", "To delete a service, use `regent services delete SERVICE --yes`"),
    (PATRONI, "version",
        "Use `regent --version` for this program, or `regent status --nodes` for the coordinators"),
    (PATRONI, "promote-cluster",
        "To promote a service that follows an external primary, use\n\
         `regent takeover SERVICE --reason TEXT`"),
    (PATRONI, "demote-cluster",
        "A service that has had a primary cannot follow an external primary again.\n\
         Declare a new service with policy.follow, then run `regent services apply -f FILE`"),
    (CNPG, "promote",
        "Use `regent switchover SERVICE --to INSTANCE --reason TEXT --wait`.\n\
         If the primary is down, use `regent failover SERVICE --to INSTANCE --reason TEXT --yes`"),
    (CNPG, "psql", PSQL_ADVICE),
    (CNPG, "destroy",
        "To clone a standby again, use `regent reinit SERVICE INSTANCE --reason TEXT --yes`.\n\
         To remove an instance, see `regent instances remove --help`"),
    (CNPG, "fencing",
        "Regent fences the old primary automatically during a failover.\n\
         `regent explain SERVICE` shows the current state"),
    (CNPG, "certificate", "For Regent's own TLS certificates, see `regent pki issue --help`"),
    (CNPG, "install", "To install Regent on hosts, see `regent deploy --help`"),
    (CNPG, "snapshot", "To take a base backup, use `regent database backup SERVICE`"),
    (CNPG, "hibernate logs pgbench fio pgadmin4 publication subscription",
        "Regent has no equivalent command. `regent help --all` lists all commands"),
];
const PSQL_ADVICE: &str =
    "Run psql with the connection string from `regent routes export SERVICE --format libpq`";

/// Replaces clap's suggestion in `error` if the unknown command `name` belongs to another tool.
pub fn suggest_equivalent_command(error: &mut clap::Error, name: &str) {
    let entry = EQUIVALENTS.iter().find(|(_, names, _)| names.split(' ').any(|it| it == name));
    let Some((tool, _, advice)) = entry else { return };
    // The indentation aligns each line with the text after clap's "  tip: ".
    let tip = format!("'{name}' is a {tool} command.\n{advice}").replace('\n', "\n       ");
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::help::parse;

    fn usage_error(line: &str) -> String {
        let error = parse(line.split(' ')).expect_err(line);
        assert_eq!(error.exit_code(), 2, "{line}");
        error.to_string()
    }

    #[test]
    fn a_command_of_another_tool_fails_and_suggests_the_equivalent() {
        for (tool, names, advice) in EQUIVALENTS {
            for name in names.split(' ') {
                for options in ["", "-o json ", "-v --endpoints=a:1 --config status "] {
                    let text = usage_error(&format!("regent {options}{name} orders --force"));
                    assert!(text.contains(&format!("'{name}' is a {tool} command")), "{text}");
                    assert!(advice.lines().all(|line| text.contains(line)), "{text}");
                    assert!(!text.contains("similar"), "{text}");
                }
            }
        }
    }

    #[test]
    fn every_suggested_command_parses() {
        for (_, names, advice) in EQUIVALENTS {
            let commands: Vec<_> = advice.split('`').skip(1).step_by(2).collect();
            assert!(!commands.is_empty(), "{names}");
            for command in commands {
                let words = command.split(' ').map(|word| match word {
                    "SERVICE" => "orders",
                    "INSTANCE" => "pg2",
                    "ID" => "7",
                    word => word,
                });
                // clap returns the help and the version as errors that go to stdout.
                if let Err(error) = parse(words) {
                    assert!(!error.use_stderr(), "{command}: {error}");
                }
            }
        }
    }

    #[test]
    fn typing_mistakes_and_unknown_subcommands_keep_the_usual_error() {
        assert!(usage_error("regent statsu").contains("'status'"));
        assert!(!usage_error("regent members history").contains(PATRONI));
    }
}
