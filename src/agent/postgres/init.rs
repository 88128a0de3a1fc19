//! `regent agent init`: creates the first data directory of a service. The directory rejects
//! clients until the agent starts the server.

use regent_engine::postgres::Postgres;
use regent_engine::{DiskError, RebuildError, RolePasswords, Secret};

use super::options::engine_options;
use crate::config::AgentConfig;

/// The optional users and database that `regent agent init` creates in addition to Regent's own
/// roles.
#[derive(Clone, Debug)]
pub struct InitOptions {
    /// The application's user name, password and database name.
    pub app: Option<(String, String, String)>,
    /// Name and password of a superuser for operators.
    pub admin: Option<(String, String)>,
}

/// The reason why the data directory could not be initialized.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A problem with PostgreSQL's binaries or the data directory.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// A PostgreSQL program failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
}

/// Creates the data directory, and the passfile if it does not exist.
///
/// # Errors
/// [`InitError`]. Existing data is left unchanged.
pub async fn init(config: &AgentConfig, options: InitOptions) -> Result<(), InitError> {
    crate::state::owner::check(&config.host())?;
    let postgres = Postgres::new(engine_options(config))?;
    postgres.init(&role_passwords(config, &postgres).await?).await?;
    if let Some((user, password, database)) = options.app {
        postgres.create_app_role_and_database(&user, &Secret::of(&password), &database).await?;
    }
    if let Some((user, password)) = options.admin {
        postgres.create_admin_superuser(&user, &Secret::of(&password)).await?;
    }
    Ok(())
}

/// Writes only the passfile, for a service that logs in to an external primary as `user`.
///
/// # Errors
/// [`InitError`].
pub async fn init_passfile(
    config: &AgentConfig,
    user: String,
    password: &str,
) -> Result<(), InitError> {
    crate::state::owner::check(&config.host())?;
    let postgres = Postgres::new(engine_options(config))?;
    Ok(postgres
        .write_passfile(role_passwords(config, &postgres).await?, user, Secret::of(password))
        .await?)
}

/// Returns the passwords of Regent's roles: from `passfile_source` if set, else from the existing
/// passfile, else new random ones.
pub(super) async fn role_passwords(
    config: &AgentConfig,
    postgres: &Postgres,
) -> Result<RolePasswords, DiskError> {
    match &config.postgres.passfile_source {
        Some(source) => postgres.copy_passfile(source).await,
        None => Ok(postgres.existing_role_passwords().await?.unwrap_or_else(RolePasswords::random)),
    }
}
