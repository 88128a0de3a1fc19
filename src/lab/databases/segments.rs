//! Removes the shared memory that a killed PostgreSQL server leaves behind.
//!
//! PostgreSQL removes it only at the next start on the same data directory, which may never happen
//! in a lab or test. Segments do not identify their owner, so they are recorded while the server
//! runs.
//!
//! The System V segment is never removed while a process is attached, because it keeps a second
//! postmaster out of the data directory. This file uses only `std`, because `tests/support/fixtures`
//! includes it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

const POSIX_SHM_PREFIX: &str = "/dev/shm/PostgreSQL.";
/// How long the processes of a killed server may take to detach.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies the shared memory of one run of a PostgreSQL server. Keys and file names get reused,
/// so the key is paired with the segment id, and the control segment with its inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedMemorySegments {
    key: u32,
    id: u64,
    /// The number in the name of the control segment, which lists the server's other files in `/dev/shm`.
    control: u32,
    inode: u64,
}

impl SharedMemorySegments {
    /// Returns the segments that the postmaster `pid` has mapped, or `None` if it has no System V
    /// segment.
    pub fn of_postmaster(pid: u32) -> Option<Self> {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
        let mapped = |prefix: &str, radix| {
            maps.lines().filter(|line| line.contains(prefix)).find_map(|line| {
                let mut words = line.split_whitespace().skip(4);
                let inode = words.next()?.parse().ok()?;
                Some((u32::from_str_radix(words.next()?.strip_prefix(prefix)?, radix).ok()?, inode))
            })
        };
        // The kernel shows the id of a System V segment as its inode.
        let (key, id) = mapped("/SYSV", 16)?;
        let (control, inode) = mapped(POSIX_SHM_PREFIX, 10).unwrap_or_default();
        Some(Self { key, id, control, inode })
    }

    /// Parses the System V segment's key and id from the contents of `postmaster.pid`.
    pub fn of_lock_file(text: &str) -> Option<Self> {
        let (key, id) = text.lines().nth(6)?.trim().split_once(' ')?;
        let key = key.parse::<u64>().ok()? as u32;
        Some(Self { key, id: id.trim().parse().ok()?, control: 0, inode: 0 })
    }

    /// Encodes the segment identifiers as a file name.
    pub fn file_name(&self) -> String {
        format!("{}-{}-{}-{}", self.key, self.id, self.control, self.inode)
    }

    /// Decodes a file name produced by `SharedMemorySegments::file_name`.
    pub fn from_file_name(name: &str) -> Option<Self> {
        let [key, id, control, inode] = name.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let (key, id) = (key.parse().ok()?, id.parse().ok()?);
        Some(Self { key, id, control: control.parse().ok()?, inode: inode.parse().ok()? })
    }

    /// Removes the remaining segments, unless the server is still running. Errors are ignored,
    /// because most segments are already gone.
    pub fn remove_if_unused(&self) {
        let deadline = Instant::now() + DETACH_TIMEOUT;
        while self.attached_count().is_some_and(|count| count > 0) {
            if Instant::now() >= deadline {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let control = format!("{POSIX_SHM_PREFIX}{}", self.control);
        if fs::metadata(&control).is_ok_and(|found| found.ino() == self.inode) {
            for number in
                parse_control_segment(&fs::read(&control).unwrap_or_default()).unwrap_or_default()
            {
                let _ = fs::remove_file(format!("{POSIX_SHM_PREFIX}{number}"));
            }
            let _ = fs::remove_file(control);
        }
        if self.attached_count() == Some(0) {
            let _ = Command::new("ipcrm").args(["-m", &self.id.to_string()]).output();
        }
    }

    /// Returns the number of processes attached to the System V segment, or `None` if the segment
    /// is gone.
    fn attached_count(&self) -> Option<u64> {
        let own = [self.key.cast_signed().to_string(), self.id.to_string()];
        fs::read_to_string("/proc/sysvipc/shm").ok()?.lines().find_map(|line| {
            let words: Vec<_> = line.split_whitespace().collect();
            words.get(6).filter(|_| words[..2] == own)?.parse().ok()
        })
    }
}

/// Returns the numbers of the segments in use that a control segment lists. The layout is
/// `dsm_control_header` in PostgreSQL's `dsm.c`.
fn parse_control_segment(control: &[u8]) -> Option<Vec<u32>> {
    const MAGIC: u32 = 0x9a50_3d32;
    let word = |at: usize| Some(u32::from_ne_bytes(*control.get(at..)?.first_chunk()?));
    word(0).filter(|magic| *magic == MAGIC)?;
    let (count, capacity) = (word(4)? as usize, word(8)? as usize);
    // The item size depends on the PostgreSQL version. Division yields it, because the header has
    // fewer bytes than there are items.
    let (size, header) = (control.len().checked_div(capacity)?, control.len() % capacity);
    let items = (0..count.min(capacity)).map(|nth| header + nth * size);
    // An item begins with the segment's number and its count of references.
    Some(items.filter(|at| word(at + 4) > Some(0)).filter_map(word).collect())
}
