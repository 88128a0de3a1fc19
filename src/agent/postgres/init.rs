//! `regent agent init`: the first data directory of a service, made and left closed.

use regent_engine::postgres::Postgres;
use regent_engine::{DiskError, RebuildError, Secret, Secrets};

use super::options::engine_options;
use crate::config::AgentConfig;

/// An application's own user and database, made beside Regent's roles.
#[derive(Clone, Debug)]
pub struct InitOptions {
    /// User, password, database.
    pub app: Option<(String, String, String)>,
    /// Name and password of a superuser for people.
    pub admin: Option<(String, String)>,
}

/// Why nothing was made.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// PostgreSQL's programs or the directory.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A program failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
}

/// Makes the data directory and the passfile if there is none.
///
/// # Errors
/// [`InitError`]; what was there already is left as it was.
pub async fn init(config: &AgentConfig, options: InitOptions) -> Result<(), InitError> {
    crate::owner::check(&config.host())?;
    let postgres = Postgres::new(engine_options(config))?;
    postgres.init(&role_passwords(config, &postgres).await?).await?;
    if let Some((user, password, database)) = options.app {
        postgres.create_app(&user, &Secret::of(&password), &database).await?;
    }
    if let Some((user, password)) = options.admin {
        postgres.create_admin(&user, &Secret::of(&password)).await?;
    }
    Ok(())
}

/// Writes only the passfile, for a service that follows an outside primary with this login.
///
/// # Errors
/// [`InitError`].
pub async fn init_passfile(
    config: &AgentConfig,
    user: String,
    password: &str,
) -> Result<(), InitError> {
    crate::owner::check(&config.host())?;
    let postgres = Postgres::new(engine_options(config))?;
    Ok(postgres
        .write_passfile(role_passwords(config, &postgres).await?, user, Secret::of(password))
        .await?)
}

/// The passwords of Regent's roles: the given ones, those of the passfile, or new ones.
pub(super) async fn role_passwords(
    config: &AgentConfig,
    postgres: &Postgres,
) -> Result<Secrets, DiskError> {
    match &config.postgres.passfile_source {
        Some(source) => postgres.copy_passfile(source).await,
        None => Ok(postgres.existing_secrets().await?.unwrap_or_else(Secrets::random)),
    }
}
