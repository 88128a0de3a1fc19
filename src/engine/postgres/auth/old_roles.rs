//! Removes `plpgsql` from `session_preload_libraries` of the roles that an earlier Regent release
//! created.
//!
//! A server started by such a release has not preloaded that library, so a minor upgrade of
//! PostgreSQL would lock these roles out. Only a superuser may change the setting, and other roles
//! cannot override it with a connection option.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};
use crate::postgres::config::libraries::{LEGACY_ROLE_PRELOAD_LIBRARY, ROLE_PRELOAD_LIBRARY};
use crate::postgres::connection::link::{self, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

impl Postgres {
    /// Corrects the roles on a primary that accepts clients, even if their logins already fail.
    /// Returns `false` if they still need correcting. Without a Unix socket the agent cannot
    /// correct them, and the next server start protects them instead.
    ///
    /// # Errors
    /// When the server does not respond, or rejects its bootstrap superuser.
    pub async fn correct_old_roles(
        &self,
        postmaster: &dyn ServerProcess,
    ) -> Result<bool, ServerChangeError> {
        if self.options.socket_dir.is_none() {
            return Ok(true);
        }
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = format!(
            "SELECT pg_is_in_recovery() AS is_standby, pg_get_userbyid(10)::text AS superuser,
               ARRAY(SELECT rolname::text FROM pg_db_role_setting
                 JOIN pg_roles r ON r.oid = setrole JOIN pg_database d ON d.oid = setdatabase
                 WHERE rolname IN ('{AGENT_ROLE}', '{REPLICATION_ROLE}', '{REWIND_ROLE}') \
                   AND datname = 'postgres'
                   AND 'session_preload_libraries={LEGACY_ROLE_PRELOAD_LIBRARY}' = ANY (setconfig)) AS roles"
        );
        let row = self.catalog_session(by).await?.row("read the roles' settings", &sql, by).await?;
        let roles: Vec<&str> = get(&row, "roles")?;
        if roles.is_empty() {
            return Ok(true);
        }
        // Under the promotion client lockout rule (D8), a new primary must write nothing before the
        // first transaction of its epoch.
        if get(&row, "is_standby")? || link::accepts_clients(&self.options, by).await? != Some(true)
        {
            return Ok(false);
        }
        // Commit locally, because the standbys may be locked out. If the change is lost, a later
        // primary repeats it.
        let mut sql = "BEGIN; SET LOCAL synchronous_commit = local;".to_owned();
        for role in &roles {
            sql += &format!(
                "ALTER ROLE {role} IN DATABASE postgres \
                 SET session_preload_libraries = '{ROLE_PRELOAD_LIBRARY}';"
            );
        }
        let link = self.log_in_as(get(&row, "superuser")?, postmaster, by).await?;
        let what = "change the roles' settings";
        let changed = timeout_at(by, link.execute(what, &(sql + "COMMIT"))).await;
        changed.map_err(|_| SqlError::TimedOut(what))??;
        tracing::info!(
            ?roles,
            "Regent's database roles were set to preload plpgsql at every login; the agent logged \
             in as a superuser and corrected that setting"
        );
        Ok(true)
    }
}
