//! A superuser's way into a primary that stays closed, to remove the cause.
//!
//! Only a superuser is let in, and only on this host, so no client is (D8).

use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;

use super::pg_hba;
use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError};
use crate::postgres::config::reload_proof;
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::Purpose;

const WITHIN: Duration = Duration::from_secs(5);

impl Postgres {
    /// Lets the superuser `role` log in on this host, although the server is closed; `None` ends that.
    ///
    /// # Errors
    /// When `role` is no superuser, or the server cannot be told.
    pub async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError> {
        let by = Instant::now() + WITHIN;
        if let Some(role) = role {
            self.check_superuser(role, by).await?;
        }
        let user = role.map(str::to_owned);
        let change = self.change(move |options, programs| {
            pg_hba::admit(options, Purpose::Repair, user.as_deref(), programs.owner)
        });
        if !change.await? {
            return Ok(());
        }
        let told = postmaster.reload().await;
        if role.is_none() {
            // A server that does not run reads the rules when it starts.
            return Ok(());
        }
        told.map_err(ChangeError::Signal)?;
        Ok(reload_proof::signals_are_done(&self.options, by).await?)
    }

    async fn check_superuser(&self, role: &str, by: Instant) -> Result<(), ChangeError> {
        let refused = |why: &str| Err(DiskError::Setting(format!("{role:?} {why}")).into());
        // In the access list such a name would stand for other roles.
        if role.is_empty() || role.starts_with(['/', '+', '@']) || role.contains(char::is_control) {
            return refused("cannot stand in an access rule");
        }
        let sql = format!(
            "SELECT EXISTS (SELECT FROM pg_roles WHERE rolsuper AND rolcanlogin AND rolname = {}) AS is",
            escape_literal(role)
        );
        match self.monitor(by).await {
            Ok(link) if get(&link.row("look the role up", &sql, by).await?, "is")? => Ok(()),
            Ok(_) => refused("is no superuser that may log in"),
            // The repair may be that of the agent's own login. The operator's word must do then.
            Err(error) if error.answer().is_some() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
