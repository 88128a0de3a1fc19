//! Reads and writes `jepsen/results`, where each series has one file `NAME.jsonl` with one line per
//! run. Adding a run must never lose another, even if two suites run concurrently or one is killed.
//! Two older layouts are still read but never written: one file per run in a folder `NAME`, and
//! before that a whole series in `NAME.json`.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use regent_files::AtomicWrite;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::records::{self, FORMAT, FileError};

/// The only field that every format of a run has.
#[derive(Deserialize)]
struct Version {
    #[serde(default)]
    format: u32,
}

fn file_of(results: &Path, series: &str) -> PathBuf {
    results.join(format!("{series}.jsonl"))
}

/// The existing files of a series, with the current layout first.
pub(crate) fn files(results: &Path, series: &str) -> Result<Vec<PathBuf>, FileError> {
    let folder = results.join(series);
    let mut files = Vec::new();
    if folder.exists() {
        for entry in fs::read_dir(&folder).map_err(records::of(&folder))? {
            files.push(entry.map_err(records::of(&folder))?.path());
        }
    }
    files.retain(|file| file.extension().is_some_and(|it| it == "json"));
    files.sort();
    files.insert(0, file_of(results, series));
    files.push(results.join(format!("{series}.json")));
    files.retain(|file| file.exists());
    Ok(files)
}

/// Reads all values of a series, in the order of [`files`]. A run that is in two layouts appears twice.
pub(crate) fn read<T: DeserializeOwned>(results: &Path, series: &str) -> Result<Vec<T>, FileError> {
    let mut all = Vec::new();
    for path in files(results, series)? {
        let bytes = fs::read(&path).map_err(records::of(&path))?;
        // The version comes first, because a newer format might not parse as `T`.
        let versions = parse::<Version>(&bytes).map_err(records::of(&path))?;
        if let Some(newer) = versions.iter().find(|version| version.format > FORMAT) {
            return Err(FileError::Format { path, found: newer.format });
        }
        all.extend(parse::<T>(&bytes).map_err(records::of(&path))?);
    }
    Ok(all)
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<Vec<T>> {
    serde_json::Deserializer::from_slice(bytes).into_iter().collect()
}

/// Adds one line to the file of a series. The existing lines are copied byte for byte.
///
/// The file is replaced as a whole, because a process that is killed while it appends would leave half a
/// line. The lock is on the directory, because the replacement gives the file a new inode. The kernel
/// releases the lock when its holder dies.
pub(crate) fn append(results: &Path, series: &str, run: &impl Serialize) -> Result<(), FileError> {
    fs::create_dir_all(results).map_err(records::of(results))?;
    let directory = File::open(results).map_err(records::of(results))?;
    directory.lock().map_err(records::of(results))?;

    let path = file_of(results, series);
    let mut bytes = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        other => other.map_err(records::of(&path))?,
    };
    // An editor may have removed the last newline.
    if bytes.last().is_some_and(|last| *last != b'\n') {
        bytes.push(b'\n');
    }
    serde_json::to_writer(&mut bytes, run).map_err(records::of(&path))?;
    bytes.push(b'\n');
    AtomicWrite::PUBLIC.replace(&path, &bytes).map_err(records::of(&path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn numbers(results: &Path) -> Vec<u64> {
        let runs: Vec<Value> = read(results, "plans").unwrap();
        runs.iter().map(|run| run["number"].as_u64().unwrap()).collect()
    }

    /// Each call opens the directory again, so threads contend for the lock exactly as processes do.
    #[test]
    fn concurrent_writers_lose_no_run_and_leave_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let results = dir.path();
        std::thread::scope(|scope| {
            for writer in 0..4 {
                scope.spawn(move || {
                    for number in writer * 10..(writer + 1) * 10 {
                        append(results, "plans", &json!({ "number": number })).unwrap();
                        assert!(numbers(results).contains(&number));
                    }
                });
            }
        });
        let mut all = numbers(results);
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..40));
        assert_eq!(fs::read_dir(results).unwrap().count(), 1);
    }

    #[test]
    fn the_temporary_file_of_a_killed_writer_is_ignored_and_then_removed() {
        let dir = tempfile::tempdir().unwrap();
        append(dir.path(), "plans", &json!({ "number": 1 })).unwrap();
        let leftover = dir.path().join(format!("plans.jsonl{}", regent_files::TEMP_SUFFIX));
        fs::write(&leftover, "{\"number\":1}\n{\"num").unwrap();
        assert_eq!(numbers(dir.path()), [1]);
        append(dir.path(), "plans", &json!({ "number": 2 })).unwrap();
        assert_eq!(numbers(dir.path()), [1, 2]);
        assert!(!leftover.exists());
    }

    #[test]
    fn an_edited_line_survives_the_next_run() {
        let dir = tempfile::tempdir().unwrap();
        let (file, edited) = (dir.path().join("plans.jsonl"), r#"{"number": 1, "unknown": true}"#);
        fs::write(&file, edited).unwrap();
        append(dir.path(), "plans", &json!({ "number": 2 })).unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), format!("{edited}\n{{\"number\":2}}\n"));
    }

    #[test]
    fn a_newer_format_and_a_damaged_line_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        append(dir.path(), "plans", &json!({ "format": FORMAT + 1 })).unwrap();
        assert!(matches!(read::<Value>(dir.path(), "plans"), Err(FileError::Format { .. })));
        fs::write(dir.path().join("plans.jsonl"), "{}\n{\"num").unwrap();
        assert!(matches!(read::<Value>(dir.path(), "plans"), Err(FileError::File { .. })));
    }
}
