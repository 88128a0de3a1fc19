//! What one session shows of a reload, and the files that a reload was sent for.

use tokio::time::{Instant, timeout_at};

use crate::error::SqlError;
use crate::postgres::connection::link::{SqlSession, get, wait_for_next_poll};
use crate::postgres::connection::ping;
use crate::postgres::options::PostgresOptions;

pub(crate) const CONFIRM_RELOAD_ACTION: &str = "confirm that PostgreSQL has reloaded its settings";

/// Inode, size and time of change of each file with settings.
pub(crate) type ConfigFileStamps = [Option<(u64, u64, i64, i64)>; 3];

/// Returns when the postmaster has dealt with each signal that was sent before this call.
pub(crate) async fn wait_for_signal_handling(
    options: &PostgresOptions,
    by: Instant,
) -> Result<(), SqlError> {
    let address = format!("127.0.0.1:{}", options.port);
    loop {
        match timeout_at(by, ping::check_responds(&address)).await {
            Ok(Ok(())) => return Ok(()),
            // It could not fork, or ends.
            Ok(Err(_)) => wait_for_next_poll(by, CONFIRM_RELOAD_ACTION)
                .await
                .map_err(|_| SqlError::TimedOut(CONFIRM_RELOAD_ACTION))?,
            Err(_) => return Err(SqlError::TimedOut(CONFIRM_RELOAD_ACTION)),
        }
    }
}

/// Returns once the session has `value` for `setting`. That says nothing of the postmaster: a session that
/// was signalled earlier reads the files with its next statement.
pub(crate) async fn wait_for_setting(
    link: &SqlSession,
    setting: &'static str,
    value: &str,
    by: Instant,
) -> Result<(), SqlError> {
    // Not by a function: a session that is new would have to look that up in its catalogs first.
    let sql = format!("SHOW {setting}");
    while get::<String>(&link.row("read a setting", &sql, by).await?, setting)? != value {
        wait_for_next_poll(by, CONFIRM_RELOAD_ACTION)
            .await
            .map_err(|_| SqlError::TimedOut(CONFIRM_RELOAD_ACTION))?;
    }
    Ok(())
}

/// The files of a server that was told to read them.
pub(crate) struct ReloadedFiles(pub(crate) ConfigFileStamps);
