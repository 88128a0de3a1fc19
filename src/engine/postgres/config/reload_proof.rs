//! Building blocks for confirming a reload: waiting for the postmaster to handle its signals,
//! checking a setting in one session, and recording the state of the configuration files.

use tokio::time::{Instant, timeout_at};

use crate::error::SqlError;
use crate::postgres::connection::link::{SqlSession, get, wait_for_next_poll};
use crate::postgres::connection::ping;
use crate::postgres::options::PostgresOptions;

pub(crate) const CONFIRM_RELOAD_ACTION: &str = "confirm that PostgreSQL has reloaded its settings";

/// The inode, size and modification time of each configuration file.
pub(crate) type ConfigFileStamps = [Option<(u64, u64, i64, i64)>; 3];

/// Waits until the postmaster has handled every signal that was sent before this call.
pub(crate) async fn wait_for_signal_handling(
    options: &PostgresOptions,
    by: Instant,
) -> Result<(), SqlError> {
    let address = format!("127.0.0.1:{}", options.port);
    loop {
        match timeout_at(by, ping::check_responds(&address)).await {
            Ok(Ok(())) => return Ok(()),
            // The postmaster could not fork or is shutting down, so try again.
            Ok(Err(_)) => wait_for_next_poll(by, CONFIRM_RELOAD_ACTION)
                .await
                .map_err(|_| SqlError::TimedOut(CONFIRM_RELOAD_ACTION))?,
            Err(_) => return Err(SqlError::TimedOut(CONFIRM_RELOAD_ACTION)),
        }
    }
}

/// Waits until the session has `value` for `setting`. This proves nothing about the postmaster,
/// because a session that was signalled earlier reads the files at its next statement.
pub(crate) async fn wait_for_setting(
    link: &SqlSession,
    setting: &'static str,
    value: &str,
    by: Instant,
) -> Result<(), SqlError> {
    // Use `SHOW` instead of a function, which a new session would first have to look up in the
    // catalogs.
    let sql = format!("SHOW {setting}");
    while get::<String>(&link.row("read a setting", &sql, by).await?, setting)? != value {
        wait_for_next_poll(by, CONFIRM_RELOAD_ACTION)
            .await
            .map_err(|_| SqlError::TimedOut(CONFIRM_RELOAD_ACTION))?;
    }
    Ok(())
}

/// The state of the configuration files at the time when a reload was requested.
pub(crate) struct ReloadedFiles(pub(crate) ConfigFileStamps);
