//! The handle through which a test injects faults into a simulated disk, from any thread, while the
//! disk is mounted.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fuser::Errno;
use parking_lot::Mutex;

use crate::cut::Forgotten;
use crate::device::{Answer, Boot, Call, Counters, Device, Stall, Switches};
use crate::inode::Body;

/// The disk below a mount. It outlives mounts; clones share it.
///
/// Switches keep their position across power cuts. Paths are relative to the root of the disk.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<Device>>);

impl Disk {
    /// A disk with a durable copy of the tree at `directory`: content, owners, modes, modification
    /// times, links and sockets. No process may change the tree meanwhile.
    ///
    /// # Errors
    /// The tree cannot be read, or holds a device.
    pub fn copy_of(directory: &Path) -> io::Result<Self> {
        let disk = Self::default();
        disk.0.lock().tree = crate::fill::copy(directory)?;
        Ok(disk)
    }

    /// The power fails: what was not synced is gone, and every call fails until the next mount.
    /// Calls that wait in a delay or a stall fail at once, so their processes can be killed.
    pub fn cut_power(&self) -> Forgotten {
        let mut device = self.0.lock();
        device.disconnect();
        let forgotten = device.tree.forget();
        device.counters.cut_count += 1;
        device.counters.forgotten_bytes += forgotten.bytes;
        let name_count = forgotten.names.len() + forgotten.revived_names.len();
        device.counters.forgotten_name_count += name_count as u64;
        forgotten
    }

    /// Everything is synced, as at a clean shutdown. What a failed sync dropped stays dropped.
    pub fn settle(&self) {
        self.0.lock().tree.settle();
    }

    /// At and below `path`, the sync of a new file or directory also makes its name durable, as on
    /// ext4 and XFS. Renames and removals still need a sync of the directory.
    ///
    /// POSIX does not promise this, but PostgreSQL relies on it: a checkpoint syncs the file of a
    /// new table and not its directory. Name only PostgreSQL's data directory here.
    pub fn keep_names_of_synced_files(&self, path: &Path) {
        self.0.lock().tree.names_follow_syncs.push(path.to_owned());
    }

    /// To test the tests themselves: syncs are answered, but not done.
    pub fn lie(&self, lying: bool) {
        self.switch(|switches| switches.is_lying = lying);
    }

    /// Each sync that arrives from now on waits for `delay`. Zero also releases the delayed syncs.
    pub fn delay_syncs(&self, delay: Duration) {
        self.switch(|switches| switches.sync_delay = delay);
    }

    /// Holds back the calls that `stall` names, and releases the others.
    pub fn stall(&self, stall: Stall) {
        self.switch(|switches| switches.stall = stall);
    }

    /// Syncs fail with EIO. As on Linux, the dirty blocks of the file stay readable, but no later
    /// sync makes them durable unless they are written again. A directory can be synced again.
    pub fn fail_syncs(&self, failing: bool) {
        self.switch(|switches| switches.is_failing = failing);
    }

    /// Calls that make a name or lengthen a file fail with ENOSPC, and `statfs` shows no free
    /// space. Writes within a file's length, renames and removals still work.
    pub fn set_full(&self, full: bool) {
        self.switch(|switches| switches.is_full = full);
    }

    /// Sets every switch back, and releases the waiting calls. It does not restore the power.
    pub fn heal(&self) {
        self.switch(|switches| *switches = Switches::default());
    }

    /// Inverts bit `bit` (0 to 7) of the byte at `offset` in both states, with or without power.
    ///
    /// # Errors
    /// `path` names no regular file, or the file has no such bit.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let mut device = self.0.lock();
        let tree = &mut device.tree;
        let file = tree.resolve(path).and_then(|number| tree.file(number));
        let file = file.map_err(|errno| io::Error::from_raw_os_error(errno.code()))?;
        if offset >= file.len() as u64 || bit >= 8 {
            let why = format!("{} has no bit {bit} at offset {offset}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        file.flip(offset as usize, 1 << bit);
        device.counters.flipped_bit_count += 1;
        Ok(())
    }

    /// The counters as of now.
    pub fn counters(&self) -> Counters {
        self.0.lock().counters
    }

    /// The memory that file content takes. Calls wait while this visits every block.
    pub fn memory_bytes(&self) -> usize {
        let device = self.0.lock();
        let sizes = device.tree.inodes.values().map(|inode| match &inode.body {
            Body::File(file) => file.memory_bytes(),
            _ => 0,
        });
        sizes.sum()
    }

    fn switch(&self, set: impl FnOnce(&mut Switches)) {
        let mut device = self.0.lock();
        set(&mut device.switches);
        device.answer_due();
    }

    /// Gives power to a new mount, and takes it from every older one.
    pub(crate) fn power_up(&self) -> Cable {
        let mut device = self.0.lock();
        device.disconnect();
        Cable { disk: self.clone(), boot: device.boot }
    }
}

/// The way from one mount to its disk. It is dead after a power cut or a newer mount.
#[derive(Clone)]
pub(crate) struct Cable {
    disk: Disk,
    boot: Boot,
}

impl Cable {
    /// Does one operation, unless the power is off.
    pub fn with<T>(&self, work: impl FnOnce(&mut Device) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut device = self.disk.0.lock();
        if device.boot == self.boot { work(&mut device) } else { Err(Errno::EIO) }
    }

    /// Does a sync or a write as soon as the switches allow it.
    pub fn submit(&self, call: Call, answer: Answer) {
        let mut device = self.disk.0.lock();
        if device.boot != self.boot {
            return answer(Err(Errno::EIO));
        }
        let delay = device.submit(call, answer);
        drop(device);
        if !delay.is_zero() {
            let device = Arc::downgrade(&self.disk.0);
            std::thread::spawn(move || {
                std::thread::sleep(delay);
                if let Some(device) = device.upgrade() {
                    device.lock().answer_due();
                }
            });
        }
    }

    pub fn unplug(&self) {
        let mut device = self.disk.0.lock();
        if device.boot == self.boot {
            device.disconnect();
        }
    }
}
