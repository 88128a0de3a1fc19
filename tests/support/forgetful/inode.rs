//! Inodes of the simulated file system: files, directories and the other file types.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::SystemTime;

use fuser::{Errno, FileAttr, FileType, INodeNo};

use crate::file::{BLOCK, File};

pub(crate) type Names = BTreeMap<OsString, INodeNo>;

#[derive(Default)]
pub(crate) struct Directory {
    pub seen: Names,
    pub durable: Names,
}

pub(crate) enum Body {
    File(File),
    Directory(Directory),
    Symlink(PathBuf),
    /// A socket or a pipe. The kernel does all the work for these.
    Special(FileType),
}

/// Owner and mode. The kernel checks each call against them.
#[derive(Clone, Copy)]
pub(crate) struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
}

/// The name that an inode was made with, or was last renamed to.
#[derive(Clone)]
pub(crate) struct Place {
    pub parent: INodeNo,
    pub name: OsString,
    pub is_renamed: bool,
}

pub(crate) struct Inode {
    pub body: Body,
    pub access: Access,
    pub modified_at: SystemTime,
    /// Only the root has none.
    pub place: Option<Place>,
    /// Names that processes see.
    pub seen_count: u32,
    /// Names that a power cut would leave.
    pub durable_count: u32,
    /// References of the kernel. An open file has at least one.
    pub lookup_count: u64,
}

impl Body {
    /// An empty body of the given type. Devices are refused.
    pub fn of_kind(kind: FileType) -> Result<Self, Errno> {
        match kind {
            FileType::RegularFile => Ok(Self::File(File::default())),
            FileType::Directory => Ok(Self::Directory(Directory::default())),
            FileType::Socket | FileType::NamedPipe => Ok(Self::Special(kind)),
            _ => Err(Errno::EPERM),
        }
    }
}

impl Inode {
    pub fn new(body: Body, access: Access) -> Self {
        Self {
            body,
            access,
            modified_at: SystemTime::now(),
            place: None,
            seen_count: 0,
            durable_count: 0,
            lookup_count: 0,
        }
    }

    pub fn is_unused(&self) -> bool {
        self.seen_count == 0 && self.durable_count == 0 && self.lookup_count == 0
    }

    pub fn attributes(&self, ino: INodeNo) -> FileAttr {
        let (kind, size) = match &self.body {
            Body::File(file) => (FileType::RegularFile, file.len()),
            Body::Directory(_) => (FileType::Directory, 0),
            Body::Symlink(target) => (FileType::Symlink, target.as_os_str().len()),
            Body::Special(kind) => (*kind, 0),
        };
        FileAttr {
            ino,
            size: size as u64,
            blocks: size.div_ceil(512) as u64,
            atime: self.modified_at,
            mtime: self.modified_at,
            ctime: self.modified_at,
            crtime: self.modified_at,
            kind,
            perm: self.access.mode,
            nlink: self.seen_count,
            uid: self.access.uid,
            gid: self.access.gid,
            rdev: 0,
            blksize: BLOCK as u32,
            flags: 0,
        }
    }
}
