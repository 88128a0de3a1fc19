//! Reloads PostgreSQL's settings, and proves that the reload has happened.
//!
//! The proof needs neither a free connection nor a login. A newly forked backend replies to a
//! connection probe before it checks `max_connections`, the role or the database, and its reply
//! shows when it was forked:
//!
//! 1. The agent sends SIGHUP to the postmaster, and connects afterwards.
//! 2. The postmaster is single-threaded and accepts connections in order. It therefore accepts this
//!    one in a loop iteration that began after the signal arrived, and each iteration handles
//!    signals first (in versions 13 to 15 the handler runs before `select` returns; from 16 on the
//!    loop checks for pending signals before it accepts).
//! 3. Handling the signal means reading the settings, signalling every child and reading
//!    `pg_hba.conf`. All of that is finished before the new backend is forked.
//!
//! The reply does not show whether the settings were valid, because a file with an error changes
//! nothing. That is checked in an existing session, which reads the same files when the signal
//! reaches it. Both have read the same content if the files did not change from before the signal
//! until after that check. Otherwise the procedure is repeated.

use std::os::unix::fs::MetadataExt;

use tokio::time::Instant;

use super::reload_proof::{
    ConfigFileStamps, ReloadedFiles, wait_for_setting, wait_for_signal_handling,
};
use crate::engine::ServerProcess;
use crate::error::ServerChangeError;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::options::PostgresOptions;

async fn config_file_stamps(pg: &Postgres) -> Result<ConfigFileStamps, ServerChangeError> {
    let read_stamps = |options: &PostgresOptions, _: &_| {
        Ok([REGENT_CONF_FILE, "postgresql.conf", "postgresql.auto.conf"].map(|name| {
            let meta = std::fs::metadata(options.data_dir.join(name)).ok()?;
            Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
        }))
    };
    Ok(pg.run_file_io(read_stamps).await?)
}

/// Signals the server to reload its configuration files, which must already be written. Returns the
/// state of the files before the signal.
pub(crate) async fn request_reload(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
) -> Result<ReloadedFiles, ServerChangeError> {
    let files = config_file_stamps(pg).await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    Ok(ReloadedFiles(files))
}

/// Returns true if no configuration file has changed since the reload was requested.
pub(crate) async fn are_files_unchanged(
    pg: &Postgres,
    reloaded: &ReloadedFiles,
) -> Result<bool, ServerChangeError> {
    Ok(config_file_stamps(pg).await? == reloaded.0)
}

/// Waits until the postmaster has `value` for `setting`, and has signalled all its children to
/// reload too.
pub(crate) async fn wait_for_reload(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    mut reloaded: ReloadedFiles,
    (setting, value): (&'static str, &str),
    by: Instant,
) -> Result<(), ServerChangeError> {
    let link = pg.monitor(by).await?;
    loop {
        wait_for_signal_handling(&pg.options, by).await?;
        wait_for_setting(&link, setting, value, by).await?;
        if config_file_stamps(pg).await? == reloaded.0 {
            return Ok(());
        }
        reloaded = request_reload(pg, postmaster).await?;
    }
}
