//! Sessions that stay open, so that a role change never has to wait for a free connection.
//!
//! Clients may exhaust `max_connections` at any time, and PostgreSQL below 16 reserves connections
//! only for superusers. So each session that a role change needs is opened in advance, on standbys
//! and primaries, and reopened as soon as it ends.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::link::{self, SessionPurpose, SqlSession};
use crate::error::SqlError;
use crate::postgres::options::PostgresOptions;

/// How long a login continues in the background, even after its caller has timed out. Otherwise no
/// login would ever complete on a slow server.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct SessionState {
    link: Option<Arc<SqlSession>>,
    login: Option<JoinHandle<Result<SqlSession, SqlError>>>,
}

/// A SQL session that is reopened whenever it has ended.
pub(crate) struct PersistentSession {
    role: &'static str,
    purpose: SessionPurpose,
    state: Mutex<SessionState>,
}

impl PersistentSession {
    pub(crate) fn new(role: &'static str, purpose: SessionPurpose) -> Self {
        Self { role, purpose, state: Mutex::default() }
    }

    /// Returns the open session, logging in first if necessary.
    pub(crate) async fn link(
        &self,
        options: &PostgresOptions,
        by: Instant,
    ) -> Result<Arc<SqlSession>, SqlError> {
        let mut held = timeout_at(by, self.state.lock()).await.map_err(|_| {
            SqlError::TimedOut("connect to PostgreSQL (an earlier attempt is still in progress)")
        })?;
        // Ignore the failure of an earlier caller's login, because the server may have recovered
        // since.
        if let Some(login) = held.login.take_if(|login| login.is_finished()) {
            held.link = crate::postgres::task::unwrap_joined(login.await).await.ok().map(Arc::new);
        }
        if let Some(link) = held.link.as_ref().filter(|link| !link.is_closed()) {
            return Ok(Arc::clone(link));
        }
        let login = match &mut held.login {
            Some(login) => login,
            none => {
                let config = link::config(options, self.role, self.purpose)?;
                let by = by.max(Instant::now() + LOGIN_TIMEOUT);
                let dir = options.data_dir.clone();
                none.insert(tokio::spawn(async move {
                    SqlSession::connect_to_own_server(&config, &dir, by).await
                }))
            }
        };
        let ended =
            timeout_at(by, login).await.map_err(|_| SqlError::TimedOut("connect to PostgreSQL"))?;
        held.login = None;
        let link = Arc::new(crate::postgres::task::unwrap_joined(ended).await?);
        held.link = Some(Arc::clone(&link));
        Ok(link)
    }

    /// Ends the session when its last user is done, unless a login is under way.
    pub(crate) fn close(&self) {
        if let Ok(mut held) = self.state.try_lock() {
            held.link = None;
        }
    }

    /// Drops a session that did not answer, because its next reply would belong to an old query.
    pub(crate) async fn discard(&self, link: &Arc<SqlSession>) {
        self.state.lock().await.link.take_if(|now| Arc::ptr_eq(now, link));
    }
}
