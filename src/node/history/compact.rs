//! Reclaims disk space after the audit retention was set or lowered. sled's file hardly shrinks
//! when records are deleted, so the coordinator copies the retained records into a new store at
//! startup.
//!
//! ```text
//! write and sync history.compacted → rename history to history.expired → delete history.expired
//!   → rename history.compacted to history
//! ```
//! After a crash, `history` is complete if it exists. Otherwise `history.compacted` is complete.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::store::{AuditStore, LOCK_WAIT, StoreError, wait_for_lock};

/// A store is compacted if it is this many times as large as its retained records. A large, fresh
/// store is less than twice as large.
const SPARSE_FACTOR: u64 = 3;
/// Fixed overhead of sled's own segments, which compaction cannot reclaim.
const STORE_OVERHEAD_BYTES: u64 = 2 * 1024 * 1024;

/// Compacts the store if that saves enough space, keeping the records from `retain_from` on.
/// Returns the store to use, and true if it was compacted.
pub(super) fn compact(
    store: AuditStore,
    dir: &Path,
    retain_from: u64,
) -> Result<(AuditStore, bool), StoreError> {
    let before_bytes = store.bytes();
    if before_bytes <= SPARSE_FACTOR * store.record_bytes(retain_from)? + STORE_OVERHEAD_BYTES {
        return Ok((store, false));
    }
    let (new, old) = (dir.with_extension("compacted"), dir.with_extension("expired"));
    // A power failure may have undone the deletion of the previous expired store.
    let _ = fs::remove_dir_all(&old);
    if let Err(error) =
        store.copy_to(&new, retain_from).and_then(|()| wait_for_lock(&new, LOCK_WAIT))
    {
        tracing::warn!(
            %error,
            "cannot compact this coordinator's copy of the audit log; deleting the expired \
             records without compacting"
        );
        let _ = fs::remove_dir_all(&new);
        return Ok((store, false));
    }
    drop(store);
    wait_for_lock(dir, LOCK_WAIT)?;
    fs::rename(dir, old)?;
    finish(dir)?;
    let store = AuditStore::open(dir)?;
    tracing::info!(
        before_bytes,
        after_bytes = store.bytes(),
        "compacted this coordinator's copy of the audit log"
    );
    Ok((store, true))
}

/// Completes or discards a compaction. Call it before the store in `dir` is opened.
pub(super) fn finish(dir: &Path) -> io::Result<()> {
    let (new, old) = (dir.with_extension("compacted"), dir.with_extension("expired"));
    if !new.exists() {
        return Ok(());
    }
    if dir.exists() {
        return fs::remove_dir_all(&new);
    }
    // Delete the old store first, so that `history.compacted` marks the compaction as unfinished
    // until the last step.
    let sync_names = || dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all());
    sync_names()?;
    if old.exists() {
        fs::remove_dir_all(&old)?;
    }
    fs::rename(&new, dir)?;
    sync_names()
}
