//! `regent agent backup`.

use regent_core::time::WallMs;
use regent_engine::ChangeError;
use regent_engine::postgres::{Backup, Postgres};

use super::options::engine_options;
use crate::config::AgentConfig;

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
    // A backup that runs now may be the recent one.
    drop(postgres.backup_turn().await?);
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
