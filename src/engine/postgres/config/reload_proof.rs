//! What one session shows of a reload, and the files that a reload was sent for.

use tokio::time::{Instant, timeout_at};

use crate::error::SqlError;
use crate::postgres::connection::link::{Link, get, pause};
use crate::postgres::connection::ping;
use crate::postgres::options::Options;

pub(crate) const READS: &str = "confirm that PostgreSQL has reloaded its settings";

/// Inode, size and time of change of each file with settings.
pub(crate) type Files = [Option<(u64, u64, i64, i64)>; 3];

/// Returns when the postmaster has dealt with each signal that was sent before this call.
pub(crate) async fn signals_are_done(options: &Options, by: Instant) -> Result<(), SqlError> {
    let address = format!("127.0.0.1:{}", options.port);
    loop {
        match timeout_at(by, ping::knock(&address)).await {
            Ok(Ok(())) => return Ok(()),
            // It could not fork, or ends.
            Ok(Err(_)) => pause(by, READS).await.map_err(|_| SqlError::TimedOut(READS))?,
            Err(_) => return Err(SqlError::TimedOut(READS)),
        }
    }
}

/// Returns once the session has `value` for `setting`. That says nothing of the postmaster: a session that
/// was signalled earlier reads the files with its next statement.
pub(crate) async fn shows(
    link: &Link,
    setting: &'static str,
    value: &str,
    by: Instant,
) -> Result<(), SqlError> {
    // Not by a function: a session that is new would have to look that up in its catalogs first.
    let sql = format!("SHOW {setting}");
    while get::<String>(&link.row("read a setting", &sql, by).await?, setting)? != value {
        pause(by, READS).await.map_err(|_| SqlError::TimedOut(READS))?;
    }
    Ok(())
}

/// The files of a server that was told to read them.
pub(crate) struct ReloadedFiles(pub(crate) Files);
