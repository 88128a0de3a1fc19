//! Reads the newest lines of a log file or of the systemd journal.

use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rustix::fs::OFlags;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::files::open_regular;
use super::item::{BundleItem, ItemFormat};
use super::program;

/// Selects the messages of Regent's processes, and those of systemd about their units. PostgreSQL
/// runs in the agent's unit and may log to syslog, so the unit alone would select its log too.
const JOURNAL_FILTER: [&str; 3] = ["--unit=regent*", "--identifier=regent", "--identifier=systemd"];

/// A log file to include in the bundle.
pub struct LogFile {
    /// The path inside the archive.
    pub item_path: String,
    pub source: PathBuf,
    /// False for a log in a directory that the database's user can write to. A bundle is often
    /// collected by root, and that user must not be able to add root's files to it.
    pub follows_symlink: bool,
    /// The user that must own the file, if that user has chosen its path.
    pub required_owner: Option<u32>,
}

impl LogFile {
    /// Returns the whole lines within the last `max_bytes` of the file, and whether it has more.
    fn read_tail(&self, max_bytes: usize) -> io::Result<(String, bool)> {
        let flags = if self.follows_symlink { OFlags::empty() } else { OFlags::NOFOLLOW };
        let mut file = open_regular(&self.source, flags)?;
        let metadata = file.metadata()?;
        if self.required_owner.is_some_and(|owner| owner != metadata.uid()) {
            return Err(io::Error::other("the file does not belong to PostgreSQL's user"));
        }
        let start = metadata.len().saturating_sub(max_bytes as u64);
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.take(max_bytes as u64).read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        if start == 0 {
            return Ok((text.into_owned(), false));
        }
        // Drop the partial first line. It could begin inside a secret, which would then not be
        // recognised.
        Ok((text.split_once('\n').unwrap_or_default().1.to_owned(), true))
    }
}

pub async fn read_log(log: LogFile, max_bytes: usize, deadline: Instant) -> BundleItem {
    let (path, source) = (log.item_path.clone(), log.source.display().to_string());
    match timeout_at(deadline, spawn_blocking(move || log.read_tail(max_bytes))).await {
        Ok(Ok(Ok((text, is_truncated)))) => {
            BundleItem { is_truncated, ..BundleItem::new(path, ItemFormat::Log, Ok(text)) }
        }
        Ok(Ok(Err(error))) => BundleItem::missing(path, format!("cannot read {source}: {error}")),
        Ok(Err(_)) | Err(_) => BundleItem::missing(path, program::TIMED_OUT),
    }
}

pub async fn read_journal(max_bytes: usize, deadline: Instant) -> BundleItem {
    let path = "logs/journal.log";
    let mut command = Command::new("journalctl");
    // Read the newest lines first, so that the size of the journal does not matter.
    command.args(["--reverse", "--quiet", "--no-pager", "--utc", "--output=short-iso-precise"]);
    command.args(JOURNAL_FILTER).env("SYSTEMD_COLORS", "0");
    let output = match program::run(command, max_bytes, deadline).await {
        Ok(output) => output,
        Err(reason) => return BundleItem::missing(path, reason),
    };
    let complaint = output.stderr.lines().next_back().map(|line| format!("journalctl: {line}"));
    let mut lines = Vec::from_iter(output.stdout.split_inclusive('\n'));
    lines.pop_if(|last| !last.ends_with('\n'));
    if lines.is_empty() {
        let reason = "the journal has no entries of Regent that this user may read";
        let detail = complaint.map(|text| format!(" ({text})")).unwrap_or_default();
        return BundleItem::missing(path, format!("{reason}{detail}"));
    }
    let failure = output.status.filter(|status| !status.success());
    BundleItem {
        is_truncated: output.status.is_none(),
        note: complaint.or_else(|| failure.map(|status| format!("journalctl ended with {status}"))),
        ..BundleItem::new(path, ItemFormat::Log, Ok(lines.into_iter().rev().collect()))
    }
}
