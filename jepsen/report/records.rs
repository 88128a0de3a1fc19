//! The records that a test run writes in addition to its operation histories. All times are
//! nanoseconds since the start of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use regent_checkers::{Finding, Op, Workload};
use regent_files::{AtomicWrite, FlushScope};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The version of the files of a run and of results.
pub const FORMAT: u32 = 1;
/// The file of [`Run`].
pub const RUN: &str = "run.json";
/// The file of the promises that checkers take.
pub const PROMISES: &str = "promises.json";
/// The file with a [`Hit`] on each line.
pub const FAULTS: &str = "faults.jsonl";
/// The file with a [`Sighting`] on each line.
pub const PRODUCT: &str = "product.jsonl";
/// The folder with the logs of all processes.
pub const LOGS: &str = "logs";

/// What was run, and what the runner itself has found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// [`FORMAT`].
    pub format: u32,
    /// What was tested.
    pub subject: Subject,
    /// The command that runs the same plan again.
    pub replay: String,
    /// The wall clock at its beginning.
    pub began_unix_ms: u64,
    /// When the clients began.
    pub load_ns: u64,
    /// When the first round of faults began.
    pub faults_ns: u64,
    /// When the clients had ended.
    pub ended_ns: u64,
    /// What it must reach to count.
    pub floors: Floors,
    /// What its faults may cost at most.
    #[serde(skip_serializing_if = "Ceilings::is_empty")]
    pub ceilings: Ceilings,
    /// Promises that are broken outside of histories: the cluster did not recover in time.
    pub findings: Vec<Finding>,
    /// Why it proves too little.
    pub gaps: Vec<String>,
    /// Why the suite itself failed; empty: it did not.
    pub broken: String,
}

/// Plan and binaries of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Subject {
    /// The plan's name.
    pub plan: String,
    /// The seed of the plan; 0: a person wrote it.
    pub seed: u64,
    /// `quorum` or `lease`.
    pub mode: String,
    /// The commit of the sources.
    pub commit: String,
    /// A hash of the product's sources. Runs with the same one tested the same code.
    pub code: String,
    /// SHA-256 of the binary.
    pub binary_sha256: String,
    /// The binary has the switches of a test build.
    pub test_build: bool,
    /// SHA-256 of the previous release's binary, if it took part.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub previous_sha256: String,
    /// The rule that was left out.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mutant: String,
}

/// A run below one of these is void.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Floors {
    /// Changes of the epoch under which writes were acknowledged.
    pub role_changes: u64,
    /// Faults with evidence.
    pub hits: u64,
    /// Families among those.
    pub family_count: u64,
    /// Families that must be among them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub families: BTreeSet<String>,
    /// The workloads that must have run, and their acknowledged operations a second before the first fault.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rates: BTreeMap<Workload, u64>,
    /// The ways of clients that must have an acknowledged transaction after the last role change.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub paths: BTreeSet<String>,
}

/// A run above one of these is a violation. By default there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ceilings {
    /// Grants after the first one of each service, including those under which nothing was written.
    pub role_changes: Option<u64>,
    /// No grant may allow a loss, so the checker of `append` excuses no missing row.
    pub no_loss: bool,
    /// Each path of the clients must acknowledge a write this soon after the end of the last fault.
    pub writes_within_ms: Option<u64>,
}

impl Ceilings {
    /// Whether it limits nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// One fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hit {
    /// Its round, from 1.
    pub round: usize,
    /// Its family.
    pub family: String,
    /// What was done, and to which machines.
    pub what: String,
    /// When the plan scheduled the fault.
    #[serde(rename = "wanted_ns")]
    pub planned_ns: u64,
    /// When it was in force.
    pub begun_ns: u64,
    /// When it was over.
    pub ended_ns: u64,
    /// What shows that it has hit; empty: nothing, and it does not count.
    pub evidence: String,
    /// Why it has not hit.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub missed: String,
}

/// A change of what the product shows. The report draws it, and no checker reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// When it was seen.
    pub time: u64,
    /// Of what kind.
    pub what: Seen,
    /// The instance or the service.
    pub subject: String,
    /// The leading node, the instance's role, the operation's words, or the pause in milliseconds.
    pub state: String,
}

/// The kinds of [`Sighting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Seen {
    /// The node that leads.
    Leader,
    /// The role of an instance.
    Instance,
    /// A decision.
    Operation,
    /// The suite's own machine gave it no processor time.
    Pause,
}

/// A file that cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The system refused, or the content is wrong.
    #[error("cannot use {}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// A newer suite wrote it.
    #[error("{} has format {found}, and this program reads format {FORMAT}", path.display())]
    Format {
        /// Which.
        path: PathBuf,
        /// Its version.
        found: u32,
    },
    /// A history is wrong.
    #[error(transparent)]
    History(#[from] regent_checkers::history::ReadError),
}

/// Names the file in an error.
pub fn of<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> FileError {
    move |source| FileError::File { path: path.to_owned(), source: source.into() }
}

/// Reads a JSON file.
///
/// # Errors
/// [`FileError`].
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<T, FileError> {
    serde_json::from_slice(&fs::read(path).map_err(of(path))?).map_err(of(path))
}

/// Writes a JSON file, whole or not at all.
///
/// # Errors
/// [`FileError`].
pub fn write(path: &Path, value: &impl Serialize) -> Result<(), FileError> {
    let text = serde_json::to_string_pretty(value).map_err(of(path))?;
    let atomic = AtomicWrite { flush: FlushScope::Nothing, ..AtomicWrite::PUBLIC };
    atomic.replace(path, (text + "\n").as_bytes()).map_err(of(path))
}

/// Writes a file with one line of JSON, atomically and durably.
///
/// # Errors
/// [`FileError`].
pub fn write_compact(path: &Path, value: &impl Serialize) -> Result<(), FileError> {
    let text = serde_json::to_string(value).map_err(of(path))? + "\n";
    AtomicWrite::PUBLIC.replace(path, text.as_bytes()).map_err(of(path))
}

/// Reads a JSON Lines file. A file that does not exist has no lines.
///
/// # Errors
/// [`FileError`].
pub fn read_lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, FileError> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(path).map_err(of(path))?;
    text.lines().map(|line| serde_json::from_str(line).map_err(of(path))).collect()
}

/// Writes a JSON Lines file.
///
/// # Errors
/// [`FileError`].
pub fn write_lines(path: &Path, values: &[impl Serialize]) -> Result<(), FileError> {
    let lines = values.iter().map(|value| Ok(serde_json::to_string(value)? + "\n"));
    let text = lines.collect::<Result<String, serde_json::Error>>().map_err(of(path))?;
    fs::write(path, text).map_err(of(path))
}

/// All files of a run that verdict and page are made from.
#[derive(Debug, Default)]
pub struct Files {
    /// The run.
    pub run: Run,
    /// Its faults.
    pub hits: Vec<Hit>,
    /// What the product showed.
    pub sightings: Vec<Sighting>,
    /// The histories that it has.
    pub histories: BTreeMap<Workload, Vec<Op>>,
}

impl Files {
    /// Reads the directory of a run.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(dir: &Path) -> Result<Self, FileError> {
        let run: Run = read(&dir.join(RUN))?;
        if run.format > FORMAT {
            return Err(FileError::Format { path: dir.join(RUN), found: run.format });
        }
        let mut histories = BTreeMap::new();
        for workload in Workload::ALL {
            let path = dir.join(format!("{}.jsonl", workload.name()));
            if path.exists() {
                histories.insert(workload, regent_checkers::history::read(&path)?);
            }
        }
        let (hits, sightings) = (read_lines(&dir.join(FAULTS))?, read_lines(&dir.join(PRODUCT))?);
        Ok(Self { run, hits, sightings, histories })
    }

    /// The acknowledged operations of a workload.
    pub fn acknowledged(&self, workload: Workload) -> impl Iterator<Item = &Op> {
        let ops = self.histories.get(&workload).into_iter().flatten();
        ops.filter(|op| op.kind == regent_checkers::Kind::Ok)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::series::Series;

    #[test]
    fn the_files_of_format_1_are_read() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/format-1");
        let files = Files::read(&dir).unwrap();
        assert_eq!(
            (files.run.format, files.run.subject.plan.as_str()),
            (1, "isolated-primary-lease-mode")
        );
        assert_eq!(
            (files.run.floors.role_changes, files.run.floors.rates[&Workload::Append]),
            (2, 100)
        );
        assert!(files.hits.len() == 3 && files.hits[0].evidence.starts_with("packets dropped"));
        assert!(files.sightings.iter().any(|it| it.what == Seen::Operation));
        let promises: regent_checkers::Promises = read(&dir.join(PROMISES)).unwrap();
        assert!(promises.ttl_ms == 3_000 && promises.grants[1].loss_ms.is_some());
        let series = Series::of_format_1();
        assert_eq!((series.runs[0].role_changes, series.lacks().len()), (28, 3));
    }
}
