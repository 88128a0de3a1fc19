//! `regent agent backup`, and the same on the schedule of `backup.every_ms`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use regent_core::role::observe::ServerRunState;
use regent_core::time::WallMs;
use regent_engine::postgres::{
    ArchivedBackup, BackupListing, ContractViolation, Postgres, RetentionMode,
};
use regent_engine::{ChangeError, DiskError};
use tokio::sync::watch;

use super::options::engine_options;
use crate::config::AgentConfig;
use crate::cutover::CutoverInput;
use crate::step_error::failed;

/// A new primary first serves its clients, and prepares the archive. This is also the shortest pause.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The longest pause between two looks at the backups, or two failed attempts.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// Beside `postgres.passfile_source`: a time in each line, in milliseconds since 1970 (docs/adr/0046).
const BACKUP_TIMES_FILE: &str = "backup-times";

/// What `regent agent backup` has done.
#[derive(Clone, Debug)]
pub enum BackupOutcome {
    /// Nothing: this instance is not the primary.
    NotPrimary,
    /// Nothing: this backup is new enough.
    Recent(ArchivedBackup),
    /// It has taken this one.
    New(ArchivedBackup),
}

/// The backups of the archive, oldest first, and whether each leads to this instance's data.
///
/// # Errors
/// When the backup program fails.
pub async fn backups(config: &AgentConfig) -> Result<Vec<(ArchivedBackup, bool)>, ChangeError> {
    Ok(listing(config).await?.backups)
}

/// The same with the warnings of the backup program.
///
/// # Errors
/// When the backup program fails.
pub async fn listing(config: &AgentConfig) -> Result<BackupListing, ChangeError> {
    Ok(Postgres::new(engine_options(config))?.backup_listing().await?)
}

/// Tests the backup program in the new archive `name`. `passed` hears each rule that the program keeps.
///
/// # Errors
/// The first rule that the program breaks.
pub async fn test_backup_program(
    config: &AgentConfig,
    name: &str,
    passed: impl Fn(&'static str),
) -> Result<(), ContractViolation> {
    let unusable = |error: DiskError| ContractViolation {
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
) -> Result<BackupOutcome, ChangeError> {
    back_up_if_due(&Postgres::new(engine_options(config))?, unless_after).await
}

/// While this instance is the primary, takes a backup whenever the newest one is older than `every_ms`, or
/// than a time of [`TIMES`] that has passed.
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

/// The newest of the listed times that has passed, or 0.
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
) -> Result<BackupOutcome, ChangeError> {
    if !postgres.is_primary().await? {
        return Ok(BackupOutcome::NotPrimary);
    }
    let newest = |all: &[(ArchivedBackup, bool)]| {
        all.iter().rfind(|(_, leads)| *leads).map(|(backup, _)| backup.clone())
    };
    let is_recent =
        |backup: &ArchivedBackup| unless_after.is_some_and(|at| backup.finished_at > at);
    // A backup that runs now may be the recent one.
    drop(postgres.acquire_backup_lock().await?);
    // An archive that is not prepared yet cannot be listed. A damaged backup counts as recent: the next one
    // would have the same damage, and retention would remove a clean one for it.
    let all = postgres.backups().await.unwrap_or_default();
    let before = newest(&all);
    if let Some(recent) = before.as_ref().filter(|it| is_recent(it)) {
        return Ok(BackupOutcome::Recent(recent.clone()));
    }
    // If a recent backup exists, this one is not due by the schedule, but only because of a gap or a cutover.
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

/// Makes the archive that this primary's host sees the service's own, although it is empty or another
/// database's.
///
/// # Errors
/// When the backup program fails, or the server does not answer. A standby does nothing.
pub async fn claim_archive(config: &AgentConfig) -> Result<(), ChangeError> {
    let postgres = Postgres::new(engine_options(config))?;
    if postgres.is_primary().await? {
        postgres.claim_archive().await?;
    }
    Ok(())
}
