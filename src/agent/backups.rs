//! The archive of a service: the primary's agent keeps it whole, and `regent agent backup` adds to it.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::Run;
use regent_core::time::WallMs;
use regent_engine::ChangeError;
use regent_engine::postgres::{Backup, Postgres};
use tokio::sync::{mpsc, watch};

use crate::config::AgentConfig;
use crate::cutover::Situation;
use crate::report::Report;
use crate::start::engine_options;
use crate::steps::failed;

/// Between two looks at the archiver.
const LOOK: Duration = Duration::from_secs(10);
/// A new primary first serves the clients that come back.
const SETTLE: Duration = Duration::from_secs(1);

/// Reports when archiving fails on a primary, whoever has set it up. With a backup program, it first prepares
/// the archive each time that this instance becomes primary.
pub(crate) async fn keep(
    postgres: Arc<Postgres>,
    has_program: bool,
    mut situation: watch::Receiver<Situation>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let tell = |detail| drop(reports.send(Report::Condition(ConditionKind::ArchiveFails, detail)));
    let is_primary = |now: &Situation| now.serves_as == Some(Run::Primary);
    while situation.wait_for(is_primary).await.is_ok() {
        let work = async {
            tokio::time::sleep(SETTLE).await;
            let mut is_ready = !has_program;
            while !is_ready {
                match postgres.prepare_archive().await {
                    Ok(count) => {
                        tracing::info!(added = count, "the archive is ready");
                        is_ready = true;
                    }
                    Err(error) => {
                        tell(Some(failed("")(error).why));
                        tokio::time::sleep(LOOK).await;
                    }
                }
            }
            loop {
                if let Ok(trouble) = postgres.archive_trouble().await {
                    tell(trouble);
                }
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            () = work => {}
            _ = situation.wait_for(|now| !is_primary(now)) => tell(None),
        }
    }
}

/// Reports a standby that reads the archive, and ends that when the standby streams.
pub(crate) async fn watch_restores(
    postgres: Arc<Postgres>,
    situation: watch::Receiver<Situation>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const WHY: &str = "the primary has removed WAL that this standby needs, so the standby waits for \
        restore_command; if the archive lacks that WAL too, use `regent reinit`";
    loop {
        tokio::time::sleep(SETTLE).await;
        let streams = situation.borrow().serves_as.is_some();
        if let Ok(reads) = postgres.reads_archive(streams).await {
            let detail = reads.then(|| WHY.to_owned());
            let _ = reports.send(Report::Condition(ConditionKind::ReadsArchive, detail));
        }
    }
}

/// What `regent agent backup` has done.
#[derive(Clone, Debug)]
pub enum Taken {
    /// Nothing: this instance is not the primary.
    NotPrimary,
    /// Nothing: this backup is new enough.
    Recent(Backup),
    /// It has taken this one.
    New(Backup),
}

/// The backups of the archive, oldest first, and whether each leads to this instance's data.
///
/// # Errors
/// When the backup program fails.
pub async fn backups(config: &AgentConfig) -> Result<Vec<(Backup, bool)>, ChangeError> {
    Ok(Postgres::new(engine_options(config))?.backups().await?)
}

/// Takes a backup if this instance is the primary, and no backup of its data ended after `unless_after`.
///
/// # Errors
/// When the backup program fails, or does not list the backup afterwards.
pub async fn back_up(
    config: &AgentConfig,
    unless_after: Option<WallMs>,
) -> Result<Taken, ChangeError> {
    let postgres = Postgres::new(engine_options(config))?;
    if !postgres.is_primary().await? {
        return Ok(Taken::NotPrimary);
    }
    let newest = async || {
        let all = postgres.backups().await?.into_iter();
        Ok::<_, ChangeError>(all.filter(|(_, leads)| *leads).map(|(backup, _)| backup).next_back())
    };
    // An archive that is not prepared yet cannot be listed.
    let before = newest().await.ok().flatten();
    if let Some(recent) = before.as_ref().filter(|it| unless_after.is_some_and(|at| it.ended > at))
    {
        return Ok(Taken::Recent(recent.clone()));
    }
    postgres.back_up().await?;
    let unlisted =
        regent_engine::DiskError::Setting("the backup program lists no new backup".to_owned());
    Ok(Taken::New(newest().await?.filter(|it| Some(it) != before.as_ref()).ok_or(unlisted)?))
}
