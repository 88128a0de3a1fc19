//! Takes backups on the primary, either for `regent agent backup` or on the schedule in the
//! `[backup]` table.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use regent_core::backup::BackupType;
use regent_core::role::observe::ServerRunState;
use regent_core::time::WallMs;
use regent_engine::postgres::{
    ArchivedBackup, BackupAttempt, BackupContractViolation, BackupProgress, Postgres,
};
use regent_engine::{DiskError, ServerChangeError};
use regent_rpc::pb::v1::backup_job::State;
use regent_rpc::pb::v1::{BackupJob, DatabaseBackup};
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
    Recent(DatabaseBackup),
    /// This new backup was taken, with these warnings.
    New(DatabaseBackup, Vec<String>),
}

pub(crate) fn backup_to_proto(it: &ArchivedBackup, is_current: bool) -> DatabaseBackup {
    DatabaseBackup {
        id: it.id.clone(),
        r#type: it.kind.as_str().to_owned(),
        parent: it.parent.clone().unwrap_or_default(),
        ended_ms: it.finished_at.0,
        version: it.version,
        bytes: it.bytes,
        stored_bytes: it.stored_bytes,
        damage: it.damage.clone(),
        is_current,
    }
}

pub(crate) fn record_progress(job: &mut BackupJob, step: BackupProgress) {
    let state = match step {
        BackupProgress::Waiting => State::Waiting,
        BackupProgress::Preparing => State::Preparing,
        BackupProgress::Copying(kind, percent) => {
            (job.r#type, job.percent) = (kind.as_str().to_owned(), percent);
            State::Copying
        }
        BackupProgress::Checking => State::Checking,
    };
    job.set_state(state);
}

/// Returns the backups in the archive, oldest first, and the warnings about the archive.
///
/// # Errors
/// The backup program failed.
pub async fn list_backups(
    config: &AgentConfig,
) -> Result<(Vec<DatabaseBackup>, Vec<String>), ServerChangeError> {
    let listing = Postgres::new(engine_options(config))?.backup_listing().await?;
    let backups = listing.backups.iter().map(|(it, is_current)| backup_to_proto(it, *is_current));
    Ok((backups.collect(), listing.warnings))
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

/// Takes a backup if this instance is the primary, and no backup of its data ended after
/// `unless_after`. Without `kind`, the schedule decides the type.
///
/// # Errors
/// When the backup program fails, or does not list the backup afterwards.
pub async fn back_up(
    config: &AgentConfig,
    (kind, unless_after): (Option<BackupType>, Option<WallMs>),
    show: impl Fn(&BackupJob) + Sync,
) -> Result<BackupOutcome, ServerChangeError> {
    let postgres = Postgres::new(engine_options(config))?;
    if !postgres.is_primary().await? {
        return Ok(BackupOutcome::NotPrimary);
    }
    let progress = |step| {
        let mut job = BackupJob::default();
        record_progress(&mut job, step);
        show(&job);
    };
    Ok(match postgres.take_requested_backup(kind, unless_after, &progress).await? {
        BackupAttempt::Skipped(recent) => BackupOutcome::Recent(backup_to_proto(&recent, true)),
        BackupAttempt::Taken(new) => BackupOutcome::New(backup_to_proto(&new, true), new.warnings),
    })
}

/// While this instance is the primary, takes the backups that the schedule asks for. It also takes a
/// full backup whenever the newest one is older than a time of [`BACKUP_TIMES_FILE`] that has passed.
pub(crate) async fn schedule(
    postgres: Arc<Postgres>,
    passfile_source: Option<PathBuf>,
    mut situation: watch::Receiver<CutoverInput>,
) {
    let times = passfile_source.map(|it| it.with_file_name(BACKUP_TIMES_FILE));
    let is_primary = |now: &CutoverInput| now.serves_as == Some(ServerRunState::Primary);
    while situation.wait_for(is_primary).await.is_ok() {
        tokio::select! {
            () = keep_recent(&postgres, times.as_deref()) => {}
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

async fn keep_recent(postgres: &Postgres, times: Option<&Path>) {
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
        (pause, backoff) = match postgres.take_scheduled_backup(WallMs(due_ms)).await {
            Ok(BackupAttempt::Skipped(next)) => {
                (Duration::from_millis(next.0.saturating_sub(now_ms())), MIN_CHECK_INTERVAL)
            }
            Ok(BackupAttempt::Taken(backup)) => {
                let kind = backup.kind.as_str();
                tracing::info!(id = %backup.id, kind, "took a scheduled backup");
                (MIN_CHECK_INTERVAL, MIN_CHECK_INTERVAL)
            }
            Err(error) => {
                let why = failed("")(error).reason;
                tracing::error!(why, "the scheduled backup failed; trying again");
                (backoff, (backoff * 2).min(MAX_CHECK_INTERVAL))
            }
        };
    }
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
