//! A health check that logs in as a new client would. It shows whether the server is alive and
//! whether new sessions are read-only.

use tokio::time::{Instant, timeout_at};

use super::link::{self, SessionPurpose, SqlSession, get};
use super::ping;
use crate::error::SqlError;
use crate::facts::SuccessfulLogin;
use crate::postgres::names::AGENT_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::resource_exhaustion::is_local_resource_error;

/// Logs in, runs a test statement, and returns the time taken and the session's read-only default.
pub(crate) async fn probe(
    options: &PostgresOptions,
    by: Instant,
) -> Result<SuccessfulLogin, SqlError> {
    // `SHOW` is cheaper than `SELECT`, which would make the new backend load the catalogs that the
    // planner needs.
    const DIAGNOSIS_SQL: &str = "SHOW default_transaction_read_only";
    let began = Instant::now();
    let config = match link::config(options, AGENT_ROLE, SessionPurpose::Login) {
        Ok(config) => config,
        Err(SqlError::Disk(error)) if is_local_resource_error(&error) => {
            return Err(SqlError::Disk(error));
        }
        // The agent cannot read its own files, which is not the server's fault, so check liveness
        // without logging in.
        Err(SqlError::Disk(error)) => {
            let own = format!("127.0.0.1:{}", options.port);
            return Err(match timeout_at(by, ping::check_responds(&own)).await {
                Ok(Ok(())) => SqlError::NoPassword(error),
                _ => SqlError::TimedOut("check whether PostgreSQL responds"),
            });
        }
        Err(error) => return Err(error),
    };
    let link = SqlSession::connect_to_own_server(&config, &options.data_dir, by).await?;
    let row = link.row("run a test query", DIAGNOSIS_SQL, by).await?;
    let read_only = get::<String>(&row, "default_transaction_read_only")? == "on";
    Ok(SuccessfulLogin { took: began.elapsed(), read_only })
}

/// Explains slow logins: returns a setting that delays authentication, or else the wait event that
/// blocks the most sessions.
pub(crate) async fn diagnose_slow_login(
    link: &SqlSession,
    by: Instant,
) -> Result<Option<String>, SqlError> {
    const DIAGNOSIS_SQL: &str = "SELECT coalesce(
      (SELECT string_agg(name || ' is ' || current_setting(name), ', ') FROM pg_settings
         WHERE name IN ('pre_auth_delay', 'post_auth_delay') AND setting <> '0'),
      (SELECT format('%s of %s sessions wait in %s', count(*), min(total), wait_event)
         FROM (SELECT *, count(*) OVER () AS total FROM pg_stat_activity
                 WHERE backend_type = 'client backend') it
         WHERE wait_event_type IN ('Lock', 'LWLock', 'IO')
         GROUP BY wait_event ORDER BY count(*) DESC LIMIT 1)) AS why";
    get(&link.row("find out why logins are waiting", DIAGNOSIS_SQL, by).await?, "why")
}
