//! Standbys of one primary are restarted one after the other, so that commits always have a standby
//! to wait for.
//!
//! An agent that restarts its standby holds a lock in the primary. It needs no answer of the nodes
//! for that, and if it dies, the lock ends with its session. The lock orders the restarts that have no
//! permit: those for settings that are too low, and those below the feature level of permits.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::error::SqlError;
use crate::orders::SourceServer;
use crate::postgres::config::standby_minimums;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::Programs;

/// A primary that does not answer is not waited for.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A standby can start with a lowered setting only after it has replayed the primary's start with it. A
/// standby that needs longer for that restarts with the old value.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// No application's lock: "regent" in ASCII, and a number.
const TRY_LOCK_SQL: &str = "SELECT pg_try_advisory_lock(x'726567656e740001'::bigint) AS mine";

/// The right to restart, for as long as it is kept.
pub struct RestartLock {
    _session: SqlSession,
}

/// Waits for it until `by`.
pub(crate) async fn acquire(
    options: &PostgresOptions,
    programs: &Programs,
    source: &SourceServer,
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
