//! Takes `plpgsql` out of the logins of the roles that an earlier release made.
//!
//! A server that such a release started has not loaded that library, so a minor upgrade would lock the roles
//! out. Only a superuser may change the setting, and no option of a login overrides it for other roles.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::engine::ServerProcess;
use crate::error::{ChangeError, SqlError};
use crate::postgres::config::libraries::{LEGACY_ROLE_PRELOAD_LIBRARY, ROLE_PRELOAD_LIBRARY};
use crate::postgres::connection::link::{self, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

impl Postgres {
    /// Corrects the roles if this is an open primary, also when their logins fail already. Returns `false` if
    /// they still need that. Without a socket the agent cannot correct them, and the next start protects
    /// them.
    ///
    /// # Errors
    /// When the server does not answer, or refuses its first superuser.
    pub async fn correct_old_roles(
        &self,
        postmaster: &dyn ServerProcess,
    ) -> Result<bool, ChangeError> {
        if self.options.socket_dir.is_none() {
            return Ok(true);
        }
        let by = Instant::now() + QUERY_TIMEOUT;
        let sql = format!(
            "SELECT pg_is_in_recovery() AS is_standby, pg_get_userbyid(10)::text AS superuser,
               ARRAY(SELECT rolname::text FROM pg_db_role_setting
                 JOIN pg_roles r ON r.oid = setrole JOIN pg_database d ON d.oid = setdatabase
                 WHERE rolname IN ('{AGENT_ROLE}', '{REPLICATION_ROLE}', '{REWIND_ROLE}') AND datname = 'postgres'
                   AND 'session_preload_libraries={LEGACY_ROLE_PRELOAD_LIBRARY}' = ANY (setconfig)) AS roles"
        );
        let row = self.catalog_session(by).await?.row("read the roles' settings", &sql, by).await?;
        let roles: Vec<&str> = get(&row, "roles")?;
        if roles.is_empty() {
            return Ok(true);
        }
        // D8: a closed primary takes no other write before that of its epoch.
        if get(&row, "is_standby")? || link::accepts_clients(&self.options, by).await? != Some(true)
        {
            return Ok(false);
        }
        // The standbys may be locked out, and a later primary repeats a change that was lost.
        let mut sql = "BEGIN; SET LOCAL synchronous_commit = local;".to_owned();
        for role in &roles {
            sql += &format!(
                "ALTER ROLE {role} IN DATABASE postgres SET session_preload_libraries = '{ROLE_PRELOAD_LIBRARY}';"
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
