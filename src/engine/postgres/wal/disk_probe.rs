//! Checks that the WAL disk still completes writes, by writing and syncing a small dedicated file
//! in `pg_wal`.
//!
//! The probe must never sync one of PostgreSQL's files. The kernel reports a failed write only to
//! the first process that syncs, so PostgreSQL would never learn of the failure.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};

use regent_names::BlockingPool;
use rustix::fs::{fstatvfs, statvfs};
use tokio::sync::oneshot;

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::FileOwner;

/// Name of the probe file. It is in `pg_wal`, which may be on a separate disk. PostgreSQL and its
/// tools ignore files there that are not WAL segments.
pub(crate) const PROBE_FILE: &str = "regent.disk";

static THREADS: BlockingPool = BlockingPool::new("disk");

/// Writes and syncs the probe file, and returns the free bytes on the WAL disk or the data disk,
/// whichever is less. The I/O runs in a separate thread that may hang with the disk, and process
/// exit does not wait for that thread.
pub(crate) async fn probe_disk(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<u64, DiskError> {
    let (data, path) = (options.data_dir.clone(), options.data_dir.join("pg_wal").join(PROBE_FILE));
    let failed = |path| move |source| DiskError::Io { what: "write", path, source };
    let (tx, rx) = oneshot::channel();
    let work = {
        let path = path.clone();
        move || {
            let free = || {
                let file = match write(&path, owner) {
                    Err(error) if is_full(&error) => return Ok(0),
                    written => written?,
                };
                let (wal, all) = (fstatvfs(&file)?, statvfs(&data)?);
                let free = |it: rustix::fs::StatVfs| it.f_bavail.saturating_mul(it.f_frsize);
                Ok(free(wal).min(free(all)))
            };
            let _ = tx.send(free());
        }
    };
    THREADS.run(work).map_err(failed(path.clone()))?;
    rx.await.unwrap_or_else(|_| Err(io::ErrorKind::Interrupted.into())).map_err(failed(path))
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn write(path: &std::path::Path, owner: FileOwner) -> io::Result<File> {
    let file =
        OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    // Give the file to the server's user, because another instance's `pg_rewind` reads every file
    // here as that user.
    if let Some((uid, gid)) = owner
        && file.metadata()?.uid() != uid
    {
        fchown(&file, Some(uid), Some(gid))?;
    }
    file.write_all_at(&[0; 8], 0)?;
    file.sync_data()?;
    Ok(file)
}
