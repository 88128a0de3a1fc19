//! The directory tree of a simulated disk in its two states: the visible one, and the durable one
//! that would survive a power cut. An inode is kept exactly as long as either state or the kernel
//! refers to it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fuser::{Errno, FileAttr, INodeNo};

use crate::file::{File, WHOLE};
use crate::inode::{Access, Body, Directory, Inode, Place};

pub(crate) const ROOT: INodeNo = INodeNo::ROOT;

/// A directory and a name in it.
pub(crate) type Name<'a> = (INodeNo, &'a OsStr);

pub(crate) struct Tree {
    pub inodes: BTreeMap<INodeNo, Inode>,
    /// Numbers are never used twice.
    last: INodeNo,
    /// At and below these paths, the sync of a new file also makes its name durable.
    pub names_follow_syncs: Vec<PathBuf>,
}

impl Default for Tree {
    fn default() -> Self {
        let access = Access { uid: 0, gid: 0, mode: 0o755 };
        let root = Inode::new(Body::Directory(Directory::default()), access);
        let inodes = BTreeMap::from([(ROOT, Inode { seen_count: 1, durable_count: 1, ..root })]);
        Self { inodes, last: ROOT, names_follow_syncs: Vec::new() }
    }
}

impl Tree {
    pub fn inode(&mut self, number: INodeNo) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&number).ok_or(Errno::ENOENT)
    }

    pub fn file(&mut self, number: INodeNo) -> Result<&mut File, Errno> {
        match &mut self.inode(number)?.body {
            Body::File(file) => Ok(file),
            Body::Directory(_) => Err(Errno::EISDIR),
            Body::Symlink(_) | Body::Special(_) => Err(Errno::EINVAL),
        }
    }

    pub fn directory(&mut self, number: INodeNo) -> Result<&mut Directory, Errno> {
        match &mut self.inode(number)?.body {
            Body::Directory(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    pub fn look_up(&mut self, (parent, name): Name) -> Result<INodeNo, Errno> {
        self.directory(parent)?.seen.get(name).copied().ok_or(Errno::ENOENT)
    }

    /// Finds a path from the root. It follows no symbolic link.
    pub fn resolve(&mut self, path: &Path) -> Result<INodeNo, Errno> {
        path.iter().try_fold(ROOT, |parent, name| self.look_up((parent, name)))
    }

    /// Counts one more reference of the kernel.
    pub fn lend(&mut self, number: INodeNo) -> Result<FileAttr, Errno> {
        let inode = self.inode(number)?;
        inode.lookup_count += 1;
        Ok(inode.attributes(number))
    }

    /// Lowers a count of an inode, and frees the inode if that was its last use.
    pub fn release(&mut self, number: INodeNo, lower: impl FnOnce(&mut Inode)) {
        let Some(inode) = self.inodes.get_mut(&number) else { return };
        lower(inode);
        if inode.is_unused()
            && let Some(Inode { body: Body::Directory(gone), .. }) = self.inodes.remove(&number)
        {
            // Only an empty directory can be removed, so it has no seen names.
            for inner in gone.durable.into_values() {
                self.release_durable(inner);
            }
        }
    }

    fn release_durable(&mut self, number: INodeNo) {
        self.release(number, |inode| inode.durable_count -= 1);
    }

    pub fn make(&mut self, at: Name, mut inode: Inode) -> Result<INodeNo, Errno> {
        self.directory(at.0)?;
        self.last = INodeNo(self.last.0 + 1);
        inode.place = Some(Place { parent: at.0, name: at.1.to_owned(), is_renamed: false });
        self.inodes.insert(self.last, inode);
        self.link(self.last, at)
    }

    /// Gives an inode one more name. The inode that had the name before loses it.
    pub fn link(&mut self, number: INodeNo, (parent, name): Name) -> Result<INodeNo, Errno> {
        self.inode(parent)?.modified_at = SystemTime::now();
        self.inode(number)?.seen_count += 1;
        if let Some(replaced) = self.directory(parent)?.seen.insert(name.to_owned(), number) {
            self.release(replaced, |inode| inode.seen_count -= 1);
        }
        Ok(number)
    }

    fn unlink(&mut self, (parent, name): Name) -> Result<(), Errno> {
        let number = self.directory(parent)?.seen.remove(name).ok_or(Errno::ENOENT)?;
        self.inode(parent)?.modified_at = SystemTime::now();
        self.release(number, |inode| inode.seen_count -= 1);
        Ok(())
    }

    /// Removes the name of a file or of an empty directory.
    pub fn remove(&mut self, at: Name) -> Result<(), Errno> {
        self.refuse_filled(at)?;
        self.unlink(at)
    }

    pub fn rename(&mut self, from: Name, to: Name) -> Result<(), Errno> {
        let number = self.look_up(from)?;
        self.refuse_filled(to)?;
        self.link(number, to)?;
        let place = Place { parent: to.0, name: to.1.to_owned(), is_renamed: true };
        self.inode(number)?.place = Some(place);
        self.unlink(from)
    }

    fn refuse_filled(&mut self, at: Name) -> Result<(), Errno> {
        match self.look_up(at).and_then(|number| self.directory(number)) {
            Ok(directory) if !directory.seen.is_empty() => Err(Errno::ENOTEMPTY),
            _ => Ok(()),
        }
    }

    /// Makes `bytes` of a file durable, or all names of a directory.
    pub fn sync(&mut self, number: INodeNo, bytes: Range<usize>) -> Result<(), Errno> {
        match &mut self.inode(number)?.body {
            Body::File(file) => file.sync(bytes),
            Body::Directory(directory) if directory.seen != directory.durable => {
                let names = directory.seen.clone();
                let before = std::mem::replace(&mut directory.durable, names.clone());
                for inner in names.into_values() {
                    self.inode(inner)?.durable_count += 1;
                }
                for inner in before.into_values() {
                    self.release_durable(inner);
                }
            }
            _ => {}
        }
        if self.names_follow_syncs.is_empty() { Ok(()) } else { self.sync_new_names(number) }
    }

    /// Makes the new names on the way to an inode durable, where `names_follow_syncs` allows it.
    fn sync_new_names(&mut self, mut number: INodeNo) -> Result<(), Errno> {
        let mut way = Vec::new();
        while let Some(place) = self.inode(number)?.place.clone() {
            if self.look_up((place.parent, &place.name)) != Ok(number) {
                return Ok(());
            }
            way.push((std::mem::replace(&mut number, place.parent), place));
        }
        let mut path = PathBuf::new();
        for (number, Place { parent, name, is_renamed }) in way.into_iter().rev() {
            path.push(&name);
            if is_renamed || !self.names_follow_syncs.iter().any(|top| path.starts_with(top)) {
                continue;
            }
            self.inode(number)?.durable_count += 1;
            if let Some(replaced) = self.directory(parent)?.durable.insert(name, number) {
                self.release_durable(replaced);
            }
        }
        Ok(())
    }

    /// Syncs every file and directory.
    pub fn settle(&mut self) {
        for number in self.inodes.keys().copied().collect::<Vec<_>>() {
            // The sync of a directory may have freed this inode.
            let _ = self.sync(number, WHOLE);
        }
    }

    /// Drops the references of the kernel, which sends no word about them at an unmount.
    pub fn release_all(&mut self) {
        for number in self.inodes.keys().copied().collect::<Vec<_>>() {
            self.release(number, |inode| inode.lookup_count = 0);
        }
    }
}
