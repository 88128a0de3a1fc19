//! Implements `regent agent backup`, which runs on one of a service's hosts and takes or lists base
//! backups.

use std::path::PathBuf;
use std::time::Duration;

use regent_agent::{AgentConfig, BackupOutcome};
use regent_core::backup::BackupType;
use regent_core::time::WallMs;
use serde_json::json;

use super::base_backups::{self, as_json, print_warnings, summary};
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult};
use crate::render::progress;

/// Options of `agent backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent agent backup --config agent.toml                       # on the primary's host
  regent agent backup --config agent.toml --if-older-than 24h   # from a timer on every host
  regent agent backup --config agent.toml --list
  regent agent backup --config agent.toml --test                # checks the backup program
")]
pub struct AgentBackupArgs {
    /// The agent's configuration file
    #[arg(long, value_name = "AGENT.TOML")]
    config: PathBuf,
    /// Take a backup only if this instance is the primary and its newest backup is older than this,
    /// such as 24h
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse)]
    if_older_than: Option<Duration>,
    /// Type of the backup: full, differential or incremental. The default is full, unless the
    /// agent's schedule has another type and no full backup is due
    #[arg(long = "type", value_name = "TYPE", conflicts_with_all = ["list", "test"])]
    #[arg(value_parser = base_backups::parse_type)]
    kind: Option<BackupType>,
    /// List the backups instead of taking one
    #[arg(long, conflicts_with = "if_older_than")]
    list: bool,
    /// Before the backup, create a new WAL archive, or take over the archive that an earlier
    /// database with the same service name left behind
    #[arg(long, conflicts_with_all = ["if_older_than", "list"])]
    claim_archive: bool,
    /// Test that the backup program meets Regent's requirements, using small test databases and a
    /// separate archive
    #[arg(long, conflicts_with_all = ["if_older_than", "list", "claim_archive"])]
    test: bool,
}

async fn test_backup_program(context: &CommandContext, config: &AgentConfig) -> CliResult {
    if config.backup.is_none() {
        return Err(CliError::usage("the agent's configuration has no [backup] section"));
    }
    let name = format!("regent-test-{}-{}", crate::instant::now_ms(), std::process::id());
    let (left, mut stop) = (
        format!("remove the test archive {name} from the backup repository"),
        ShutdownSignals::listen()?,
    );
    let passed = std::sync::Mutex::new(Vec::new());
    let tell = |rule| {
        context.out.note(&format!("passed: {rule}"));
        passed.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(rule);
    };
    let failure = tokio::select! {
        tested = regent_agent::test_backup_program(config, &name, tell) => {
            tested.err().map(|it| CliError::refused(format!("failed: {}", it.rule)).with_cause_text(it.why))
        }
        () = stop.recv() => Some(CliError::refused("the test was interrupted")),
    };
    if let Some(failure) = failure {
        return Err(
            failure.hint(format!("see docs/backups.md for the requirements; {left}, if it exists"))
        );
    }
    let passed = passed.into_inner().unwrap_or_default();
    let page = || format!("the backup program passed all tests; {left}");
    context.out.print(|| json!({ "passed": passed, "archive": name }), page);
    Ok(())
}

pub async fn run(context: &CommandContext, args: AgentBackupArgs) -> CliResult {
    let config = super::agent::read_config(&args.config)?;
    if args.test {
        return test_backup_program(context, &config).await;
    }
    if args.list {
        let found = regent_agent::list_backups(&config).await;
        let (all, warnings) =
            found.map_err(|error| CliError::refused("cannot list the backups").caused_by(error))?;
        base_backups::print_list(context, &all, &warnings);
        return Ok(());
    }
    if args.claim_archive {
        let claimed = regent_agent::claim_archive(&config).await;
        claimed.map_err(|error| {
            CliError::refused("cannot create or take over the WAL archive").caused_by(error)
        })?;
    }
    let before =
        |age: Duration| WallMs(crate::instant::now_ms().saturating_sub(age.as_millis() as u64));
    let turning = progress::spinner(context.out, "backup");
    let requested = (args.kind, args.if_older_than.map(before));
    let show = |job: &_| turning.set_message(&base_backups::progress_text(job));
    let taken = regent_agent::back_up(&config, requested, show).await;
    drop(turning);
    let standby = format!("{} is not the primary", config.instance);
    let (backup, is_new, said) =
        match taken.map_err(|error| CliError::refused("no backup was taken").caused_by(error))? {
            BackupOutcome::NotPrimary if args.if_older_than.is_none() => {
                return Err(CliError::refused(standby).hint(
                    "use `regent database backup SERVICE`, or run this command on the primary's \
                     host; a service that follows an external primary has no primary of its own \
                     to back up",
                ));
            }
            BackupOutcome::NotPrimary => (None, false, standby),
            BackupOutcome::Recent(it) => {
                print_warnings(context, &it, &[]);
                let said = format!("skipped, because a recent backup exists: {}", summary(&it));
                (Some(as_json(&it, &[])), false, said)
            }
            BackupOutcome::New(it, warnings) => {
                print_warnings(context, &it, &warnings);
                (Some(as_json(&it, &warnings)), true, format!("backup taken: {}", summary(&it)))
            }
        };
    context.out.print(|| json!({ "taken": is_new, "backup": backup }), || said);
    Ok(())
}
