//! Copies a real directory tree into a new simulated disk, without modifying the source.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use fuser::{Errno, FileType, INodeNo};

use crate::inode::{Access, Body, Inode};
use crate::tree::{ROOT, Tree};

/// The inodes that were copied, by device and number in the source. Hard links meet here.
type Copied = BTreeMap<(u64, u64), INodeNo>;

pub(crate) fn copy(directory: &Path) -> io::Result<Tree> {
    let mut tree = Tree::default();
    copy_directory(&mut tree, ROOT, directory, &mut Copied::new())?;
    tree.settle();
    Ok(tree)
}

fn copy_directory(
    tree: &mut Tree,
    to: INodeNo,
    from: &Path,
    copied: &mut Copied,
) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (path, name, metadata) = (entry.path(), entry.file_name(), entry.metadata()?);
        let source = (metadata.dev(), metadata.ino());
        if let Some(number) = copied.get(&source) {
            tree.link(*number, (to, &name)).map_err(system)?;
            continue;
        }
        let number = tree.make((to, &name), read(&path, &metadata)?).map_err(system)?;
        if metadata.is_dir() {
            copy_directory(tree, number, &path, copied)?;
        } else {
            copied.insert(source, number);
        }
    }
    // The time comes last, because each new name has changed it.
    let (inode, metadata) = (tree.inode(to).map_err(system)?, fs::metadata(from)?);
    (inode.access, inode.modified_at) = (access(&metadata), metadata.modified()?);
    Ok(())
}

fn read(path: &Path, metadata: &Metadata) -> io::Result<Inode> {
    let mut body = if metadata.is_symlink() {
        Body::Symlink(fs::read_link(path)?)
    } else {
        let kind = FileType::from_std(metadata.file_type()).ok_or(Errno::EPERM);
        kind.and_then(Body::of_kind).map_err(system)?
    };
    if let Body::File(file) = &mut body {
        file.write(0, &fs::read(path)?);
    }
    Ok(Inode { modified_at: metadata.modified()?, ..Inode::new(body, access(metadata)) })
}

fn access(metadata: &Metadata) -> Access {
    Access { uid: metadata.uid(), gid: metadata.gid(), mode: (metadata.mode() & 0o7777) as u16 }
}

fn system(errno: Errno) -> io::Error {
    io::Error::from_raw_os_error(errno.code())
}
