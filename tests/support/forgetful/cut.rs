//! Applies a simulated power cut to the file tree, and reports which data was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use fuser::INodeNo;

use crate::inode::{Body, Inode};
use crate::tree::{ROOT, Tree};

/// What one power cut undid. Paths start at the root of the disk, and are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forgotten {
    /// Bytes that processes could read, and that are now different or gone.
    pub bytes: u64,
    /// Files that had such bytes.
    pub files: Vec<PathBuf>,
    /// Names that are gone, or that lead to an older file again.
    pub names: Vec<PathBuf>,
    /// Names that were removed and are back.
    pub revived_names: Vec<PathBuf>,
}

impl Tree {
    /// Replaces what processes see with the durable state.
    pub fn forget(&mut self) -> Forgotten {
        let before = self.paths();
        let reached = self.restore_names();
        let after = self.paths();
        let mut forgotten = Forgotten::default();
        let mut counted = BTreeSet::new();
        for (path, number) in &before {
            if after.get(path) != Some(number) {
                forgotten.names.push(path.clone());
            }
            let Ok(file) = self.file(*number) else { continue };
            let bytes =
                if reached.contains_key(number) { file.volatile_bytes() } else { file.len() };
            if bytes > 0 && counted.insert(number) {
                forgotten.bytes += bytes as u64;
                forgotten.files.push(path.clone());
            }
        }
        forgotten.revived_names =
            after.into_keys().filter(|path| !before.contains_key(path)).collect();
        self.inodes.retain(|number, inode| {
            let Some(&name_count) = reached.get(number) else { return false };
            (inode.seen_count, inode.durable_count) = (name_count, name_count);
            if let Body::File(file) = &mut inode.body {
                file.forget();
            }
            true
        });
        forgotten
    }

    /// Every path that processes see.
    fn paths(&self) -> BTreeMap<PathBuf, INodeNo> {
        let mut paths = BTreeMap::new();
        let mut next = vec![(PathBuf::new(), ROOT)];
        while let Some((path, number)) = next.pop() {
            if let Some(Inode { body: Body::Directory(directory), .. }) = self.inodes.get(&number) {
                for (name, inner) in &directory.seen {
                    paths.insert(path.join(name), *inner);
                    next.push((path.join(name), *inner));
                }
            }
        }
        paths
    }

    /// Restores the durable names, and returns how many of them each surviving inode has.
    fn restore_names(&mut self) -> BTreeMap<INodeNo, u32> {
        let mut reached = BTreeMap::from([(ROOT, 1)]);
        let mut next = vec![ROOT];
        while let Some(parent) = next.pop() {
            let Ok(directory) = self.directory(parent) else { continue };
            let mut names = std::mem::take(&mut directory.durable);
            names.retain(|name, number| {
                let Ok(inode) = self.inode(*number) else { return false };
                // A directory has two durable names if it moved and only its new parent was synced.
                // The kernel accepts one name only.
                if matches!(inode.body, Body::Directory(_)) && reached.contains_key(number) {
                    return false;
                }
                if let Some(place) = &mut inode.place {
                    (place.parent, place.name) = (parent, name.clone());
                }
                *reached.entry(*number).or_default() += 1;
                next.push(*number);
                true
            });
            if let Ok(directory) = self.directory(parent) {
                (directory.seen, directory.durable) = (names.clone(), names);
            }
        }
        reached
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;
    use crate::file::{File, WHOLE};
    use crate::inode::{Access, Directory};

    fn make(tree: &mut Tree, parent: INodeNo, name: &str, body: Body) -> INodeNo {
        let inode = Inode::new(body, Access { uid: 0, gid: 0, mode: 0o700 });
        tree.make((parent, name.as_ref()), inode).unwrap()
    }

    /// A tree with `outer/file`, in which the paths of `synced` were synced.
    fn made(mut tree: Tree, synced: &[&str]) -> Tree {
        let outer = make(&mut tree, ROOT, "outer", Body::Directory(Directory::default()));
        let file = make(&mut tree, outer, "file", Body::File(File::default()));
        tree.file(file).unwrap().write(0, b"once");
        for path in synced {
            let number = tree.resolve(Path::new(path)).unwrap();
            tree.sync(number, WHOLE).unwrap();
        }
        tree
    }

    fn after_cut(mut tree: Tree) -> Option<Vec<u8>> {
        tree.forget();
        let number = tree.resolve(Path::new("outer/file")).ok()?;
        Some(tree.file(number).unwrap().read(0, 100))
    }

    #[test]
    fn a_file_survives_only_if_its_content_and_each_name_on_its_path_were_synced() {
        let left = |synced| after_cut(made(Tree::default(), synced));
        assert_eq!(left(&["outer/file", "outer", ""]).unwrap(), b"once");
        assert_eq!(left(&["outer/file", ""]), None);
        assert_eq!(left(&["outer/file", "outer"]), None);
        assert_eq!(left(&["outer", ""]).unwrap(), b"");
    }

    #[test]
    fn new_names_follow_a_sync_only_below_the_chosen_path() {
        let left = |top: &str| {
            let mut tree = Tree::default();
            tree.names_follow_syncs.push(top.into());
            after_cut(made(tree, &["outer/file"]))
        };
        assert_eq!(left("outer").unwrap(), b"once");
        assert_eq!(left("outer/file"), None);
        assert_eq!(left("other"), None);
    }

    #[test]
    fn a_directory_whose_move_was_half_synced_keeps_one_name() {
        let mut tree = made(Tree::default(), &["outer/file", "outer", ""]);
        let other = make(&mut tree, ROOT, "other", Body::Directory(Directory::default()));
        tree.sync(ROOT, WHOLE).unwrap();
        tree.rename((ROOT, "outer".as_ref()), (other, "moved".as_ref())).unwrap();
        tree.sync(other, WHOLE).unwrap();
        tree.forget();
        let paths: Vec<_> = tree.paths().into_keys().collect();
        assert_eq!(paths, ["other", "outer", "outer/file"].map(PathBuf::from));
    }
}
