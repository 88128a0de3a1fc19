//! Lets a superuser log in to a primary that rejects client connections, so that an operator can
//! fix the cause.
//!
//! Only a verified superuser is admitted, and only from this host, which preserves the promotion
//! client lockout rule (D8).

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;
use tokio_postgres::Config;

use super::pg_hba;
use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::postgres::config::reload_proof;
use crate::postgres::connection::link::{self, SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT_ROLE;
use crate::postgres::options::SuperuserAccessPurpose;

const ADMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Fallback database. Nearly every cluster has it, and Regent's roles have no per-database settings
/// there.
const FALLBACK_DATABASE: &str = "template1";

impl Postgres {
    /// Lets the superuser `role` log in from this host while the server rejects clients. `None`
    /// revokes that access.
    ///
    /// # Errors
    /// When `role` is not a superuser, or the server cannot be reloaded.
    pub async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError> {
        let by = Instant::now() + ADMIT_TIMEOUT;
        if let Some(role) = role {
            self.check_superuser(role, postmaster, by).await?;
        }
        self.set_access_rule(SuperuserAccessPurpose::Repair, role, postmaster, by).await
    }

    /// Adds a `pg_hba.conf` rule for `role`, or removes the rule if `role` is `None`, and reloads
    /// the server.
    async fn set_access_rule(
        &self,
        purpose: SuperuserAccessPurpose,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
        by: Instant,
    ) -> Result<(), ServerChangeError> {
        let user = role.map(str::to_owned);
        let change = self.modify_files(move |options, programs| {
            pg_hba::admit(options, purpose, user.as_deref(), programs.owner)
        });
        if !change.await? {
            return Ok(());
        }
        let reload_result = postmaster.reload().await;
        if role.is_none() {
            // A failed reload is harmless here, because a stopped server reads the rules when it
            // starts.
            return Ok(());
        }
        reload_result.map_err(ServerChangeError::Signal)?;
        Ok(reload_proof::wait_for_signal_handling(&self.options, by).await?)
    }

    /// Opens a session as `role` over the Unix socket, using a temporary `pg_hba.conf` rule. The
    /// rule admits only root and PostgreSQL's OS user, who own the data files anyway.
    pub(super) async fn log_in_as(
        &self,
        role: &str,
        postmaster: &dyn ServerProcess,
        by: Instant,
    ) -> Result<SqlSession, ServerChangeError> {
        let mut config = self.socket_config(role)?;
        let login = async {
            match SqlSession::connect(config.dbname("postgres"), by).await {
                Err(error) if error.login_rejection().is_some() => {
                    SqlSession::connect(config.dbname(FALLBACK_DATABASE), by)
                        .await
                        .map_err(|_| error)
                }
                other => other,
            }
        };
        self.with_temporary_rule(role, login, postmaster, by).await
    }

    /// Opens a session as `role` in a given database over the Unix socket. The existing access
    /// rules are tried first, because a temporary rule costs two reloads.
    pub(crate) async fn log_in_to(
        &self,
        (role, database): (&str, &str),
        postmaster: &dyn ServerProcess,
        by: Instant,
    ) -> Result<SqlSession, ServerChangeError> {
        let mut config = self.socket_config(role)?;
        config.dbname(database);
        match SqlSession::connect(&config, by).await {
            Ok(link) => Ok(link),
            Err(_) => {
                self.with_temporary_rule(role, SqlSession::connect(&config, by), postmaster, by)
                    .await
            }
        }
    }

    fn socket_config(&self, role: &str) -> Result<Config, ServerChangeError> {
        let Some(socket_dir) = &self.options.socket_dir else {
            return Err(DiskError::Setting("PostgreSQL has no Unix socket".to_owned()).into());
        };
        // Disable preloaded libraries, because they may be the cause of the fault. PostgreSQL
        // allows this option only for superusers.
        let settings =
            link::session_options(self.programs().version) + "-c session_preload_libraries=";
        let mut config = Config::new();
        config.host_path(socket_dir).port(self.options.port);
        config.user(role).application_name("regent").options(settings);
        Ok(config)
    }

    async fn with_temporary_rule(
        &self,
        role: &str,
        login: impl Future<Output = Result<SqlSession, SqlError>>,
        postmaster: &dyn ServerProcess,
        by: Instant,
    ) -> Result<SqlSession, ServerChangeError> {
        let login = async {
            self.set_access_rule(SuperuserAccessPurpose::Agent, Some(role), postmaster, by).await?;
            Ok(login.await?)
        };
        let link = login.await;
        self.set_access_rule(SuperuserAccessPurpose::Agent, None, postmaster, by).await?;
        link
    }

    /// Returns an agent session for reading the shared catalogs. Falls back to `template1` if the
    /// usual database rejects the login.
    pub(super) async fn catalog_session(&self, by: Instant) -> Result<Arc<SqlSession>, SqlError> {
        match self.monitor(by).await {
            Err(error) if error.login_rejection().is_some() => {
                let mut config = link::config(&self.options, AGENT_ROLE, SessionPurpose::Facts)?;
                let link = SqlSession::connect_to_own_server(
                    config.dbname(FALLBACK_DATABASE),
                    &self.options.data_dir,
                    by,
                );
                link.await.map(Arc::new).map_err(|_| error)
            }
            other => other,
        }
    }

    async fn check_superuser(
        &self,
        role: &str,
        postmaster: &dyn ServerProcess,
        by: Instant,
    ) -> Result<(), ServerChangeError> {
        let refused = |why: &str| Err(DiskError::Setting(format!("{role:?} {why}")).into());
        // In `pg_hba.conf`, such a name would match other roles.
        if role.is_empty() || role.starts_with(['/', '+', '@']) || role.contains(char::is_control) {
            return refused("cannot be used as a role name in pg_hba.conf");
        }
        let link = match self.catalog_session(by).await {
            Ok(link) => link,
            Err(error) if error.login_rejection().is_none() => return Err(error.into()),
            Err(error) if self.options.socket_dir.is_none() => {
                return refused(&format!(
                    "cannot be checked, because the agent cannot log in: {}. Set postgres.socket_dir, \
                     and restart the agent and PostgreSQL",
                    error.server_message()
                ));
            }
            // The agent's own login may be what needs repair, so log in as `role` instead.
            Err(_) => match self.log_in_as(role, postmaster, by).await {
                Ok(link) => Arc::new(link),
                Err(ServerChangeError::Sql(error)) => {
                    return refused(&format!(
                        "cannot log in as a superuser: {}",
                        error.server_message()
                    ));
                }
                Err(error) => return Err(error),
            },
        };
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_roles WHERE rolsuper AND rolcanlogin AND rolname = {}) AS is",
            escape_literal(role)
        );
        match get(&link.row("look up the role", &sql, by).await?, "is")? {
            true => Ok(()),
            false => refused("is not a superuser with the LOGIN attribute"),
        }
    }
}
