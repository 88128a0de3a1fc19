//! Defines the top level of the `regent` command line: the global options and the list of commands.
//! Each command's own options are defined in its module.

use clap::{Parser, Subcommand};

use crate::command;
use crate::context::GlobalOptions;

const AFTER_HELP: &str = "\
Exit codes: 0 success, 1 refused or failed, 2 usage error, 3 unreachable, 4 internal error.

Try it:
  regent demo                                watch a failover that loses no rows (about 20 s)
  regent lab up --dir /tmp/lab               start coordinators and PostgreSQL on this machine
  regent lab exec --dir /tmp/lab -- status   run any command against that test cluster
";

/// PostgreSQL high availability: automatic failover, fencing of the old primary, client routing.
#[derive(Debug, Parser)]
#[command(name = "regent", version = regent_rpc::release::version())]
#[command(after_help = AFTER_HELP, max_term_width = 100)]
#[command(propagate_version = true, subcommand_required = true, arg_required_else_help = true)]
pub struct Cli {
    /// Options that every verb understands.
    #[command(flatten)]
    pub globals: GlobalOptions,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
    /// A note for stderr, printed before the command runs.
    #[arg(skip)]
    pub notice: Option<&'static str>,
}

/// The verbs.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a coordinator
    Server(command::server::ServerArgs),
    /// Run the agent that manages one database instance
    Agent(command::agent::AgentArgs),
    /// Run or test a driver (adapter for a database other than PostgreSQL)
    #[command(subcommand)]
    Driver(command::driver::DriverCommand),
    /// Show whether each service accepts writes and, if not, why and what to do
    Status(command::status::StatusArgs),
    /// Serve the web console for services, operations and approval requests
    Console(command::console::ConsoleArgs),
    /// Check for problems that would prevent a failover or a restore, or write a support bundle
    Doctor(command::doctor::DoctorArgs),
    /// Write a draft post-mortem of a failover or another operation
    Report(command::report::ReportArgs),
    /// Test notification receivers, and show undelivered notifications
    #[command(subcommand)]
    Notify(command::notify::NotifyCommand),
    /// Wait until all coordinators and the given services' instances are ready
    Wait(command::wait::WaitArgs),
    /// Create, change, show and delete services (a primary and its standbys)
    #[command(subcommand)]
    Services(command::services::ServicesCommand),
    /// Add, remove and replace instances of a service
    #[command(subcommand)]
    Instances(command::instances::InstancesCommand),
    /// Restart PostgreSQL on the instances of a service, one at a time
    Restart(command::work::RestartArgs),
    /// Reload the PostgreSQL configuration files of a service
    Reload(command::work::ReloadArgs),
    /// Reinitialize a standby: replace its data with a new clone
    Reinit(command::work::ReinitArgs),
    /// Back up a service, or run a point-in-time recovery or a major PostgreSQL upgrade
    #[command(subcommand)]
    Database(command::database::DatabaseCommand),
    /// Compare data between a primary and its standbys, or active-active sites
    Verify(command::verify::VerifyArgs),
    /// Stop the primary cleanly and promote a standby, without losing commits
    Switchover(command::role_change::SwitchoverArgs),
    /// Promote a standby because the primary has failed or is unreachable
    Failover(command::role_change::FailoverArgs),
    /// Promote a service that replicates from an external primary
    Takeover(command::takeover::TakeoverArgs),
    /// Move the primaries of all services out of a region or a zone
    Evacuate(command::evacuate::EvacuateArgs),
    /// Move primaries back to where they were before an evacuation
    Failback(command::evacuate::FailbackArgs),
    /// Show, approve or abort evacuations and failbacks
    #[command(subcommand)]
    Moves(command::evacuate::moves::MovesCommand),
    /// List, show or abort operations such as failovers, restarts and restores
    #[command(subcommand)]
    Operations(command::operations::OperationsCommand),
    /// Show a service's state in detail, what Regent would do, and what prevents it
    Explain(command::explain::ExplainArgs),
    /// Show where clients are routed, or print a load balancer configuration
    Routes(Box<command::routes::RoutesArgs>),
    /// Notify HAProxy of a new primary without waiting for its health checks
    HaproxySync(command::haproxy_sync::HaproxySyncArgs),
    /// Pause PgBouncer while there is no primary, and resume it on the new one
    PgbouncerSync(command::pgbouncer_sync::PgbouncerSyncArgs),
    /// List and show approval requests for failovers and other risky actions
    #[command(subcommand)]
    Approvals(command::approvals::ApprovalsSubcommand),
    /// Approve a request, such as a failover that may lose commits
    Approve(command::approvals::ApproveArgs),
    /// Deny an approval request
    Deny(command::approvals::VoteArgs),
    /// Turn off automatic failover, for example to stop agents or coordinators
    Pause(command::pause::PauseArgs),
    /// Turn automatic failover back on after a pause
    Resume(command::pause::PauseArgs),
    /// Manage change freezes, during which a failover waits for approval
    #[command(subcommand)]
    Freeze(command::windows::TimeWindowsCommand),
    /// Exclude planned downtime from error budgets; list or cancel scheduled switchovers
    #[command(subcommand)]
    Maintenance(command::windows::TimeWindowsCommand),
    /// Show what would happen after a failure, without changing anything
    Simulate(command::simulate::SimulateArgs),
    /// Run and schedule disaster recovery drills, and show their reports
    #[command(subcommand)]
    Drill(command::drill::DrillCommand),
    /// Set RTO, RPO and availability targets, and compare outages with them
    #[command(subcommand, name = "slo", alias = "recovery")]
    Recovery(command::recovery::SloCommand),
    /// Manage active-active replication: which of two sites writes which rows
    #[command(subcommand)]
    Partitions(command::partitions::PartitionsCommand),
    /// Run and watch leader elections for your own applications
    #[command(subcommand)]
    Election(command::election::ElectionCommand),
    /// List, add and remove coordinators
    #[command(subcommand)]
    Members(command::members::MembersCommand),
    /// Back up the coordinators' state (for a database, use `agent backup`)
    #[command(name = "backup-state", alias = "backup")]
    Backup(command::backup::BackupArgs),
    /// Restore the coordinators' state (for a database, use `database restore`)
    #[command(name = "restore-state", alias = "restore")]
    Restore(command::restore::RestoreCoordinatorsArgs),
    /// Recover the coordinators after a majority of them is permanently lost
    #[command(name = "recover-quorum", alias = "recover")]
    Recover(command::recover::RecoverArgs),
    /// Restrict an identity's access to specific services and elections
    #[command(subcommand)]
    Bindings(command::access::AccessCommand),
    /// Show whether an identity has a permission on a resource, and why
    Can(command::access::PermissionCheckArgs),
    /// Read, verify and export the audit log
    #[command(subcommand)]
    Audit(command::audit::AuditCommand),
    /// Generate certificates, configuration and systemd units for a new cluster
    Deploy(command::deploy::DeployHostsArgs),
    /// Create and renew TLS certificates, if you have no CA of your own
    #[command(subcommand)]
    Pki(command::pki::PkiCommand),
    /// Run benchmarks, such as failover time and coordinator throughput
    #[command(subcommand)]
    Bench(command::bench::BenchCommand),
    /// Run consistency tests against your own cluster, and write a report
    Selftest(command::selftest::SelftestArgs),
    /// Run a complete test cluster (a lab) on this machine
    #[command(subcommand)]
    Lab(command::lab::LabCommand),
    /// Demonstrate a failover on this machine, in about 20 seconds
    Demo(command::demo::DemoArgs),
    /// Print a shell completion script
    Completions(command::completions::CompletionsArgs),
    /// Commands for Regent's own build and containers
    #[command(subcommand, hide = true)]
    Internal(command::internal::InternalCommand),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::{OutputFormat, OutputOption};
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
            assert_eq!(cli.globals.output.format(), OutputFormat::Json);
        }
    }

    #[test]
    fn the_backup_verb_takes_a_file_or_a_format_as_o_and_no_other_verb_takes_a_file() {
        let file = Cli::try_parse_from(["regent", "backup", "-o", "x.backup"]).expect("a file");
        assert_eq!(file.globals.output, OutputOption::File("x.backup".into()));
        let format = Cli::try_parse_from(["regent", "backup", "--file", "x", "-o", "json"]);
        assert_eq!(format.expect("a format").globals.output.format(), OutputFormat::Json);
        assert!(Cli::try_parse_from(["regent", "status", "-o", "x.backup"]).is_err());
    }

    #[test]
    fn a_node_reads_its_own_configuration_not_the_clients() {
        let cli = Cli::try_parse_from(["regent", "server", "--config", "node.toml"]);
        assert!(matches!(cli.expect("it parses").command, Command::Server(_)));
        assert!(Cli::try_parse_from(["regent", "server"]).is_err(), "it is needed");
    }

    #[test]
    fn set_timing_does_not_mistake_the_clients_file_for_a_coordinators() {
        use crate::command::members::MembersCommand;

        let command = parsed("--config client.toml members set-timing --profile wan");
        let Command::Members(MembersCommand::SetTiming(to)) = command else {
            panic!("{command:?}")
        };
        assert_eq!(to.node_config, None);

        let line = "regent --config client.toml members set-timing --node-config node.toml";
        let cli = Cli::try_parse_from(line.split(' ')).expect("it parses");
        assert_eq!(cli.globals.config, Some("client.toml".into()));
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
        use command::approvals::ApprovalsSubcommand::{Approve, Deny, Verb};
        let vote = |verb: &str| parsed(&format!("approvals {verb} orders 7 --reason r"));
        assert!(matches!(vote("approve"), Command::Approvals(Approve(_))));
        assert!(matches!(vote("deny"), Command::Approvals(Deny(_))));
        assert!(matches!(vote("withdraw"), Command::Approvals(Verb(_))));
    }
}
