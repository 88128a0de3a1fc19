//! Whether the disk of the WAL finishes writes: a small file of its own beside the segments.
//!
//! It must never sync a file of the server's. The kernel reports a failed write only once, to the
//! process that syncs first: PostgreSQL would then never hear of the failure.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};

use regent_names::BlockingPool;
use rustix::fs::{fstatvfs, statvfs};
use tokio::sync::oneshot;

use crate::error::DiskError;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::FileOwner;

/// In `pg_wal`, which may lie on a disk of its own. PostgreSQL and its programs pass over names there that
/// are no segments.
pub(crate) const PROBE_FILE: &str = "regent.disk";

static THREADS: BlockingPool = BlockingPool::new("disk");

/// Writes and syncs the file, and returns the room that is left. This runs in a thread of its own,
/// which may hang as long as the disk does. The end of this process does not wait for that thread.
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
    // A rewind of another instance reads all files here as the server's user.
    if let Some((uid, gid)) = owner
        && file.metadata()?.uid() != uid
    {
        fchown(&file, Some(uid), Some(gid))?;
    }
    file.write_all_at(&[0; 8], 0)?;
    file.sync_data()?;
    Ok(file)
}
