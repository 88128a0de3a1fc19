//! Normalizes the paths in configuration files.

use std::path::{Component, Path, PathBuf};

/// Resolves `written` against the directory `base` to an absolute path. The result has no `.`, `..`
/// or trailing slash, so its last component is the name that a rename would change.
pub fn normalize(base: &Path, written: &Path) -> PathBuf {
    let whole = base.join(written);
    let mut normal = PathBuf::new();
    for part in std::path::absolute(&whole).unwrap_or(whole).components() {
        if part == Component::ParentDir {
            // Resolve symbolic links first, because `..` refers to the parent of the link's target.
            normal = normal.canonicalize().unwrap_or(normal);
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_write_a_directory_gives_the_same_text() {
        let ways = ["data", "data/", "./data/.", "data//", "data/none/..", "/no/where/data/"];
        for written in ways {
            let found = normalize(Path::new("/no/where/"), Path::new(written));
            assert_eq!(found.as_os_str(), "/no/where/data", "{written}");
        }
        assert!(normalize(Path::new(""), Path::new("data")).is_absolute());
    }
}
