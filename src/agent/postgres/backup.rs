//! Takes backups on the primary, either for `regent agent backup` or on the schedule set by
//! `backup.every_ms`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use regent_core::role::observe::ServerRunState;
use regent_core::time::WallMs;
use regent_engine::postgres::{
    ArchivedBackup, BackupContractViolation, BackupListing, Postgres, RetentionMode,
};
use regent_engine::{DiskError, ServerChangeError};
use tokio::sync::watch;

use super::options::engine_options;
use crate::config::AgentConfig;
use crate::postgres::cutover::CutoverInput;
use crate::step_error::failed;

/// Delay before a new primary first checks its backups, so that it can serve clients and prepare
/// the archive. It is also the shortest interval between checks.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Longest interval between checks of the backups, or between failed attempts.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// Name of the file next to `postgres.passfile_source` that lists scheduled backup times, one per
/// line in Unix milliseconds (docs/adr/0046).
const BACKUP_TIMES_FILE: &str = "backup-times";

/// The outcome of `regent agent backup`.
#[derive(Clone, Debug)]
pub enum BackupOutcome {
    /// No backup was taken, because this instance is not the primary.
    NotPrimary,
    /// No backup was taken, because this existing one is recent enough.
    Recent(ArchivedBackup),
    /// This new backup was taken.
    New(ArchivedBackup),
}

/// Lists the backups in the archive, oldest first, each with whether it belongs to the history of
/// this instance's data.
///
/// # Errors
/// The backup program failed.
pub async fn list_backups(
    config: &AgentConfig,
) -> Result<Vec<(ArchivedBackup, bool)>, ServerChangeError> {
    Ok(list_backups_with_warnings(config).await?.backups)
}

/// Lists the backups in the archive, together with the backup program's warnings.
///
/// # Errors
/// The backup program failed.
pub async fn list_backups_with_warnings(
    config: &AgentConfig,
) -> Result<BackupListing, ServerChangeError> {
    Ok(Postgres::new(engine_options(config))?.backup_listing().await?)
}

/// Runs the conformance test of the backup program in a new archive called `name`. Calls `passed`
/// for each rule that the program satisfies.
///
/// # Errors
/// The first rule that the program violates.
pub async fn test_backup_program(
    config: &AgentConfig,
    name: &str,
    passed: impl Fn(&'static str),
) -> Result<(), BackupContractViolation> {
    let unusable = |error: DiskError| BackupContractViolation {
        rule: "PostgreSQL is installed",
        why: error.to_string(),
    };
    Postgres::new(engine_options(config)).map_err(unusable)?.test_backup_program(name, passed).await
}

/// Takes a backup if this instance is the primary, and no backup of its data ended after `unless_after`.
///
/// # Errors
/// When the backup program fails, or does not list the backup afterwards.
pub async fn back_up(
    config: &AgentConfig,
    unless_after: Option<WallMs>,
) -> Result<BackupOutcome, ServerChangeError> {
    back_up_if_due(&Postgres::new(engine_options(config))?, unless_after).await
}

/// While this instance is the primary, takes a backup whenever the newest one is older than `every_ms`, or
/// than a time of [`BACKUP_TIMES_FILE`] that has passed.
pub(crate) async fn schedule(
    postgres: Arc<Postgres>,
    (every_ms, passfile_source): (u64, Option<PathBuf>),
    mut situation: watch::Receiver<CutoverInput>,
) {
    let times = passfile_source.map(|it| it.with_file_name(BACKUP_TIMES_FILE));
    let is_primary = |now: &CutoverInput| now.serves_as == Some(ServerRunState::Primary);
    while situation.wait_for(is_primary).await.is_ok() {
        tokio::select! {
            () = keep_recent(&postgres, every_ms, times.as_deref()) => {}
            changed = situation.wait_for(|now| !is_primary(now)) => if changed.is_err() {
                return;
            }
        }
    }
}

fn now_ms() -> u64 {
    crate::local::millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// Returns the latest time in the `times` file that has already passed, or 0 if there is none.
async fn last_due_ms(times: Option<&Path>) -> u64 {
    let Some(times) = times else { return 0 };
    let (text, now_ms) = (tokio::fs::read_to_string(times).await.unwrap_or_default(), now_ms());
    text.lines().filter_map(|it| it.parse().ok()).filter(|it| *it <= now_ms).max().unwrap_or(0)
}

async fn keep_recent(postgres: &Postgres, every_ms: u64, times: Option<&Path>) {
    let (mut pause, mut backoff, mut due_ms) = (MIN_CHECK_INTERVAL, MIN_CHECK_INTERVAL, 0);
    loop {
        let (until, known_ms) =
            (tokio::time::Instant::now() + pause.min(MAX_CHECK_INTERVAL), due_ms);
        loop {
            tokio::time::sleep(MIN_CHECK_INTERVAL).await;
            due_ms = last_due_ms(times).await;
            if due_ms != known_ms || tokio::time::Instant::now() >= until {
                break;
            }
        }
        let oldest = WallMs(now_ms().saturating_sub(every_ms));
        (pause, backoff) = match back_up_if_due(postgres, Some(oldest.max(WallMs(due_ms)))).await {
            Ok(BackupOutcome::NotPrimary) => (MIN_CHECK_INTERVAL, MIN_CHECK_INTERVAL),
            Ok(BackupOutcome::Recent(backup)) => {
                (Duration::from_millis(backup.finished_at.0 - oldest.0), MIN_CHECK_INTERVAL)
            }
            Ok(BackupOutcome::New(backup)) => {
                tracing::info!(id = %backup.id, "took a scheduled backup");
                (Duration::from_millis(every_ms), MIN_CHECK_INTERVAL)
            }
            Err(error) => {
                let why = failed("")(error).reason;
                tracing::error!(why, "the scheduled backup failed; trying again");
                (backoff, (backoff * 2).min(MAX_CHECK_INTERVAL))
            }
        };
    }
}

async fn back_up_if_due(
    postgres: &Postgres,
    unless_after: Option<WallMs>,
) -> Result<BackupOutcome, ServerChangeError> {
    if !postgres.is_primary().await? {
        return Ok(BackupOutcome::NotPrimary);
    }
    let newest = |all: &[(ArchivedBackup, bool)]| {
        all.iter().rfind(|(_, leads)| *leads).map(|(backup, _)| backup.clone())
    };
    let is_recent =
        |backup: &ArchivedBackup| unless_after.is_some_and(|at| backup.finished_at > at);
    // Wait for a backup that is in progress, because it may make this one unnecessary.
    drop(postgres.acquire_backup_lock().await?);
    // Ignore errors, because an archive that is not prepared yet cannot be listed. A damaged backup
    // counts as recent: the next one would have the same damage, and retention would delete a clean
    // one to keep it.
    let all = postgres.backups().await.unwrap_or_default();
    let before = newest(&all);
    if let Some(recent) = before.as_ref().filter(|it| is_recent(it)) {
        return Ok(BackupOutcome::Recent(recent.clone()));
    }
    // Skip retention if a recent backup exists. This backup is then needed only because of a WAL
    // gap or a cutover, not because of the schedule.
    let retention = match all.iter().any(|(backup, _)| is_recent(backup)) {
        true => RetentionMode::Skip,
        false => RetentionMode::Apply,
    };
    let warnings = postgres.back_up_with_warnings(retention).await?;
    let unlisted = regent_engine::DiskError::Setting(
        "the backup program does not list a new backup".to_owned(),
    );
    let mut backup = newest(&postgres.backups().await?)
        .filter(|it| Some(it) != before.as_ref())
        .ok_or(unlisted)?;
    backup.warnings = warnings;
    Ok(BackupOutcome::New(backup))
}

/// Declares the archive that this primary's host sees to be the service's own, even if it is empty
/// or belongs to another database. Does nothing on a standby.
///
/// # Errors
/// The backup program failed, or the server does not answer.
pub async fn claim_archive(config: &AgentConfig) -> Result<(), ServerChangeError> {
    let postgres = Postgres::new(engine_options(config))?;
    if postgres.is_primary().await? {
        postgres.claim_archive().await?;
    }
    Ok(())
}
