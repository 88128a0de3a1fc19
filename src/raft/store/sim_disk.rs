//! A deterministic in-memory disk with seeded faults and enumerable crash states.
//!
//! For each file it keeps the durable contents and a list of unsynced changes, sector by sector. A
//! crash chooses which of those changes reached the disk, so tests can try every combination.
//!
//! It assumes that sector writes and renames are atomic, and that synced data survives. It assumes
//! no order among unsynced changes, whether within a file, between files or between directory
//! entries.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::frame::SECTOR_BYTES;
use super::vfs::{OpenMode, VFile, Vfs};

/// An unsynced change to a file, which a crash keeps or loses as a whole.
#[derive(Clone, Debug)]
enum FileChange {
    /// A write within a single sector.
    Write { offset: u64, bytes: Vec<u8> },
    /// A change of the file's length.
    Resize { len: u64 },
}

/// An unsynced change to a directory entry.
#[derive(Clone, Debug)]
enum DirectoryChange {
    Link { path: PathBuf, file: u64 },
    Unlink { path: PathBuf, file: u64 },
    Rename { from: PathBuf, to: PathBuf, file: u64 },
}

impl DirectoryChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Link { path, .. } | Self::Unlink { path, .. } => path.parent(),
            Self::Rename { to, .. } => to.parent(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct SimFile {
    /// The contents that reads return, including unsynced changes.
    visible: Vec<u8>,
    /// The contents that are certain to survive a crash.
    durable: Vec<u8>,
    pending: Vec<FileChange>,
    /// Changes whose sync failed. No later sync writes them, and a crash may or may not keep them.
    failed_sync_changes: Vec<FileChange>,
}

#[derive(Clone, Debug, Default)]
struct SimDiskState {
    files: BTreeMap<u64, SimFile>,
    next_file: u64,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    pending_names: Vec<DirectoryChange>,
    dirs: Vec<PathBuf>,
    locks: Vec<PathBuf>,
    /// Incremented by each crash or kill, which invalidates all earlier handles and locks.
    generation: u64,
    operations: u64,
    power_off_after: Option<u64>,
    capacity: Option<u64>,
    failing_syncs: u64,
    failing_writes: u64,
    failing_removes: u64,
    short_writes: u64,
}

/// A handle to a simulated disk. Clones refer to the same disk.
#[derive(Clone, Debug, Default)]
pub struct SimDisk(Arc<Mutex<SimDiskState>>);

impl SimDisk {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an independent copy of the disk's current state. Open handles keep referring to the
    /// original.
    pub fn fork(&self) -> Self {
        let mut disk = self.0.lock().clone();
        disk.generation += 1;
        disk.locks.clear();
        Self(Arc::new(Mutex::new(disk)))
    }

    /// Returns the number of calls so far that could have modified the disk.
    pub fn mutating_call_count(&self) -> u64 {
        self.0.lock().operations
    }

    /// Cuts the power after this many more changes. Every later change fails without effect, until
    /// [`SimDisk::crash`] is called.
    pub fn power_off_after(&self, changes: u64) {
        let mut disk = self.0.lock();
        disk.power_off_after = Some(disk.operations + changes);
    }

    /// Limits the disk to this many bytes of file content; `None` lifts the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.lock().capacity = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used()
    }

    /// Makes the next `count` file syncs fail with EIO. Their data may or may not survive a crash.
    pub fn fail_syncs(&self, count: u64) {
        self.0.lock().failing_syncs = count;
    }

    /// Makes the next `count` writes fail with EIO after writing about half of their data.
    pub fn fail_writes(&self, count: u64) {
        self.0.lock().failing_writes = count;
    }

    /// Makes the next `count` file removals fail with EIO, and leave the files in place.
    pub fn fail_removes(&self, count: u64) {
        self.0.lock().failing_removes = count;
    }

    /// Makes the next `count` writes fail halfway with "no space" although the space was reserved,
    /// as can happen with thin provisioning and copy-on-write file systems.
    pub fn cut_writes_short(&self, count: u64) {
        self.0.lock().short_writes = count;
    }

    /// Durably flips one bit of a file. Returns false if the file has no such byte.
    pub fn flip_bit(&self, path: &Path, byte: u64, bit: u8) -> bool {
        let mut disk = self.0.lock();
        let Some(file) = disk.names.get(path).copied() else {
            return false;
        };
        let file = disk.files.entry(file).or_default();
        let at = byte as usize;
        let mask = 1u8 << (bit % 8);
        let mut hit = false;
        for content in [&mut file.visible, &mut file.durable] {
            if let Some(byte) = content.get_mut(at) {
                *byte ^= mask;
                hit = true;
            }
        }
        hit
    }

    /// Durably replaces a file's contents, to simulate corruption or truncation.
    pub fn overwrite(&self, path: &Path, bytes: &[u8]) {
        let mut disk = self.0.lock();
        let id = match disk.names.get(path) {
            Some(id) => *id,
            None => disk.new_file(),
        };
        disk.names.insert(path.to_path_buf(), id);
        disk.durable_names.insert(path.to_path_buf(), id);
        let file = disk.files.entry(id).or_default();
        *file = SimFile { visible: bytes.to_vec(), durable: bytes.to_vec(), ..SimFile::default() };
    }

    /// Durably removes a file, as an operator or another program might.
    pub fn lose_file(&self, path: &Path) {
        let mut disk = self.0.lock();
        disk.names.remove(path);
        disk.durable_names.remove(path);
    }

    /// Returns the number of unsynced changes that a crash could now keep or lose.
    pub fn unsynced_change_count(&self) -> usize {
        self.0.lock().unsynced_change_count()
    }

    /// Simulates a power failure and restart. `keep` is called with the index of each unsynced
    /// change, and decides whether it survives. All handles and locks become invalid.
    pub fn crash_keeping(&self, keep: impl FnMut(usize) -> bool) {
        self.0.lock().crash(keep);
    }

    /// Simulates a power failure that keeps none, all or a random subset of the unsynced changes,
    /// depending on `seed`.
    pub fn crash(&self, seed: u64) {
        let mut state = seed;
        let style = next_splitmix64(&mut state) % 4;
        self.crash_keeping(|_| match style {
            0 => false,
            1 => true,
            _ => next_splitmix64(&mut state).is_multiple_of(2),
        });
    }

    /// Simulates killing the process while the machine stays up. All writes survive, but handles
    /// and locks become invalid.
    pub fn kill_process(&self) {
        let mut disk = self.0.lock();
        disk.generation += 1;
        disk.locks.clear();
    }
}

impl SimDiskState {
    fn used(&self) -> u64 {
        self.names
            .values()
            .filter_map(|file| self.files.get(file))
            .map(|file| file.visible.len() as u64)
            .sum()
    }

    fn new_file(&mut self) -> u64 {
        self.next_file += 1;
        self.files.insert(self.next_file, SimFile::default());
        self.next_file
    }

    /// Counts one modifying operation, or fails if the power is off.
    fn count_operation(&mut self) -> io::Result<()> {
        if self.power_off_after.is_some_and(|at| self.operations >= at) {
            return Err(io::Error::other("the power is off"));
        }
        self.operations += 1;
        Ok(())
    }

    fn unsynced_change_count(&self) -> usize {
        let in_files: usize = self
            .files
            .values()
            .map(|file| file.failed_sync_changes.len() + file.pending.len())
            .sum();
        in_files + self.pending_names.len()
    }

    fn crash(&mut self, mut keep: impl FnMut(usize) -> bool) {
        let mut unit = 0;
        let mut kept = || {
            unit += 1;
            keep(unit - 1)
        };
        for file in self.files.values_mut() {
            let mut content = std::mem::take(&mut file.durable);
            let units = file.failed_sync_changes.drain(..).chain(file.pending.drain(..));
            for change in units {
                if kept() {
                    apply(&mut content, &change);
                }
            }
            file.visible = content.clone();
            file.durable = content;
        }
        for change in std::mem::take(&mut self.pending_names) {
            if kept() {
                self.make_name_durable(&change);
            }
        }
        self.names = self.durable_names.clone();
        let alive: Vec<u64> = self.names.values().copied().collect();
        self.files.retain(|id, _| alive.contains(id));
        self.locks.clear();
        self.generation += 1;
        self.power_off_after = None;
        self.failing_syncs = 0;
        self.failing_writes = 0;
        self.failing_removes = 0;
        self.short_writes = 0;
    }

    fn make_name_durable(&mut self, change: &DirectoryChange) {
        let names = &mut self.durable_names;
        match change {
            DirectoryChange::Link { path, file } => {
                names.insert(path.clone(), *file);
            }
            DirectoryChange::Unlink { path, file } => {
                if names.get(path) == Some(file) {
                    names.remove(path);
                }
            }
            DirectoryChange::Rename { from, to, file } => {
                if names.get(from) == Some(file) {
                    names.remove(from);
                }
                names.insert(to.clone(), *file);
            }
        }
    }
}

fn apply(content: &mut Vec<u8>, unit: &FileChange) {
    match unit {
        FileChange::Write { offset, bytes } => {
            let end = *offset as usize + bytes.len();
            if content.len() < end {
                content.resize(end, 0);
            }
            content[*offset as usize..end].copy_from_slice(bytes);
        }
        FileChange::Resize { len } => content.resize(*len as usize, 0),
    }
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

/// Returns the next value of a SplitMix64 generator, which is used for reproducible choices.
pub fn next_splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

impl Vfs for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn VFile>> {
        let mut disk = self.0.lock();
        let file = match (disk.names.get(path).copied(), mode) {
            (Some(file), OpenMode::Existing) => file,
            (None, OpenMode::Existing) => return Err(not_found()),
            (Some(file), OpenMode::Create) => {
                disk.count_operation()?;
                let content = disk.files.entry(file).or_default();
                content.visible.clear();
                content.pending.push(FileChange::Resize { len: 0 });
                file
            }
            (None, OpenMode::Create) => {
                disk.count_operation()?;
                let file = disk.new_file();
                disk.names.insert(path.to_path_buf(), file);
                disk.pending_names.push(DirectoryChange::Link { path: path.to_path_buf(), file });
                file
            }
        };
        Ok(Box::new(SimHandle { disk: self.clone(), generation: disk.generation, file }))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let disk = self.0.lock();
        let file = disk.names.get(path).ok_or_else(not_found)?;
        Ok(disk.files.get(file).ok_or_else(not_found)?.visible.clone())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.0.lock();
        if !disk.dirs.iter().any(|known| known == dir) {
            return Err(not_found());
        }
        Ok(disk
            .names
            .keys()
            .filter(|path| path.parent() == Some(dir))
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_string()))
            .collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.0.lock();
        if !disk.names.contains_key(from) {
            return Err(not_found());
        }
        disk.count_operation()?;
        let file = disk.names.remove(from).ok_or_else(not_found)?;
        disk.names.insert(to.to_path_buf(), file);
        disk.pending_names.push(DirectoryChange::Rename {
            from: from.to_path_buf(),
            to: to.to_path_buf(),
            file,
        });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.0.lock();
        if !disk.names.contains_key(path) {
            return Err(not_found());
        }
        disk.count_operation()?;
        if disk.failing_removes > 0 {
            disk.failing_removes -= 1;
            return Err(io::Error::other("simulated EIO on unlink"));
        }
        let file = disk.names.remove(path).ok_or_else(not_found)?;
        disk.pending_names.push(DirectoryChange::Unlink { path: path.to_path_buf(), file });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.0.lock();
        disk.count_operation()?;
        let changes = std::mem::take(&mut disk.pending_names);
        for change in changes {
            if change.dir() == Some(dir) {
                disk.make_name_durable(&change);
            } else {
                disk.pending_names.push(change);
            }
        }
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.0.lock();
        for path in dir.ancestors() {
            if !disk.dirs.iter().any(|known| known == path) {
                disk.dirs.push(path.to_path_buf());
            }
        }
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let disk = self.0.lock();
        Ok(disk.capacity.map_or(u64::MAX, |limit| limit.saturating_sub(disk.used())))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send>> {
        let mut disk = self.0.lock();
        if disk.locks.iter().any(|held| held == path) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        disk.locks.push(path.to_path_buf());
        Ok(Box::new(SimLock {
            disk: self.clone(),
            generation: disk.generation,
            path: path.to_path_buf(),
        }))
    }
}

struct SimLock {
    disk: SimDisk,
    generation: u64,
    path: PathBuf,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut disk = self.disk.0.lock();
        if disk.generation == self.generation {
            disk.locks.retain(|held| *held != self.path);
        }
    }
}

struct SimHandle {
    disk: SimDisk,
    generation: u64,
    file: u64,
}

impl SimHandle {
    fn with_disk<T>(&self, work: impl FnOnce(&mut SimDiskState) -> io::Result<T>) -> io::Result<T> {
        let mut disk = self.disk.0.lock();
        if disk.generation != self.generation || !disk.files.contains_key(&self.file) {
            return Err(io::Error::other("this handle did not survive the crash"));
        }
        work(&mut disk)
    }
}

impl VFile for SimHandle {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.with_disk(|disk| {
            let content = &disk.files[&self.file].visible;
            let start = (offset as usize).min(content.len());
            let end = (start + buf.len()).min(content.len());
            buf[..end - start].copy_from_slice(&content[start..end]);
            Ok(end - start)
        })
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.with_disk(|disk| {
            disk.count_operation()?;
            let free = disk.capacity.map(|limit| limit.saturating_sub(disk.used()));
            let file = disk.files.entry(self.file).or_default();
            let grows = (offset + buf.len() as u64).saturating_sub(file.visible.len() as u64);
            // Like a real disk, a full disk accepts the part that still fits.
            let mut missing = free.map_or(0, |free| grows.saturating_sub(free));
            let fails = disk.failing_writes > 0;
            disk.failing_writes = disk.failing_writes.saturating_sub(1);
            if fails || disk.short_writes > 0 {
                disk.short_writes = disk.short_writes.saturating_sub(u64::from(!fails));
                missing = missing.max(buf.len() as u64 / 2 + 1);
            }
            let taken = &buf[..buf.len().saturating_sub(missing as usize)];
            let mut at = 0usize;
            while at < taken.len() {
                let start = offset + at as u64;
                let sector_bytes_left = (SECTOR_BYTES - start % SECTOR_BYTES) as usize;
                let end = (at + sector_bytes_left).min(taken.len());
                let unit = FileChange::Write { offset: start, bytes: taken[at..end].to_vec() };
                apply(&mut file.visible, &unit);
                file.pending.push(unit);
                at = end;
            }
            if fails {
                return Err(io::Error::other("simulated EIO on write"));
            }
            if missing > 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_disk(|disk| Ok(disk.files[&self.file].visible.len() as u64))
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.with_disk(|disk| {
            disk.count_operation()?;
            let free = disk.capacity.map(|limit| limit.saturating_sub(disk.used()));
            let file = disk.files.entry(self.file).or_default();
            let grows = len.saturating_sub(file.visible.len() as u64);
            if free.is_some_and(|free| grows > free) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            if grows > 0 {
                let unit = FileChange::Resize { len };
                apply(&mut file.visible, &unit);
                file.pending.push(unit);
            }
            Ok(())
        })
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.with_disk(|disk| {
            disk.count_operation()?;
            let fails = disk.failing_syncs > 0;
            disk.failing_syncs = disk.failing_syncs.saturating_sub(1);
            let file = disk.files.entry(self.file).or_default();
            let pending = std::mem::take(&mut file.pending);
            if fails {
                file.failed_sync_changes.extend(pending);
                return Err(io::Error::other("simulated EIO on fdatasync"));
            }
            for unit in &pending {
                apply(&mut file.durable, unit);
            }
            Ok(())
        })
    }
}
