//! The command line of `regent`: global options and the list of verbs. The options of a verb stand
//! in the verb's own file.

use clap::{Parser, Subcommand};

use crate::command;
use crate::context::Globals;

const AFTER_HELP: &str = "\
Exit codes: 0 done, 1 refused, 2 usage, 3 unreachable, 4 internal.

Try it:
  regent demo                                  a database that loses its primary, and no row; 60 s
  regent lab up --dir /tmp/lab                 nodes and PostgreSQL on this machine
  regent lab exec --dir /tmp/lab -- status     any verb, with the lab's own identity
";

/// Decide which instance is primary, prove that no other one is, and route clients to it.
#[derive(Debug, Parser)]
#[command(name = "regent", version = regent_rpc::release::version())]
#[command(after_help = AFTER_HELP, max_term_width = 100)]
#[command(propagate_version = true, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// Options that every verb understands.
    #[command(flatten)]
    pub globals: Globals,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The verbs.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a coordinator node
    Server(command::server::Args),
    /// Run the sidecar of a database instance
    Agent(command::agent::Args),
    /// Run the driver for Valkey and Redis, or check a driver for another engine
    #[command(subcommand)]
    Driver(command::driver::Verb),
    /// Show whether each service takes writes, why not, and what to do
    Status(command::status::Args),
    /// Serve a web page of all services, their operations and their approval requests
    Console(command::console::Args),
    /// Find what would stop a failover or a restore now
    Doctor(command::doctor::Args),
    /// Draft the post-mortem of an operation
    Report(command::report::Args),
    /// Test the receivers of notifications, and show what awaits delivery
    #[command(subcommand)]
    Notify(command::notify::Verb),
    /// Wait until all nodes, and all instances of some services, do their part
    Wait(command::wait::Args),
    /// Declare, show and watch services
    #[command(subcommand)]
    Services(command::services::Verb),
    /// Add, remove and replace instances of a service
    #[command(subcommand)]
    Instances(command::instances::Verb),
    /// Restart PostgreSQL, one instance after the other
    Restart(command::work::Restart),
    /// Have PostgreSQL read its configuration files
    Reload(command::work::Reload),
    /// Replace the data of a standby with a new clone
    Reinit(command::work::Reinit),
    /// Run a point-in-time recovery of a service, or a major upgrade of its PostgreSQL
    #[command(subcommand)]
    Database(command::database::Verb),
    /// Compare the data of a primary with its standbys, or the two sites of a pair
    Verify(command::verify::Args),
    /// Make another instance primary, with an orderly stop of the old one
    Switchover(command::role_change::Switchover),
    /// Make another instance primary, because the old one is gone
    Failover(command::role_change::Failover),
    /// Give a service that follows an outside primary a primary of its own
    Takeover(command::takeover::Args),
    /// Move the primaries of all services out of a region or a zone
    Evacuate(command::evacuate::Evacuate),
    /// Move home what an evacuation took away
    Failback(command::evacuate::Failback),
    /// Show evacuations and failbacks, approve one, or abort one
    #[command(subcommand)]
    Moves(command::evacuate::moves::Verb),
    /// Show what is going on: operations of all kinds. Or abort one
    #[command(subcommand)]
    Operations(command::operations::Verb),
    /// Show what the leader knows of a service, what it would do, and what prevents it
    Explain(command::explain::Args),
    /// Show where clients are sent, or print the configuration of a load balancer
    Routes(Box<command::routes::Args>),
    /// Tell a HAProxy of each new primary at once, in addition to its own checks
    HaproxySync(command::haproxy_sync::Args),
    /// Pause a PgBouncer while no instance takes writes, and resume it at the new primary
    PgbouncerSync(command::pgbouncer_sync::Args),
    /// List and show approval requests
    #[command(subcommand)]
    Approvals(command::approvals::VerbOrVote),
    /// Approve a request, such as a failover that may lose commits
    Approve(command::approvals::Approve),
    /// Deny an approval request
    Deny(command::approvals::VoteArgs),
    /// Turn off automatic failover, so that agents and coordinators can be stopped for maintenance
    Pause(command::pause::Args),
    /// End a pause
    Resume(command::pause::Args),
    /// Set times in which Regent asks approvers instead of failing over
    #[command(subcommand)]
    Freeze(command::windows::Verb),
    /// Mark planned stops, which use no error budget; list and cancel scheduled switchovers
    #[command(subcommand)]
    Maintenance(command::windows::Verb),
    /// Show what would happen after a failure, and change nothing
    Simulate(command::simulate::Args),
    /// Rehearse a disaster, and show the reports
    #[command(subcommand)]
    Drill(command::drill::Verb),
    /// Set the RTO, RPO and availability targets of tiers, and show outages against them
    #[command(subcommand, name = "slo", alias = "recovery")]
    Recovery(command::recovery::Verb),
    /// Check a schema for writes in two sites; list, add and move its partitions
    #[command(subcommand)]
    Partitions(command::partitions::Verb),
    /// Campaign for a lease, hold it, or watch its holder
    #[command(subcommand)]
    Election(command::election::Verb),
    /// Change which nodes make up the cluster
    #[command(subcommand)]
    Members(command::members::Verb),
    /// Save the coordinators' state to a file. For a database, see `agent backup`
    #[command(name = "backup-state", alias = "backup")]
    Backup(command::backup::Args),
    /// Start new coordinators from a saved state. For a database, see `database restore`
    #[command(name = "restore-state", alias = "restore")]
    Restore(command::restore::Args),
    /// Bring back coordinators that have lost their quorum for good
    #[command(name = "recover-quorum", alias = "recover")]
    Recover(command::recover::Args),
    /// Limit identities to services and elections
    #[command(subcommand)]
    Bindings(command::access::Verb),
    /// Say whether an identity has a right on a resource, and why
    Can(command::access::Can),
    /// Read, verify and export the audit chain
    #[command(subcommand)]
    Audit(command::audit::Verb),
    /// Write the certificates, configuration files and units for the hosts of a new cluster
    Deploy(command::deploy::Args),
    /// Make and renew certificates, if you have no certificate authority of your own
    #[command(subcommand)]
    Pki(command::pki::Verb),
    /// Measure a cluster
    #[command(subcommand)]
    Bench(command::bench::Verb),
    /// Test your own cluster with recorded histories and checkers, and write a report
    Selftest(command::selftest::Args),
    /// Run a whole test cluster on this machine
    #[command(subcommand)]
    Lab(command::lab::Verb),
    /// Show in a minute what Regent does
    Demo(command::demo::Args),
    /// Print a completion script for a shell
    Completions(command::completions::Args),
    /// For Regent's own build
    #[command(subcommand, hide = true)]
    Internal(command::internal::Verb),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::{Destination, Format};
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent_in_every_verb() {
        Cli::command().debug_assert();
    }

    /// Every command line in the help of a verb, without what a shell would do with it.
    fn examples(verb: &clap::Command, found: &mut Vec<String>) {
        let help = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
        for line in help.lines().filter_map(|line| line.strip_prefix("  regent ")) {
            // What follows three spaces is a remark; what follows `|` or `>` is another program.
            let line = line.split("   ").next().unwrap_or_default();
            let line = line.split(['|', '>']).next().unwrap_or_default();
            found.push(format!("regent {}", line.trim()));
        }
        verb.get_subcommands().for_each(|verb| examples(verb, found));
    }

    #[test]
    fn every_command_that_a_problem_suggests_parses() {
        let sentences = include_str!("../core/reason/english.txt").lines();
        let steps =
            sentences.filter(|it| it.starts_with("next_")).map(|it| it.trim_end_matches('"'));
        let lines = steps.flat_map(|step| step.split("regent ").skip(1));
        let lines = Vec::from_iter(lines.filter_map(|rest| rest.split('`').next()));
        assert!(lines.len() > 30, "{lines:?}");
        for line in lines {
            let line = line.replace("{options}", " --override-freeze").replace("{id}", "7");
            let line = format!("regent {}", line.replace("ROLE", "agent").replace(['{', '}'], ""));
            if let Err(error) = Cli::try_parse_from(line.split(' ')) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn every_example_in_the_help_is_a_command_line_that_parses() {
        let mut found = Vec::new();
        examples(&Cli::command(), &mut found);
        assert!(found.len() > 20, "{found:?}");
        for line in found {
            // A shell takes what stands between quotes as one word.
            let words = line.split('\'').enumerate().flat_map(|(at, part)| {
                let quoted = at % 2 == 1;
                if quoted { vec![part] } else { part.split_whitespace().collect() }
            });
            let parsed = Cli::try_parse_from(words);
            assert!(
                parsed.is_ok(),
                "{line}: {}",
                parsed.err().map(|e| e.to_string()).unwrap_or_default()
            );
        }
    }

    #[test]
    fn a_global_option_is_understood_before_and_after_the_verb() {
        let before = Cli::try_parse_from(["regent", "-o", "json", "members", "list"]);
        let after = Cli::try_parse_from(["regent", "members", "list", "-o", "json"]);
        for cli in [before, after] {
            let cli = cli.expect("it parses");
            assert_eq!(cli.globals.output.format(), Format::Json);
        }
    }

    #[test]
    fn the_backup_verb_takes_a_file_or_a_format_as_o_and_no_other_verb_takes_a_file() {
        let file = Cli::try_parse_from(["regent", "backup", "-o", "x.backup"]).expect("a file");
        assert_eq!(file.globals.output, Destination::File("x.backup".into()));
        let format = Cli::try_parse_from(["regent", "backup", "--file", "x", "-o", "json"]);
        assert_eq!(format.expect("a format").globals.output.format(), Format::Json);
        assert!(Cli::try_parse_from(["regent", "status", "-o", "x.backup"]).is_err());
    }

    #[test]
    fn a_node_reads_its_own_configuration_not_the_clients() {
        let cli = Cli::try_parse_from(["regent", "server", "--config", "node.toml"]);
        assert!(matches!(cli.expect("it parses").command, Command::Server(_)));
        assert!(Cli::try_parse_from(["regent", "server"]).is_err(), "it is needed");
    }

    fn parsed(line: &str) -> Command {
        Cli::try_parse_from(format!("regent {line}").split(' ')).expect(line).command
    }

    #[test]
    fn an_old_name_means_the_same_as_its_new_name() {
        let weekly = "freeze add --all @ sat --from 1:00 --until 2:00 --time-zone UTC --reason r";
        for (line, old, new) in [
            ("@ -o file", "backup", "backup-state"),
            ("@ --config c --from file", "restore", "restore-state"),
            ("@ --config c", "recover", "recover-quorum"),
            ("@ report --days 7", "recovery", "slo"),
            ("backup-state -f file @", "--force", "--overwrite"),
            ("pki init --dir d @", "--force", "--overwrite"),
            ("pki issue --dir d node 1 @", "--force", "--overwrite"),
            ("evacuate --region eu --dry-run @ us", "--to", "--to-region"),
            ("evacuate --region eu --dry-run @", "--forced", "--allow-failover"),
            ("evacuate --region eu --dry-run --forced @", "--override", "--override-freeze"),
            ("switchover orders --reason r @", "--override", "--override-freeze"),
            ("failover orders --reason r @", "--override", "--override-freeze"),
            ("services @ orders --reason r", "release", "unquarantine"),
            ("members @ 57 --replaces 3", "promote", "make-voter"),
            ("simulate orders @ pg1,pg2", "--kill", "--host-down"),
            (weekly, "--days", "--weekdays"),
        ] {
            let [old, new] = [old, new].map(|name| parsed(&line.replace('@', name)));
            assert_eq!(format!("{old:?}"), format!("{new:?}"));
        }
    }

    #[test]
    fn votes_are_understood_under_approvals_too() {
        use command::approvals::VerbOrVote::{Approve, Deny, Verb};
        let vote = |verb: &str| parsed(&format!("approvals {verb} orders 7 --reason r"));
        assert!(matches!(vote("approve"), Command::Approvals(Approve(_))));
        assert!(matches!(vote("deny"), Command::Approvals(Deny(_))));
        assert!(matches!(vote("withdraw"), Command::Approvals(Verb(_))));
    }
}
