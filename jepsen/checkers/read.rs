//! Reads the files of a run, and rejects a history that no correct client could have written. A
//! malformed line is never skipped, because a checker would then blame Regent for the missing
//! operation.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;

use crate::history::{Kind, Op};
use crate::promises::Promises;

/// Why a file of a run is unusable. Lines count from 1, as in an editor.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is missing or unreadable.
    #[error("cannot read {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A line is not the JSON that this file takes.
    #[error("{}:{line} is malformed", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
    /// A line contradicts the lines before it.
    #[error("{}:{line}: {why}", path.display())]
    IllFormed {
        /// The file.
        path: PathBuf,
        /// The line.
        line: usize,
        /// The contradiction.
        why: &'static str,
    },
}

/// Reads one history.
///
/// # Errors
/// The file is unreadable, a line is malformed, or the lines do not form operations of clients.
pub fn read(path: &Path) -> Result<Vec<Op>, ReadError> {
    let ops = lines(path)?;
    match first_defect(&ops) {
        None => Ok(ops),
        Some((at, why)) => Err(ReadError::IllFormed { path: path.to_owned(), line: at + 1, why }),
    }
}

/// Reads a JSON Lines file.
pub(crate) fn lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, ReadError> {
    let unreadable = |source| ReadError::Io { path: path.to_owned(), source };
    let mut all = Vec::new();
    for text in BufReader::new(File::open(path).map_err(unreadable)?).split(b'\n') {
        let line = all.len() + 1;
        let parsed = serde_json::from_slice(&text.map_err(unreadable)?);
        all.push(parsed.map_err(|source| malformed(path, line, source))?);
    }
    Ok(all)
}

/// Reads `promises.json`.
pub(crate) fn promises(path: &Path) -> Result<Promises, ReadError> {
    let unreadable = |source| ReadError::Io { path: path.to_owned(), source };
    serde_json::from_slice(&std::fs::read(path).map_err(unreadable)?)
        .map_err(|source| malformed(path, source.line(), source))
}

fn malformed(path: &Path, line: usize, source: serde_json::Error) -> ReadError {
    ReadError::Malformed { path: path.to_owned(), line, source }
}

fn first_defect(ops: &[Op]) -> Option<(usize, &'static str)> {
    let mut newest: HashMap<u64, &Op> = HashMap::new();
    let mut time = 0;
    for (at, op) in ops.iter().enumerate() {
        let before = newest.insert(op.process, op).map(|before| (before.kind, before.f == op.f));
        let why = match (before, op.kind) {
            _ if op.time < time => "the time falls",
            (Some((Kind::Info, _)), _) => "the process is used again after an info",
            (Some((Kind::Invoke, _)), Kind::Invoke) => "the process has two open operations",
            (Some((Kind::Invoke, false)), _) => "the end has another f than its invoke",
            (Some((Kind::Invoke, true)), _) | (_, Kind::Invoke) => {
                time = op.time;
                continue;
            }
            _ => "the end has no invoke",
        };
        return Some((at, why));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Kind::{Fail, Info, Invoke, Ok};

    fn defect(lines: &[(u64, Kind)]) -> Option<(usize, &'static str)> {
        let op = |&(time, kind)| Op { time, kind, ..Op::default() };
        first_defect(&lines.iter().map(op).collect::<Vec<_>>())
    }

    #[test]
    fn a_history_may_end_with_an_open_operation() {
        assert_eq!(defect(&[(1, Invoke), (1, Ok), (2, Invoke), (3, Fail), (4, Invoke)]), None);
    }

    #[test]
    fn each_defect_in_a_history_is_reported_with_its_line() {
        assert_eq!(defect(&[(1, Ok)]), Some((0, "the end has no invoke")));
        assert_eq!(defect(&[(2, Invoke), (1, Ok)]), Some((1, "the time falls")));
        let twice = defect(&[(1, Invoke), (2, Invoke)]);
        assert_eq!(twice, Some((1, "the process has two open operations")));
        let reused = defect(&[(1, Invoke), (2, Info), (3, Invoke)]);
        assert_eq!(reused, Some((2, "the process is used again after an info")));
    }

    #[test]
    fn a_malformed_line_is_named_with_its_file() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        let error = read(&path).expect_err("it is no history");
        assert!(error.to_string().ends_with("Cargo.toml:1 is malformed"), "{error}");
    }
}
