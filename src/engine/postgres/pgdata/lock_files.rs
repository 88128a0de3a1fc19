//! Removes the lock files of a server that died in a container.
//!
//! PostgreSQL considers a lock file valid if any process or thread of its user has the recorded
//! pid. Each container numbers its pids from 1, so Regent's long-running supervisor or agent often
//! has that pid. PostgreSQL still detects surviving processes of the old server through shared
//! memory.

use std::path::Path;

use super::{durable, pg_control};
use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::procfs;

/// Removes a stale `postmaster.pid` before a server or `pg_rewind` starts on `data_dir`. Does
/// nothing outside a container.
pub(crate) fn remove_stale_pid_file(data_dir: &Path) -> Result<(), DiskError> {
    remove_if_stale(&data_dir.join("postmaster.pid"), data_dir)
}

/// Removes a stale `postmaster.pid` and a stale socket lock file before the instance's server
/// starts.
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
