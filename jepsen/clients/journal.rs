//! Records the history of client operations. Each process appends to its own part of the history
//! with one write per line, so a killed process loses nothing. [`merge`] combines the parts in time
//! order.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use regent_checkers::{Epoch, Kind, Op, RoleChanges, Workload, is_write};
use regent_rpc::client::{CallError, CallErrorKind};
use regent_rpc::pb::v1;
use rustix::time::{ClockId, clock_gettime};

/// The folder of the parts, in the directory of a run.
pub const PARTS: &str = "parts";
/// Each part has so many process numbers.
const NUMBERS: u64 = 1_000_000;

/// The time of a run: the kernel's CLOCK_MONOTONIC, which all its programs read.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The reading at which the run began, in the time namespace of this program.
    pub origin_ns: u64,
}

impl Clock {
    /// The clock of a run that begins now.
    pub fn begin() -> Self {
        Self { origin_ns: Self { origin_ns: 0 }.now_ns() }
    }

    /// Nanoseconds since the run began.
    pub fn now_ns(self) -> u64 {
        let now = clock_gettime(ClockId::Monotonic);
        let now_ns = now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs();
        now_ns.saturating_sub(self.origin_ns)
    }
}

/// One program's part of one history. Clones share it.
#[derive(Clone, Debug)]
pub struct Journal {
    file: Arc<Mutex<File>>,
    next_process: Arc<AtomicU64>,
    /// The newest `ok` of each operation and path.
    newest: Arc<Mutex<BTreeMap<(String, String), Op>>>,
    role_changes: Arc<Mutex<RoleChanges>>,
    clock: Clock,
}

impl Journal {
    /// Begins a part in the directory of a run. Each program has its own number `part`.
    ///
    /// # Errors
    /// The system's.
    pub fn open(run: &Path, workload: Workload, part: u64, clock: Clock) -> io::Result<Self> {
        let dir = run.join(PARTS).join(workload.name());
        fs::create_dir_all(&dir)?;
        let file = Arc::new(Mutex::new(File::create_new(dir.join(part.to_string()))?));
        let next_process = Arc::new(AtomicU64::new(part * NUMBERS));
        Ok(Self { file, next_process, newest: Arc::default(), role_changes: Arc::default(), clock })
    }

    /// The clock of its lines.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// The newest `ok` of each operation and path. It shows whether the clients get on.
    pub fn newest(&self) -> Vec<Op> {
        self.newest.lock().values().cloned().collect()
    }

    /// The role changes that the checker of `append` will find in the lines so far.
    pub fn role_changes(&self) -> u64 {
        self.role_changes.lock().count() as u64
    }

    /// A new client.
    pub fn process(&self) -> Process {
        Process { journal: self.clone(), number: self.next_process.fetch_add(1, Ordering::Relaxed) }
    }
}

/// One client, with one open operation at most.
#[derive(Debug)]
pub struct Process {
    journal: Journal,
    number: u64,
}

impl Process {
    /// Records the beginning of an operation. Call it before anything is sent.
    pub fn invoke(&self, op: &Op) {
        self.write(self.journal.clock.now_ns(), Kind::Invoke, op.clone());
    }

    /// Records the end. After `info` the client has a new number.
    pub fn end(&mut self, kind: Kind, op: Op) {
        self.write(self.journal.clock.now_ns(), kind, op);
        if kind == Kind::Info {
            *self = self.journal.process();
        }
    }

    /// Records the end of a call that has failed.
    pub fn failed(&mut self, error: &CallError, op: Op) {
        let is_unknown =
            matches!(error.kind(), CallErrorKind::OutcomeUnknown | CallErrorKind::Internal);
        let kind = if is_unknown { Kind::Info } else { Kind::Fail };
        self.end(kind, Op { error: error.to_string(), ..op });
    }

    /// Records an observation that began at `began_ns` and ends now.
    pub fn saw(&self, began_ns: u64, op: Op) {
        self.saw_within(began_ns, self.journal.clock.now_ns(), op);
    }

    /// Records an observation that was made between two readings of the clock.
    pub fn saw_within(&self, began_ns: u64, ended_ns: u64, op: Op) {
        let asked =
            Op { f: op.f.clone(), scope: op.scope.clone(), path: op.path.clone(), ..Op::default() };
        self.write(began_ns, Kind::Invoke, asked);
        self.write(ended_ns, Kind::Ok, op);
    }

    fn write(&self, time: u64, kind: Kind, op: Op) {
        let op = Op { time, kind, process: self.number, ..op };
        let mut line = serde_json::to_vec(&op).expect("an operation is plain data");
        line.push(b'\n');
        // A history with a hole could blame the product. The end of the client makes the run void instead.
        self.journal.file.lock().write_all(&line).expect("the history can be written");
        if is_write(&op) {
            self.journal.role_changes.lock().note(&op.scope, op.epoch);
        }
        if kind == Kind::Ok {
            self.journal.newest.lock().insert((op.f.clone(), op.path.clone()), op);
        }
    }
}

/// An operation `f` of a scope, without anything else.
pub fn op(f: &str, scope: &str) -> Op {
    Op { f: f.to_owned(), scope: scope.to_owned(), ..Op::default() }
}

/// An epoch of the library, as histories have it.
pub fn epoch(epoch: regent_core::id::Epoch) -> Epoch {
    Epoch(epoch.incarnation, epoch.revision.0)
}

/// An epoch of the wire, as histories have it; `None`: there is none yet.
pub fn wire_epoch(epoch: Option<v1::Epoch>) -> Option<Epoch> {
    epoch.filter(|it| it.revision > 0).map(|it| Epoch(it.incarnation, it.revision))
}

/// Makes `<workload>.jsonl` of the parts of each workload, and removes the parts.
///
/// # Errors
/// The system's, or a line that is no operation.
pub fn merge(run: &Path) -> io::Result<()> {
    for workload in Workload::ALL {
        let dir = run.join(PARTS).join(workload.name());
        if !dir.exists() {
            continue;
        }
        let mut ops: Vec<Op> = Vec::new();
        for part in fs::read_dir(&dir)? {
            for line in BufReader::new(File::open(part?.path())?).lines() {
                ops.push(serde_json::from_str(&line?)?);
            }
        }
        // The sort is stable, so the lines of one client keep their order.
        ops.sort_by_key(|op| op.time);
        let mut file =
            BufWriter::new(File::create(run.join(format!("{}.jsonl", workload.name())))?);
        for (index, op) in (0..).zip(ops) {
            serde_json::to_writer(&mut file, &Op { index, ..op })?;
            file.write_all(b"\n")?;
        }
        file.flush()?;
    }
    match fs::remove_dir_all(run.join(PARTS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_role_change_counts_only_when_its_epoch_has_acknowledged_a_write() {
        let run = std::env::temp_dir().join(format!("regent-changes-{}", std::process::id()));
        let journal = Journal::open(&run, Workload::Append, 0, Clock::begin()).unwrap();
        for (scope, revision, verb, kind, count) in [
            ("east", 1, "append", Kind::Ok, 0),
            ("west", 2, "append", Kind::Ok, 0),
            ("east", 3, "r", Kind::Ok, 0),
            ("east", 4, "append", Kind::Info, 0),
            ("east", 5, "append", Kind::Ok, 1),
            ("east", 5, "append", Kind::Ok, 1),
            ("west", 5, "append", Kind::Ok, 2),
        ] {
            let (value, epoch) = (serde_json::json!([[verb, 1, 1]]), Some(Epoch(1, revision)));
            journal.process().end(kind, Op { value, epoch, ..op("txn", scope) });
            assert_eq!(journal.role_changes(), count, "{scope} {revision}");
        }
        fs::remove_dir_all(&run).unwrap();
    }

    #[test]
    fn parts_are_merged_by_time_and_a_client_has_a_new_number_after_an_unknown_end() {
        let run = std::env::temp_dir().join(format!("regent-journal-{}", std::process::id()));
        let clock = Clock::begin();
        let [mut first, second] =
            [0, 1].map(|part| Journal::open(&run, Workload::Lease, part, clock).unwrap().process());
        first.invoke(&op("a", ""));
        second.saw(clock.now_ns(), op("b", ""));
        first.end(Kind::Info, op("a", ""));
        first.invoke(&op("c", ""));
        merge(&run).unwrap();
        let ops = regent_checkers::history::read(&run.join("lease.jsonl")).unwrap();
        let lines: Vec<_> = ops.iter().map(|op| (op.index, op.f.as_str(), op.process)).collect();
        assert_eq!(
            lines,
            [(0, "a", 0), (1, "b", NUMBERS), (2, "b", NUMBERS), (3, "a", 0), (4, "c", 1)]
        );
        fs::remove_dir_all(&run).unwrap();
    }
}
