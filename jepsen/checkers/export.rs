//! Exports histories as EDN, so that third-party tools can check them.
//!
//! | file | tool |
//! |---|---|
//! | `append.edn` | Elle, list-append |
//! | `bank.edn` | Jepsen's bank checker |
//! | `election-N.edn`, numbered in order of election name | Knossos, register |
//!
//! Lists and accounts are exported unedited, so Elle also reports data loss that a failover was
//! allowed to cause. An election is exported as a weaker model, a register of epoch and value,
//! which omits resignations and reads without a holder, and treats a grant seen only by a read as a
//! write with an unknown outcome.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::call::{Call, group, pair};
use crate::history::{Epoch, Kind, Op, ReadError, read};

/// Why an export failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// A history is unusable.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A file or the directory cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file or the directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// One line of an export.
struct Line<'a> {
    time: u64,
    process: u64,
    kind: Kind,
    f: &'a str,
    value: String,
}

/// Exports the histories of the run in `dir` to the directory `into`. Returns the files that it wrote.
///
/// # Errors
/// A history is unusable, or a file cannot be written.
pub fn edn(dir: &Path, into: &Path) -> Result<Vec<PathBuf>, ExportError> {
    fs::create_dir_all(into)
        .map_err(|source| ExportError::Write { path: into.to_owned(), source })?;
    let history = |name: &str| {
        let path = dir.join(format!("{name}.jsonl"));
        path.exists().then(|| read(&path)).transpose()
    };
    let mut written = Vec::new();
    for name in ["append", "bank"] {
        if let Some(ops) = history(name)? {
            written.push(write(into.join(format!("{name}.edn")), &unedited(&ops))?);
        }
    }
    let ops = history("election")?.unwrap_or_default();
    for (nth, calls) in group(pair(&ops), Call::scope).values().enumerate() {
        written.push(write(into.join(format!("election-{nth}.edn")), &register(calls))?);
    }
    Ok(written)
}

fn write(path: PathBuf, lines: &[Line<'_>]) -> Result<PathBuf, ExportError> {
    let written = File::create(&path).map(BufWriter::new).and_then(|mut file| {
        for (index, Line { time, process, kind, f, value }) in lines.iter().enumerate() {
            let kind = format!("{kind:?}").to_lowercase();
            let head = format!(":index {index}, :time {time}, :process {process}");
            writeln!(file, "{{{head}, :type :{kind}, :f :{f}, :value {value}}}")?;
        }
        file.flush()
    });
    match written {
        Ok(()) => Ok(path),
        Err(source) => Err(ExportError::Write { path, source }),
    }
}

/// A value as EDN. Texts become keywords, except the numbers of accounts.
fn render(value: &Value) -> String {
    let word =
        |text: &str| text.parse::<i64>().map_or_else(|_| format!(":{text}"), |it| it.to_string());
    match value {
        Value::Null => "nil".to_owned(),
        Value::String(text) => word(text),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(render).collect::<Vec<_>>().join(" "))
        }
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, it)| format!("{} {}", word(name), render(it)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// All lines. Jepsen expects that a `fail` or an `info` repeats the value of its `invoke`.
fn unedited(ops: &[Op]) -> Vec<Line<'_>> {
    let mut sent = HashMap::new();
    let mut lines = Vec::with_capacity(ops.len());
    for op in ops {
        if matches!(op.kind, Kind::Invoke | Kind::Ok) {
            sent.insert(op.process, &op.value);
        }
        let value = render(sent.get(&op.process).unwrap_or(&&op.value));
        lines.push(Line { time: op.time, process: op.process, kind: op.kind, f: &op.f, value });
    }
    lines
}

/// One election as a register. Each operation gets its own process, because a campaign may write twice.
fn register(calls: &[Call<'_>]) -> Vec<Line<'static>> {
    let reads = calls.iter().filter(|call| call.is_ok("read"));
    let shown: BTreeSet<_> =
        reads.filter_map(|it| it.end.value.as_i64().zip(it.end.epoch)).collect();
    let mut lines = Vec::new();
    let mut add = |call: &Call<'_>, f, kind, epoch: Epoch, value: i64| {
        let (process, value) = (lines.len() as u64 / 2, render(&json!([epoch.0, epoch.1, value])));
        let sent = if f == "read" { "nil".to_owned() } else { value.clone() };
        lines.push(Line { time: call.invoke.time, process, kind: Kind::Invoke, f, value: sent });
        lines.push(Line { time: call.end.time, process, kind, f, value });
    };
    for call in calls {
        let Some(value) = call.end.value.as_i64().or(call.invoke.value.as_i64()) else { continue };
        let (f, outcome) = (call.end.f.as_str(), call.outcome());
        let epoch = call.end.epoch.or(call.invoke.epoch);
        match (f, outcome, epoch) {
            ("read", Kind::Ok, Some(epoch)) => add(call, "read", outcome, epoch, value),
            ("campaign", Kind::Ok, Some(epoch)) | ("proclaim", _, Some(epoch)) => {
                add(call, "write", outcome, epoch, value);
            }
            _ => {}
        }
        if f == "campaign" {
            let all = (value, Epoch::default())..=(value, Epoch(u64::MAX, u64::MAX));
            for (_, silent) in shown.range(all).filter(|(_, it)| Some(*it) != epoch) {
                add(call, "write", Kind::Info, *silent, value);
            }
        }
    }
    lines.sort_by_key(|line| (line.time, line.kind != Kind::Invoke));
    lines
}
