//! Paths that people write into configuration files.

use std::path::{Component, Path, PathBuf};

/// The absolute path that `written` means in a file of the directory `base`. It has no `.`, no `..` and no
/// slash at its end, so its last component is the name that a rename changes.
pub fn normalize(base: &Path, written: &Path) -> PathBuf {
    let whole = base.join(written);
    let mut normal = PathBuf::new();
    for part in std::path::absolute(&whole).unwrap_or(whole).components() {
        if part == Component::ParentDir {
            // The parent of a link's target is not the directory of the link.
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
