//! Implements `regent agent backup`, which runs on one of a service's hosts and takes or lists base
//! backups.

use std::path::PathBuf;
use std::time::Duration;

use regent_agent::{AgentConfig, BackupOutcome};
use regent_core::time::WallMs;
use regent_engine::postgres::{ArchivedBackup, BackupListing};
use serde_json::{Value, json};

use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult};
use crate::render::{progress, text};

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

fn as_json(it: &ArchivedBackup) -> Value {
    json!({
        "id": it.id, "ended": text::timestamp(it.finished_at.0), "version": it.version, "bytes": it.bytes,
        "damage": it.damage, "warnings": it.warnings,
    })
}

fn backup_summary(it: &ArchivedBackup) -> String {
    format!(
        "{} (finished {}): PostgreSQL {}, {} MiB{}",
        it.id,
        text::timestamp_to_second(it.finished_at.0),
        it.version,
        it.bytes >> 20,
        it.damage.as_ref().map(|damage| format!(", DAMAGED: {damage}")).unwrap_or_default()
    )
}

/// Prints the backup program's warnings, and a warning if the backup is damaged.
fn print_warnings(context: &CommandContext, backup: &ArchivedBackup) {
    for warning in &backup.warnings {
        context.out.note(&format!("warning from the backup program: {warning}"));
    }
    if let Some(damage) = backup.damage_description() {
        context.out.note(&format!(
            "warning: {damage}; restores use an undamaged backup instead. See `regent doctor`"
        ));
    }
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
        let found = regent_agent::list_backups_with_warnings(&config).await;
        let BackupListing { backups: all, warnings } =
            found.map_err(|error| CliError::refused("cannot list the backups").caused_by(error))?;
        warnings.iter().for_each(|warning| context.out.note(&format!("warning: {warning}")));
        let one = |(it, leads): &(ArchivedBackup, bool)| {
            json!({
                "backup": as_json(it),
                "is_current": leads,
            })
        };
        let page = || {
            let old =
                |leads: bool| if leads { "" } else { " (not in the history of the current data)" };
            let lines: Vec<_> =
                all.iter().map(|(it, leads)| backup_summary(it) + old(*leads)).collect();
            if lines.is_empty() { "there are no backups".to_owned() } else { lines.join("\n") }
        };
        context.out.print(|| all.iter().map(one).collect(), page);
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
    let taken = regent_agent::back_up(&config, args.if_older_than.map(before)).await;
    drop(turning);
    if let Ok(BackupOutcome::New(backup) | BackupOutcome::Recent(backup)) = &taken {
        print_warnings(context, backup);
    }
    let standby = format!("{} is not the primary", config.instance);
    let (backup, is_new, said) =
        match taken.map_err(|error| CliError::refused("no backup was taken").caused_by(error))? {
            BackupOutcome::NotPrimary if args.if_older_than.is_none() => {
                return Err(CliError::refused(standby).hint(
                    "run this command on the primary's host; a service that follows an \
                         external primary has no primary of its own to back up",
                ));
            }
            BackupOutcome::NotPrimary => (None, false, standby),
            BackupOutcome::Recent(it) => (
                Some(as_json(&it)),
                false,
                format!("skipped, because a recent backup exists: {}", backup_summary(&it)),
            ),
            BackupOutcome::New(it) => {
                (Some(as_json(&it)), true, format!("backup taken: {}", backup_summary(&it)))
            }
        };
    context.out.print(|| json!({ "taken": is_new, "backup": backup }), || said);
    Ok(())
}
