//! Calls the implementation of the parsed command.

use futures::future::BoxFuture;

use crate::args::Command;
use crate::command::approvals::ApprovalsSubcommand;
use crate::command::{
    access, agent, approvals, audit, backup, bench, completions, console, database, demo, deploy,
    doctor, drill, driver, election, evacuate, explain, haproxy_sync, instances, internal, lab,
    members, notify, operations, partitions, pause, pgbouncer_sync, pki, recover, recovery, report,
    restore, role_change, routes, server, services, simulate, status, takeover, verify, wait,
    windows, work,
};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::OutputFormat;

/// Runs a command. The future is boxed because `lab exec` calls this function recursively.
pub fn dispatch(context: &CommandContext, command: Command) -> BoxFuture<'_, CliResult> {
    Box::pin(async move {
        let prints_toml = matches!(
            command,
            Command::Services(services::ServicesCommand::Show { .. })
                | Command::Lab(lab::LabCommand::Exec(_))
        );
        if context.out.format == OutputFormat::Toml && !prints_toml {
            return Err(
                CliError::usage("only `regent services show` supports -o toml").hint("use -o json")
            );
        }
        match command {
            Command::Server(args) => server::run(context, args).await,
            Command::Agent(args) => agent::run(context, args).await,
            Command::Driver(verb) => driver::run(context, verb).await,
            Command::Status(args) => status::run(context, args).await,
            Command::Console(args) => console::run(context, args).await,
            Command::Doctor(args) => doctor::run(context, args).await,
            Command::Report(args) => report::run(context, args).await,
            Command::Notify(verb) => notify::run(context, verb).await,
            Command::Wait(args) => wait::run(context, args).await,
            Command::Services(verb) => services::run(context, verb).await,
            Command::Instances(verb) => instances::run(context, verb).await,
            Command::Restart(args) => work::restart(context, args).await,
            Command::Reload(args) => work::reload(context, args).await,
            Command::Reinit(args) => work::reinit(context, args).await,
            Command::Database(verb) => database::run(context, verb).await,
            Command::Verify(args) => verify::run(context, args).await,
            Command::Switchover(args) => role_change::switchover(context, args).await,
            Command::Takeover(args) => takeover::run(context, args).await,
            Command::Failover(args) => role_change::failover(context, args).await,
            Command::Evacuate(args) => evacuate::evacuate(context, args).await,
            Command::Failback(args) => evacuate::failback(context, args).await,
            Command::Moves(verb) => evacuate::moves::run(context, verb).await,
            Command::Operations(verb) => operations::run(context, verb).await,
            Command::Explain(args) => explain::run(context, args).await,
            Command::Routes(args) => routes::run(context, *args).await,
            Command::HaproxySync(args) => haproxy_sync::run(context, args).await,
            Command::PgbouncerSync(args) => pgbouncer_sync::run(context, args).await,
            Command::Approvals(ApprovalsSubcommand::Verb(verb)) => {
                approvals::run(context, verb).await
            }
            Command::Approve(args) | Command::Approvals(ApprovalsSubcommand::Approve(args)) => {
                approvals::approve(context, args).await
            }
            Command::Deny(args) | Command::Approvals(ApprovalsSubcommand::Deny(args)) => {
                approvals::deny(context, args).await
            }
            Command::Pause(args) => pause::pause(context, args).await,
            Command::Resume(args) => pause::resume(context, args).await,
            Command::Freeze(verb) => windows::run(context, "freeze", verb).await,
            Command::Maintenance(verb) => windows::run(context, "maintenance", verb).await,
            Command::Simulate(args) => simulate::run(context, args).await,
            Command::Drill(verb) => drill::run(context, verb).await,
            Command::Recovery(verb) => recovery::run(context, verb).await,
            Command::Partitions(verb) => partitions::run(context, verb).await,
            Command::Election(verb) => election::run(context, verb).await,
            Command::Members(verb) => members::run(context, verb).await,
            Command::Backup(args) => backup::run(context, args).await,
            Command::Restore(args) => restore::run(context, args).await,
            Command::Recover(args) => recover::run(context, args).await,
            Command::Bindings(verb) => access::run(context, verb).await,
            Command::Can(args) => access::check_permission(context, args).await,
            Command::Audit(verb) => audit::run(context, verb).await,
            Command::Deploy(args) => deploy::run(context, args),
            Command::Pki(verb) => pki::run(context, verb).await,
            Command::Bench(verb) => bench::run(context, verb).await,
            Command::Selftest(args) => crate::command::selftest::run(context, args).await,
            Command::Lab(verb) => lab::run(context, verb, exec_in_lab).await,
            Command::Demo(args) if args.console => console::demo(context, args).await,
            Command::Demo(args) => demo::run(context, args).await,
            Command::Completions(args) => completions::run(context, &args),
            Command::Internal(verb @ internal::InternalCommand::Install { stay: true, .. }) => {
                internal::run_and_wait_for_signal(context, &verb).await
            }
            Command::Internal(verb) => internal::run(context, &verb),
        }
    })
}

/// Implements `regent lab exec`, which runs another command against a local test cluster.
fn exec_in_lab(context: &CommandContext, args: lab::LabExecArgs) -> BoxFuture<'_, CliResult> {
    Box::pin(async move {
        // Report a missing test cluster before any error in the inner command.
        lab::open(&args.dir)?;
        let words = std::iter::once("regent".to_owned()).chain(args.verb.clone());
        let cli = match crate::help::parse(words) {
            Ok(cli) => cli,
            // clap returns help and version output as errors, but they are not failures.
            Err(answer) if !answer.use_stderr() => {
                return answer.print().or_internal(|| "cannot print the help".to_owned());
            }
            Err(error) => {
                let why = error.to_string().trim().to_owned();
                return Err(CliError::usage("cannot run this command").with_cause_text(why));
            }
        };
        let context = CommandContext::new(args.global_options(context, cli.globals)?);
        if let Some(notice) = cli.notice {
            context.out.note(notice);
        }
        dispatch(&context, cli.command).await
    })
}
