//! Copies directories, for tests that restore an old disk image.

use std::fs;
use std::path::Path;

/// Copies a directory recursively, and creates `to` if it does not exist.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("the target directory can be created");
    for entry in fs::read_dir(from).expect("the source directory is readable") {
        let entry = entry.expect("the source directory is readable");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("the entry still exists").is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("the file can be copied");
        }
    }
}
