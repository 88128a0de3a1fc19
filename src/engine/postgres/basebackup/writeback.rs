//! Flushes a clone to disk continuously while it is being written.
//!
//! Otherwise the kernel, or the final sync, would write gigabytes at once and fill the disk's queue
//! for many seconds. Every commit of a primary or a coordinator on the same disk would then wait,
//! which can cost it its role.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::paths::io_error_at;
use crate::error::DiskError;
use crate::postgres::task;

/// Interval between syncs. A fast clone writes some tens of megabytes in this time.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);
/// Smaller files are skipped, because syncing each of them would cost more than writing their data.
const MIN_FILE_BYTES: u64 = 1 << 20;
/// Allowance for file timestamps, which the kernel takes from a clock that may be one tick behind.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// Collects the large files below `dir` that have changed since `since`. Symlinks are not followed.
fn collect_changed_files(dir: &Path, since: SystemTime, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(meta) = entry.metadata() else { continue };
        // Use `ctime`, because a backup program resets the modification time.
        let at = Duration::new(meta.ctime().unsigned_abs(), meta.ctime_nsec() as u32);
        if meta.is_dir() {
            collect_changed_files(&entry.path(), since, found);
        } else if meta.is_file() && meta.len() >= MIN_FILE_BYTES && UNIX_EPOCH + at >= since {
            found.push(entry.path());
        }
    }
}

/// Syncs the large files that have changed. Returns how long it took to find them.
fn sync_changed(dirs: &[PathBuf], since: SystemTime) -> Result<Duration, DiskError> {
    let (begun, mut files) = (Instant::now(), Vec::new());
    dirs.iter().for_each(|dir| collect_changed_files(dir, since, &mut files));
    let searched = begun.elapsed();
    for path in &files {
        // The program may have renamed the file.
        let Ok(file) = File::open(path) else { continue };
        file.sync_data().map_err(io_error_at("sync", path))?;
    }
    Ok(searched)
}

/// Runs `work`, which writes a clone into `dirs`, and periodically syncs the written files. The
/// clone still needs a final sync.
///
/// # Errors
/// When a sync fails. The kernel may report such an error only once, so the result of every sync is
/// awaited.
pub(crate) async fn with_periodic_sync<T>(
    dirs: Vec<PathBuf>,
    work: impl Future<Output = T>,
) -> Result<T, DiskError> {
    let (mut work, mut since, mut pause) =
        (Box::pin(work), SystemTime::now() - CLOCK_TICK, SYNC_INTERVAL);
    loop {
        if let Ok(done) = tokio::time::timeout(pause, &mut work).await {
            return Ok(done);
        }
        let (dirs, from) =
            (dirs.clone(), std::mem::replace(&mut since, SystemTime::now() - CLOCK_TICK));
        let mut pass = std::pin::pin!(task::run_blocking(move || sync_changed(&dirs, from)));
        tokio::select! {
            // A directory with a million files is searched less often.
            searched = &mut pass => pause = SYNC_INTERVAL.max(searched? * 10),
            done = &mut work => return pass.await.map(|_| done),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_large_file_counts_by_its_last_change_even_with_the_time_of_its_backup() {
        let home = std::env::temp_dir().join(format!("regent-back-{}", rand::random::<u64>()));
        fs::create_dir_all(home.join("base/5")).unwrap();
        let before = SystemTime::now() - CLOCK_TICK;
        for (name, bytes) in
            [("base/5/large", MIN_FILE_BYTES), ("base/5/small", MIN_FILE_BYTES - 1)]
        {
            let file = File::create(home.join(name)).unwrap();
            file.set_len(bytes).unwrap();
            file.set_modified(UNIX_EPOCH).unwrap();
        }
        std::os::unix::fs::symlink("base", home.join("link")).unwrap();
        let (mut found, mut later) = (Vec::new(), Vec::new());
        collect_changed_files(&home, before, &mut found);
        collect_changed_files(&home, SystemTime::now() + CLOCK_TICK, &mut later);
        fs::remove_dir_all(&home).unwrap();
        assert_eq!((found, later), (vec![home.join("base/5/large")], vec![]));
    }
}
