//! Translates FUSE calls, whose permissions the kernel has already checked, into operations on the
//! simulated disk. No call may block here (see [`crate::device`]). The file is long because the
//! FUSE trait has long signatures and its implementation cannot be split.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, TimeOrNow, WriteFlags,
};
use nix::libc;
use parking_lot::Mutex;

use crate::device::{Call, Device};
use crate::disk::Cable;
use crate::file::{BLOCK, File, WHOLE};
use crate::inode::{Access, Body, Directory, Inode};
use crate::tree::Name;

/// How long the kernel caches names and attributes, which saves most calls of a query. Only a
/// power cut changes them behind the kernel, so a `stat` may still succeed this long after one.
const TTL: Duration = Duration::from_secs(1);
/// Blocks said to be free: far more than any test writes.
const FREE: u64 = 16 << 20;
/// Each read reaches the disk, so it sees a flipped bit or a power cut at once. Closing a file syncs
/// nothing, and so it never waits for a stalled sync.
const OPENED: FopenFlags = FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_NOFLUSH);

type Listing = Vec<(OsString, INodeNo, FileType)>;

pub(crate) struct Calls {
    cable: Cable,
    /// The names of each open directory as of its first read. With an offset into the live names, a
    /// process that removes what it lists would skip some.
    listings: Mutex<BTreeMap<u64, Listing>>,
    opened_count: AtomicU64,
}

impl Calls {
    pub fn new(cable: Cable) -> Self {
        Self { cable, listings: Mutex::default(), opened_count: AtomicU64::new(0) }
    }

    fn make(&self, owner: Owner, at: Name, mode: u16, body: Body) -> Result<FileAttr, Errno> {
        let inode = Inode::new(body, Access { uid: owner.uid, gid: owner.gid, mode });
        self.cable.with(|device| {
            device.need_space()?;
            let number = device.tree.make(at, inode)?;
            device.tree.lend(number)
        })
    }

    fn sync(&self, ino: INodeNo, reply: ReplyEmpty) {
        let work = move |device: Result<&mut Device, Errno>| {
            answer(reply, device.and_then(|device| device.sync(ino, WHOLE)));
        };
        self.cable.submit(Call::Sync, Box::new(work));
    }
}

fn list(device: &mut Device, ino: INodeNo) -> Result<Listing, Errno> {
    let tree = &mut device.tree;
    let parent = tree.inode(ino)?.place.as_ref().map_or(ino, |place| place.parent);
    let mut listing =
        vec![(".".into(), ino, FileType::Directory), ("..".into(), parent, FileType::Directory)];
    for (name, number) in tree.directory(ino)?.seen.clone() {
        listing.push((name, number, tree.inode(number)?.attributes(number).kind));
    }
    Ok(listing)
}

fn answer(reply: ReplyEmpty, outcome: Result<(), Errno>) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn answer_entry(reply: ReplyEntry, outcome: Result<FileAttr, Errno>) {
    match outcome {
        Ok(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn answer_attributes(reply: ReplyAttr, outcome: Result<FileAttr, Errno>) {
    match outcome {
        Ok(attributes) => reply.attr(&TTL, &attributes),
        Err(error) => reply.error(error),
    }
}

fn answer_data(reply: ReplyData, outcome: Result<Vec<u8>, Errno>) {
    match outcome {
        Ok(bytes) => reply.data(&bytes),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Calls {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.cable.with(|device| {
            let number = device.tree.look_up((parent, name))?;
            device.tree.lend(number)
        });
        answer_entry(reply, found);
    }

    fn forget(&self, _: &Request, ino: INodeNo, count: u64) {
        // A power cut has dropped all references of this mount already.
        let _ = self.cable.with(|device| {
            let lower = |it: &mut Inode| it.lookup_count = it.lookup_count.saturating_sub(count);
            device.tree.release(ino, lower);
            Ok(())
        });
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self.cable.with(|device| Ok(device.tree.inode(ino)?.attributes(ino)));
        answer_attributes(reply, found);
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let changed = self.cable.with(|device| {
            if let Some(size) = changes.size {
                device.change(ino, size as usize)?.resize(size as usize);
            }
            let inode = device.tree.inode(ino)?;
            inode.access = Access {
                uid: changes.uid.unwrap_or(inode.access.uid),
                gid: changes.gid.unwrap_or(inode.access.gid),
                mode: changes.mode.map_or(inode.access.mode, |mode| mode.bits()),
            };
            inode.modified_at = match changes.mtime {
                Some(TimeOrNow::SpecificTime(time)) => time,
                Some(TimeOrNow::Now) => SystemTime::now(),
                None => inode.modified_at,
            };
            Ok(inode.attributes(ino))
        });
        answer_attributes(reply, changed);
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        let target = self.cable.with(|device| match &device.tree.inode(ino)?.body {
            Body::Symlink(target) => Ok(target.as_os_str().as_bytes().to_vec()),
            _ => Err(Errno::EINVAL),
        });
        answer_data(reply, target);
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _umask: Mode,
        _rdev: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let made = Body::of_kind(kind)
            .and_then(|body| self.make(owner, (parent, name), mode.bits(), body));
        answer_entry(reply, made);
    }

    fn mkdir(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let body = Body::Directory(Directory::default());
        answer_entry(reply, self.make(owner, (dir, name), mode.bits(), body));
    }

    fn symlink(
        &self,
        _: &Request,
        dir: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        answer_entry(reply, self.make(owner, (dir, name), 0o777, Body::Symlink(target.to_owned())));
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let linked = self.cable.with(|device| {
            device.need_space()?;
            device.tree.link(ino, (parent, name))?;
            device.tree.lend(ino)
        });
        answer_entry(reply, linked);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.make(owner, (parent, name), mode.bits(), Body::File(File::default())) {
            Ok(attributes) => {
                reply.created(&TTL, &attributes, Generation(0), FileHandle(0), OPENED)
            }
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        match self.cable.with(|_| Ok(())) {
            Ok(()) => reply.opened(FileHandle(0), OPENED),
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let (at, len) = (offset as usize, size as usize);
        answer_data(reply, self.cable.with(|device| Ok(device.tree.file(ino)?.read(at, len))));
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        // O_SYNC includes this bit. The kernel sends no fsync after a write that bypasses its cache.
        let call = if flags.0 & libc::O_DSYNC == 0 { Call::Write } else { Call::Sync };
        let (bytes, data) = (offset as usize..offset as usize + data.len(), data.to_vec());
        let work = move |device: Result<&mut Device, Errno>| {
            let outcome = device.and_then(|device| {
                device.change(ino, bytes.end)?.write(bytes.start, &data);
                if call == Call::Sync { device.sync(ino, bytes) } else { Ok(()) }
            });
            match outcome {
                Ok(()) => reply.written(data.len() as u32),
                Err(error) => reply.error(error),
            }
        };
        self.cable.submit(call, Box::new(work));
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let end = (offset + length) as usize;
        let done = self.cable.with(|device| match mode.bits() {
            0 => device.change(ino, end).map(|file| file.grow(end)),
            libc::FALLOC_FL_KEEP_SIZE => device.change(ino, end).map(|_| ()),
            _ => Err(Errno::EOPNOTSUPP),
        });
        answer(reply, done);
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _data: bool, reply: ReplyEmpty) {
        self.sync(ino, reply);
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _data: bool, reply: ReplyEmpty) {
        self.sync(ino, reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(reply, self.cable.with(|device| device.tree.remove((parent, name))));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(reply, self.cable.with(|device| device.tree.remove((parent, name))));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        // The kernel enforces RENAME_NOREPLACE by itself.
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let (from, to) = ((parent, name), (new_parent, new_name));
        answer(reply, self.cable.with(|device| device.tree.rename(from, to)));
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let handle = FileHandle(self.opened_count.fetch_add(1, Ordering::Relaxed));
        match self.cable.with(|_| Ok(())) {
            Ok(()) => reply.opened(handle, FopenFlags::empty()),
            Err(error) => reply.error(error),
        }
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let listed = self.cable.with(|device| {
            let mut listings = self.listings.lock();
            let listing = listings.entry(handle.0).or_default();
            if offset == 0 || listing.is_empty() {
                *listing = list(device, ino)?;
            }
            for (next, (name, number, kind)) in (1..).zip(&*listing).skip(offset as usize) {
                if reply.add(*number, next, *kind, name) {
                    break;
                }
            }
            Ok(())
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn releasedir(&self, _: &Request, _: INodeNo, it: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().remove(&it.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.cable.with(|device| Ok(if device.switches.is_full { 0 } else { FREE })) {
            Ok(free) => reply.statfs(FREE, free, free, FREE, free, BLOCK as u32, 255, BLOCK as u32),
            Err(error) => reply.error(error),
        }
    }
}
