//! Monitors the programs that write a clone: reports their progress, detects stalls, and limits
//! their write rate.
//!
//! A backup program prints nothing while it works, and can compare files for minutes without
//! writing. So the kernel's I/O counters of its processes serve as the sign of progress. The
//! processes are identified by an environment variable that holds the clone's directory.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::paths::io_error_at;
use crate::error::{DiskError, RebuildError};
use crate::postgres::instance::Postgres;

/// The environment variable that holds the directory into which a process clones.
pub(crate) const CLONE_DIR_ENV: &str = "REGENT_DATA_DIR";
/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of times that the stall timeout is doubled. Each stall doubles it, because a
/// checkpoint or a sync can look like a stall.
const MAX_TIMEOUT_DOUBLINGS: u32 = 5;
/// Time for which a rate-limited program runs between two pauses.
const BURST: Duration = Duration::from_millis(25);
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

fn writer_pids(dir: &Path) -> Vec<Pid> {
    let word = [CLONE_DIR_ENV.as_bytes(), b"=", dir.as_os_str().as_bytes()].concat();
    let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let Some(ours) = inode(dir) else { return Vec::new() };
    let writer = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        fs::read(entry.path().join("environ")).ok()?.split(|it| *it == 0).find(|it| *it == word)?;
        // Compare inodes, because in a container the same path can be a different directory.
        let theirs = inode(&entry.path().join("root").join(dir.strip_prefix("/").ok()?))?;
        (theirs == ours).then(|| Pid::from_raw(pid))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(writer).collect()
}

fn signal(all: &[Pid], signal: Signal) {
    all.iter().for_each(|pid| _ = kill(*pid, signal));
}

/// Kills the programs of an earlier clone attempt, which keep running if the agent is killed.
///
/// # Errors
/// When a program hangs in the kernel, as on a dead NFS server, and may still write.
pub(crate) fn kill_writers(dir: &Path) -> Result<(), DiskError> {
    let deadline = std::time::Instant::now() + KILL_TIMEOUT;
    while let all @ [first, ..] = &writer_pids(dir)[..] {
        if std::time::Instant::now() > deadline {
            let why = format!("process {first} of an earlier clone is still running after SIGKILL");
            return Err(io_error_at("clone into", dir)(std::io::Error::other(why)));
        }
        signal(all, Signal::SIGKILL);
        std::thread::sleep(BURST);
    }
    Ok(())
}

fn sum_io_counter(all: &[Pid], counter: &str) -> u64 {
    let one = |pid: &Pid| {
        let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        text.lines().find_map(|line| line.strip_prefix(counter)?.parse::<u64>().ok())
    };
    all.iter().filter_map(one).sum()
}

/// Returns the number of bytes that the cloning programs have read so far from files and pipes.
pub(crate) fn bytes_read(dir: &Path) -> u64 {
    sum_io_counter(&writer_pids(dir), "rchar: ")
}

/// Limits the programs' write rate to `copy_max_mib_s` by pausing them. Never returns. The caller
/// must kill the programs after dropping this future, because they may be left paused.
pub(crate) async fn throttle<T>(pg: &Postgres, dir: &Path) -> T {
    let Some(mib_s) = pg.options.copy_max_mib_s else { return std::future::pending().await };
    let (mut before, mut since) = (0, Instant::now());
    loop {
        sleep(BURST).await;
        let dir = dir.to_owned();
        let all = pg.run_file_io(move |_, _| Ok(writer_pids(&dir))).await.unwrap_or_default();
        let bytes = sum_io_counter(&all, "wchar: ").saturating_sub(before);
        let due =
            since + Duration::from_micros(((bytes * 1_000_000) >> 20) / u64::from(mib_s.max(1)));
        if due > Instant::now() {
            signal(&all, Signal::SIGSTOP);
            tokio::time::sleep_until(due).await;
            signal(&all, Signal::SIGCONT);
        }
        (before, since) = (before + bytes, Instant::now());
    }
}

/// Runs `work`, and aborts it if it stalls. `measure` returns the bytes copied so far, and a
/// counter that changes as long as the work makes progress.
pub(crate) async fn run_with_stall_detection<T>(
    pg: &Postgres,
    work: impl Future<Output = T>,
    measure: impl Fn() -> (u64, u64) + Clone + Send + 'static,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<T, RebuildError> {
    let after = pg
        .options
        .copy_stall_timeout
        .saturating_mul(1 << pg.clone_failures.lock().stall_count.min(MAX_TIMEOUT_DOUBLINGS));
    let watch = async {
        let (mut last, mut since, mut pause) = (0, Instant::now(), PROGRESS_INTERVAL);
        loop {
            sleep(pause).await;
            let (measure, begun) = (measure.clone(), Instant::now());
            let (bytes, sign) = pg.run_file_io(move |_, _| Ok(measure())).await?;
            // Poll less often if measuring is slow, as in a directory with a million files.
            pause = PROGRESS_INTERVAL.max(begun.elapsed() * 10);
            if sign != last {
                (last, since) = (sign, Instant::now());
            }
            progress(bytes);
            if since.elapsed() > after {
                pg.clone_failures.lock().stall_count += 1;
                return Err(RebuildError::Stalled { bytes, after });
            }
        }
    };
    tokio::select! {
        done = work => Ok(done),
        stalled = watch => stalled,
    }
}
