//! Copies the managed program's log file to the container's standard output.
//!
//! The program logs to a file, as it does on a host, because the agent reads that file to find out
//! why a start failed. As a result, a stalled reader of standard output blocks only the copying
//! thread, and never the program or fencing.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};

/// Interval between checks of the log file for new data.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that the fencer waits before it exits, so that the last log lines are copied to
/// standard output.
pub(crate) const FINAL_FLUSH_DELAY: Duration = Duration::from_millis(250);
/// Number of already copied bytes at the end of the log file that stay on the volume. Older data is
/// deallocated, because no logrotate runs in a container.
const RETAINED_LOG_BYTES: u64 = 8 << 20;

/// Starts a thread that copies new data from the log file at `path` to standard output, beginning
/// at the current end of the file.
pub(super) fn spawn_copy_thread(path: &Path) -> io::Result<()> {
    let mut out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut copied = std::fs::metadata(path).map_or(0, |file| file.len());
    let path = path.to_owned();
    let body = move || {
        let mut has_failed = false;
        loop {
            match copy_new_data(&path, &mut copied, &mut out) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => copied = 0,
                Err(_) if has_failed => {}
                Err(error) => {
                    has_failed = true;
                    eprintln!("cannot copy or truncate {}: {error}", path.display());
                }
            }
            std::thread::sleep(LOG_POLL_INTERVAL);
        }
    };
    std::thread::Builder::new().name("log".to_owned()).spawn(body).map(drop)
}

fn copy_new_data(path: &Path, copied: &mut u64, out: &mut impl Write) -> io::Result<()> {
    let end = std::fs::metadata(path)?.len();
    if end == *copied {
        return Ok(());
    }
    if end < *copied {
        *copied = 0;
    }
    let file = File::options().read(true).write(true).open(path)?;
    let mut chunk = [0; 16 * 1024];
    while *copied < end {
        let count @ 1.. = file.read_at(&mut chunk, *copied)? else { break };
        out.write_all(&chunk[..count])?;
        *copied += count as u64;
    }
    if *copied > RETAINED_LOG_BYTES {
        // Free the old data by punching a hole. Truncating the file would lose any lines that the
        // program appends at the same time.
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, hole, 0, *copied - RETAINED_LOG_BYTES)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn each_byte_is_copied_once_and_only_the_newest_use_disk_space() {
        let path = std::env::temp_dir().join(format!("regent-log-{}", std::process::id()));
        let (text, mut copied, mut out) = (vec![b'x'; 12 << 20], 0, Vec::new());
        std::fs::write(&path, &text).unwrap();
        for _ in 0..2 {
            copy_new_data(&path, &mut copied, &mut out).unwrap();
        }
        assert!(out == text);
        assert!(std::fs::metadata(&path).unwrap().blocks() * 512 < 9 << 20);
        assert!(std::fs::read(&path).unwrap().ends_with(&text[..8 << 20]));
        std::fs::write(&path, "emptied").unwrap();
        copy_new_data(&path, &mut copied, &mut out).unwrap();
        assert!(out.ends_with(b"xemptied"));
        std::fs::remove_file(&path).unwrap();
    }
}
