//! Making the server read its settings, and the proof that it has.
//!
//! **The proof needs no free connection and no login.** A process that the server makes for a new
//! connection answers a knock before it looks for a place among `max_connections`, for a role
//! or for a database. That it answers says *when* it was made:
//!
//! 1. The agent signals the postmaster (SIGHUP), and connects after the signal was sent.
//! 2. The postmaster is one thread. It takes one connection of a socket at a time, in their order. So it
//!    takes this one in a round of its loop that began after the signal had come, and each round deals with
//!    signals first (13 to 15: their handler runs before `select` returns; from 16 on the loop looks at what
//!    is pending before it accepts).
//! 3. Dealing with the signal means: it reads its settings, signals each of its processes, reads the access
//!    list. All that is over when the new process is forked, with the postmaster's settings in its memory.
//!
//! The answer does not say whether the settings were *valid*: a file with an error in it changes nothing.
//! That is seen in a session that was open before. It reads the same files in the same way, when the
//! signal reaches it. Both read the same bytes if the files have not changed from before the signal until
//! after that session's reading; if they have, all is done again.

use std::os::unix::fs::MetadataExt;

use tokio::time::Instant;

use super::reload_proof::{
    ConfigFileStamps, ReloadedFiles, wait_for_setting, wait_for_signal_handling,
};
use crate::engine::ServerProcess;
use crate::error::ChangeError;
use crate::postgres::instance::Postgres;
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::options::PostgresOptions;

async fn config_file_stamps(pg: &Postgres) -> Result<ConfigFileStamps, ChangeError> {
    let read_stamps = |options: &PostgresOptions, _: &_| {
        Ok([REGENT_CONF_FILE, "postgresql.conf", "postgresql.auto.conf"].map(|name| {
            let meta = std::fs::metadata(options.data_dir.join(name)).ok()?;
            Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
        }))
    };
    Ok(pg.run_file_io(read_stamps).await?)
}

/// Tells the server to read its files, which are written.
pub(crate) async fn request_reload(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
) -> Result<ReloadedFiles, ChangeError> {
    let files = config_file_stamps(pg).await?;
    postmaster.reload().await.map_err(ChangeError::Signal)?;
    Ok(ReloadedFiles(files))
}

/// Whether no file has changed since the server was told to read them.
pub(crate) async fn are_files_unchanged(
    pg: &Postgres,
    reloaded: &ReloadedFiles,
) -> Result<bool, ChangeError> {
    Ok(config_file_stamps(pg).await? == reloaded.0)
}

/// Returns once the postmaster has `value` for `setting`, and has told each of its processes to read the
/// files, too.
pub(crate) async fn wait_for_reload(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    mut reloaded: ReloadedFiles,
    (setting, value): (&'static str, &str),
    by: Instant,
) -> Result<(), ChangeError> {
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
