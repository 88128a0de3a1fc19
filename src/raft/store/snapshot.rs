//! Stores Raft snapshots as checksummed files, and keeps the newest two.
//!
//! A file gets its final name only after it is synced, so a wrong checksum means later corruption,
//! and such a file is skipped with a warning. A file in a newer format is left untouched, and makes
//! loading fail until the newer release is installed again.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::record::{u32_at, u64_at};
use super::vfs::{OpenMode, Vfs};

/// Number of snapshots kept: the newest, and one fallback. The log is purged only up to the
/// fallback (see `compaction`), which would otherwise be unusable.
pub const KEPT_SNAPSHOTS: usize = 2;

const MAGIC: &[u8; 8] = b"RegntSnp";
/// The snapshot format that this release writes, and the newest that it reads. The header checksum
/// and the format field have the same position in all versions.
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 40;
const TEMPORARY_NAME: &str = "snapshot-new.tmp";

/// The contents of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSnapshot {
    /// The encoded metadata, which the store does not interpret.
    pub meta: Bytes,
    /// The encoded replicated state.
    pub data: Bytes,
}

/// The result of [`SnapshotDir::load_newest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedSnapshot {
    /// The newest intact snapshot. If a newer one was damaged, this one may end before the log
    /// begins, and the coordinator must then not start.
    pub newest: Option<StoredSnapshot>,
    /// Metadata of the second-newest intact snapshot. Only [`SnapshotDir::load_with_fallback`] sets
    /// it.
    pub fallback: Option<Bytes>,
    /// One warning for each damaged file that was skipped.
    pub damage_warnings: Vec<String>,
}

/// The directory that contains a coordinator's Raft snapshots.
pub struct SnapshotDir {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    next_number: u64,
    /// Numbers of the files that were found damaged. They do not count as kept, and the next save
    /// removes them.
    damaged: BTreeSet<u64>,
}

impl SnapshotDir {
    /// Opens or creates the directory, and removes any temporary file that a crash left.
    pub fn open(vfs: Arc<dyn Vfs>, dir: &Path) -> io::Result<Self> {
        vfs.create_dir_all(dir)?;
        match vfs.remove(&dir.join(TEMPORARY_NAME)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        // A file that is listed in the directory may not have a durable name yet.
        vfs.sync_dir(dir)?;
        let mut snapshots =
            Self { vfs, dir: dir.to_path_buf(), next_number: 1, damaged: BTreeSet::new() };
        if let Some(newest) = snapshots.snapshot_numbers()?.last() {
            snapshots.next_number = newest + 1;
        }
        Ok(snapshots)
    }

    /// Saves a snapshot durably, then removes all but the two newest intact snapshots. An error
    /// leaves the existing snapshots in place, so the call can be retried after a full disk.
    pub fn save(&mut self, meta: &[u8], data: &[u8]) -> io::Result<()> {
        let temporary = self.dir.join(TEMPORARY_NAME);
        let path = self.dir.join(file_name(self.next_number));
        let written = self.write(&temporary, meta, data);
        if let Err(error) = written.and_then(|()| self.vfs.rename(&temporary, &path)) {
            // Remove the incomplete file, because it would only waste space.
            let _ = self.vfs.remove(&temporary);
            return Err(error);
        }
        // Advance the number even if the directory sync fails, because the file name is now in use.
        self.next_number += 1;
        self.vfs.sync_dir(&self.dir)?;
        // The new snapshot is safe. An old one that cannot be removed only uses space, and the next
        // save tries again.
        if let Err(error) = self.remove_old() {
            tracing::warn!(
                %error,
                dir = %self.dir.display(),
                "could not remove an old Raft snapshot; it uses disk space until the next \
                 snapshot, when removal is tried again"
            );
        }
        Ok(())
    }

    /// Reads the newest intact snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a file has a newer format.
    pub fn load_newest(&mut self) -> io::Result<LoadedSnapshot> {
        self.load(false)
    }

    /// Reads the newest intact snapshot, and the metadata of the fallback snapshot.
    ///
    /// # Errors
    /// The same as for [`Self::load_newest`].
    pub fn load_with_fallback(&mut self) -> io::Result<LoadedSnapshot> {
        self.load(true)
    }

    fn load(&mut self, with_fallback: bool) -> io::Result<LoadedSnapshot> {
        let mut loaded = LoadedSnapshot::default();
        for number in self.snapshot_numbers()?.into_iter().rev() {
            let path = self.dir.join(file_name(number));
            match decode(&Bytes::from(self.vfs.read(&path)?)) {
                Ok(snapshot) if loaded.newest.is_some() => {
                    loaded.fallback = Some(snapshot.meta);
                    break;
                }
                Ok(snapshot) => loaded.newest = Some(snapshot),
                Err(SnapshotFileError::Newer(format)) => {
                    let text = format!(
                        "{} has snapshot format {format}, but this release reads only formats up \
                         to {FORMAT}: install the newer release. The file was not changed",
                        path.display()
                    );
                    return Err(io::Error::new(io::ErrorKind::Unsupported, text));
                }
                Err(SnapshotFileError::Damaged(what)) => {
                    self.damaged.insert(number);
                    loaded.damage_warnings.push(format!(
                        "{}: {what}; an older snapshot is used instead if the Raft log still has \
                         all entries after it",
                        path.display()
                    ));
                }
            }
            if loaded.newest.is_some() && !with_fallback {
                break;
            }
        }
        Ok(loaded)
    }

    /// Corrupts the newest snapshot file, for tests.
    #[cfg(test)]
    pub(crate) fn damage_newest(&self) {
        let newest = *self.snapshot_numbers().expect("readable").last().expect("there is one");
        let mut file =
            self.vfs.open(&self.dir.join(file_name(newest)), OpenMode::Existing).expect("there");
        file.write_all_at(b"x", 50).expect("there is space");
    }

    fn write(&self, path: &Path, meta: &[u8], data: &[u8]) -> io::Result<()> {
        let mut file = self.vfs.open(path, OpenMode::Create)?;
        let head = encode_header(meta, data)?;
        file.write_all_at(&head, 0)?;
        file.write_all_at(meta, head.len() as u64)?;
        file.write_all_at(data, (head.len() + meta.len()) as u64)?;
        file.sync_data()
    }

    fn remove_old(&mut self) -> io::Result<()> {
        let numbers = self.snapshot_numbers()?;
        let (damaged, intact): (Vec<u64>, Vec<u64>) =
            numbers.into_iter().partition(|number| self.damaged.contains(number));
        let excess = intact.len().saturating_sub(KEPT_SNAPSHOTS);
        for number in damaged.iter().chain(&intact[..excess]) {
            self.vfs.remove(&self.dir.join(file_name(*number)))?;
            self.damaged.remove(number);
        }
        Ok(())
    }

    fn snapshot_numbers(&self) -> io::Result<Vec<u64>> {
        let names = self.vfs.list(&self.dir)?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|n| parse_file_name(n)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// True if `dir` contains at least one snapshot. Temporary files do not count.
pub(super) fn exists_in(vfs: &dyn Vfs, dir: &Path) -> io::Result<bool> {
    match vfs.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| parse_file_name(name).is_some())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn file_name(number: u64) -> String {
    format!("snapshot-{number:016x}.snap")
}

fn parse_file_name(name: &str) -> Option<u64> {
    let hex = name.strip_prefix("snapshot-")?.strip_suffix(".snap")?;
    u64::from_str_radix(hex, 16).ok().filter(|_| hex.len() == 16)
}

fn encode_header(meta: &[u8], data: &[u8]) -> io::Result<Vec<u8>> {
    let meta_bytes = u32::try_from(meta.len())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "the metadata is too large"))?;
    let mut head = Vec::with_capacity(HEADER_BYTES);
    head.extend_from_slice(MAGIC);
    head.extend_from_slice(&FORMAT.to_le_bytes());
    head.extend_from_slice(&meta_bytes.to_le_bytes());
    head.extend_from_slice(&(data.len() as u64).to_le_bytes());
    head.extend_from_slice(&crc32c::crc32c(meta).to_le_bytes());
    head.extend_from_slice(&crc32c::crc32c(data).to_le_bytes());
    head.extend_from_slice(&[0; 4]);
    let crc = crc32c::crc32c(&head);
    head.extend_from_slice(&crc.to_le_bytes());
    Ok(head)
}

/// The reason why a snapshot file could not be decoded.
enum SnapshotFileError {
    /// The file was corrupted after it was written.
    Damaged(String),
    /// A newer release wrote the file, in this format.
    Newer(u32),
}

fn decode(bytes: &Bytes) -> Result<StoredSnapshot, SnapshotFileError> {
    let damaged = |what: &str| Err(SnapshotFileError::Damaged(what.to_string()));
    if bytes.len() < HEADER_BYTES || &bytes[..8] != MAGIC {
        return damaged("this is not a snapshot file");
    }
    if u32_at(bytes, 36) != crc32c::crc32c(&bytes[..36]) {
        return damaged("the header's checksum is wrong");
    }
    match u32_at(bytes, 8) {
        FORMAT => {}
        newer if newer > FORMAT => return Err(SnapshotFileError::Newer(newer)),
        other => return damaged(&format!("unknown snapshot format {other}")),
    }
    let meta_end = HEADER_BYTES.saturating_add(u32_at(bytes, 12) as usize);
    let data_bytes = usize::try_from(u64_at(bytes, 16)).unwrap_or(usize::MAX);
    let length = meta_end.saturating_add(data_bytes);
    if length != bytes.len() {
        return damaged(&format!("{} bytes long, {length} expected", bytes.len()));
    }
    let meta = bytes.slice(HEADER_BYTES..meta_end);
    let data = bytes.slice(meta_end..);
    if crc32c::crc32c(&meta) != u32_at(bytes, 24) || crc32c::crc32c(&data) != u32_at(bytes, 28) {
        return damaged("the checksum is wrong");
    }
    Ok(StoredSnapshot { meta, data })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::store::sim_disk::SimDisk;

    /// After a step back to an older release. It was called damaged, and the next save removed it.
    #[test]
    fn a_snapshot_of_a_newer_format_is_named_and_kept() {
        let (disk, dir) = (SimDisk::new(), Path::new("/snapshots"));
        let open = || SnapshotDir::open(Arc::new(disk.clone()), dir).unwrap();
        open().save(b"old meta", b"old data").unwrap();
        open().save(b"meta", b"data").unwrap();
        let path = dir.join(file_name(2));
        let mut newer = disk.read(&path).unwrap();
        newer[8] = 2;
        let crc = crc32c::crc32c(&newer[..36]);
        newer[36..40].copy_from_slice(&crc.to_le_bytes());
        disk.overwrite(&path, &newer);
        let mut snapshots = open();
        for loaded in [snapshots.load_newest(), snapshots.load_with_fallback()] {
            let why = loaded.unwrap_err().to_string();
            assert!(why.contains("snapshot-0000000000000002.snap has snapshot format 2"), "{why}");
        }
        snapshots.save(b"next meta", b"next data").unwrap();
        assert_eq!(disk.read(&path).unwrap(), newer);
    }
}
