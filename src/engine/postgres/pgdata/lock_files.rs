//! Removes the lock files of a server that died in a container.
//!
//! PostgreSQL takes a lock file for valid if any process or thread of its user has the pid in it. Each
//! container counts its pids from 1, so the keeper or the agent often has that number, and keeps it.
//! PostgreSQL still finds processes of the old server by their shared memory.

use std::path::Path;

use super::{durable, pg_control};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::procfs;

/// Before a server or `pg_rewind` starts on `data_dir`. Does nothing on a host.
pub(crate) fn remove_stale_pid_file(data_dir: &Path) -> Result<(), DiskError> {
    remove_if_stale(&data_dir.join("postmaster.pid"), data_dir)
}

/// Before the start of the instance's server, which also locks its socket.
pub(crate) fn remove_stale_locks(options: &PostgresOptions) -> Result<(), DiskError> {
    if let Some(sockets) = &options.socket_dir {
        remove_if_stale(
            &sockets.join(format!(".s.PGSQL.{}.lock", options.port)),
            &options.data_dir,
        )?;
    }
    remove_stale_pid_file(&options.data_dir)
}

fn remove_if_stale(file: &Path, data_dir: &Path) -> Result<(), DiskError> {
    if !procfs::is_in_other_container() {
        return Ok(());
    }
    let text = durable::read(file)?.unwrap_or_default();
    let pid = text.lines().next().and_then(|line| line.trim().parse::<i32>().ok());
    // A server in single-user mode writes its pid as a negative number.
    match pid
        .map(i32::saturating_abs)
        .filter(|pid| !pg_control::runs_in_any_namespace(*pid, data_dir))
    {
        Some(pid) => {
            tracing::info!(
                pid,
                file = %file.display(),
                "a PostgreSQL server that is no longer running left a lock file; removing it"
            );
            durable::remove(file)
        }
        None => Ok(()),
    }
}
