//! Serializes the restarts of one primary's standbys, so that commits always have a standby to
//! acknowledge them.
//!
//! An agent holds an advisory lock on the primary while it restarts its standby. This works without
//! the coordinators, and the lock is released if the agent dies. It covers the restarts that have
//! no disruption permit: those for settings that are too low, and those at a feature level without
//! permits.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::error::SqlError;
use crate::orders::CopySourceServer;
use crate::postgres::config::standby_minimums;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

/// Time limit for connecting to the primary.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for the standby to replay the primary's start with a lowered setting. Only then can
/// the standby use the lower value. A slower standby restarts with the old value.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Tries to take the lock. The key is "regent" in ASCII plus a number, to avoid the keys of
/// applications.
const TRY_LOCK_SQL: &str = "SELECT pg_try_advisory_lock(x'726567656e740001'::bigint) AS mine";

/// The advisory lock that permits this standby to restart. Dropping it releases the lock.
pub struct RestartLock {
    _session: SqlSession,
}

/// Acquires the restart lock on the primary `source`, waiting until `by`.
pub(crate) async fn acquire(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    source: &CopySourceServer,
    by: Instant,
) -> Result<RestartLock, SqlError> {
    let link = SqlSession::connect_remote(
        options,
        source,
        CONNECT_TIMEOUT,
        by.min(Instant::now() + CONNECT_TIMEOUT),
    )
    .await?;
    let replayed_by = by.min(Instant::now() + REPLAY_TIMEOUT);
    while Instant::now() < replayed_by
        && standby_minimums::are_minimums_outdated(options, programs, &link, by).await
    {
        sleep(RETRY_INTERVAL).await;
    }
    loop {
        let row = link.row("wait for this standby's turn to restart", TRY_LOCK_SQL, by).await?;
        if get::<bool>(&row, "mine")? {
            return Ok(RestartLock { _session: link });
        }
        let waited = timeout_at(by, sleep(RETRY_INTERVAL)).await;
        waited.map_err(|_| {
            SqlError::TimedOut("get this standby's turn to restart (another standby is restarting)")
        })?;
    }
}
