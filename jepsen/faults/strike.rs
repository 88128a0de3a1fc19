//! Holds the context of one fault in progress, and runs all the faults of a round.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use regent_report::Hit;

use crate::error::{Doing as _, Result, fail};
use crate::interrupt;
use crate::plan::Act;
use crate::stage::Stage;
use crate::stage::cast::Cast;

/// What a fault works with.
pub struct Strike<'s> {
    pub stage: &'s Stage,
    pub cast: &'s Cast,
    /// Its machines.
    pub on: Vec<String>,
    pub lasts: Duration,
    /// A name that no other fault of the run has.
    pub name: String,
    begun_ns: OnceLock<u64>,
}

/// Does the faults of a round, each at its time and on its own thread. Returns when all are undone.
pub fn round(stage: &Stage, number: usize, acts: &[Act]) -> Result<Vec<Hit>> {
    let cast = Cast::of(stage, number)?;
    let began_ns = stage.clock.now_ns();
    let run = |at: usize, act: &Act| {
        interrupt::sleep(Duration::from_millis(act.at_ms));
        let on = cast.machines(stage, &act.on);
        let (lasts, name) = (Duration::from_millis(act.for_ms), format!("round{number}_{at}"));
        let machines = on.clone().unwrap_or_default();
        let strike =
            Strike { stage, cast: &cast, on: machines, lasts, name, begun_ns: OnceLock::new() };
        let done = on.and_then(|_| super::apply(&strike, &act.fault));
        let planned_ns = began_ns + act.at_ms * 1_000_000;
        Hit {
            round: number,
            family: act.fault.family().to_string(),
            what: format!("{} {}", act.fault, strike.on.join(",")),
            planned_ns,
            begun_ns: strike.begun_ns.get().copied().unwrap_or(planned_ns),
            ended_ns: stage.clock.now_ns(),
            missed: done.clone().err().map(|error| error.0).unwrap_or_default(),
            evidence: done.unwrap_or_default(),
        }
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            acts.iter().enumerate().map(|(at, act)| scope.spawn(move || run(at, act))).collect();
        threads.into_iter().map(|thread| thread.join().ok().doing("finish a fault")).collect()
    })
}

impl Strike<'_> {
    /// The same fault, on one machine.
    pub fn narrowed(&self, machine: &str) -> Self {
        let (on, name) = (vec![machine.to_owned()], self.name.clone());
        Self { on, name, begun_ns: OnceLock::new(), ..*self }
    }

    /// The machine of a fault that takes one.
    pub fn machine(&self) -> Result<&str> {
        match self.on.as_slice() {
            [machine] => Ok(machine),
            all => fail(format!("this fault takes one machine, and not {}", all.len())),
        }
    }

    /// The fault is in force from now on.
    pub fn begin(&self) {
        self.begun_ns.get_or_init(|| self.stage.clock.now_ns());
    }

    /// The same, and waits until its time is over.
    pub fn hold(&self) {
        self.begin();
        let passed_ns =
            self.begun_ns.get().map_or(0, |begun_ns| self.stage.clock.now_ns() - begun_ns);
        interrupt::sleep(self.lasts.saturating_sub(Duration::from_nanos(passed_ns)));
    }

    /// Starts what has ended on its machines.
    pub fn start_again(&self) {
        self.on.iter().for_each(|machine| self.stage.start(machine));
    }

    /// What these machines log from now on.
    pub fn follow(&self, machines: &[String]) -> Logs {
        let end = |path: PathBuf| (path.metadata().map_or(0, |file| file.len()), path);
        Logs(machines.iter().map(|machine| end(self.stage.log(machine))).collect())
    }
}

/// Evidence by a count, such as `17 packets were dropped`.
pub(super) fn counted(count: impl TryInto<u64>, what: &str) -> Result<String> {
    match count.try_into() {
        Ok(count @ 1..) => Ok(format!("{what}: {count}")),
        _ => fail(format!("{what}: 0")),
    }
}

/// Logs, each with the place where its new lines begin.
pub struct Logs(Vec<(u64, PathBuf)>);

impl Logs {
    /// The first new line that has one of these words, as evidence.
    pub fn show(&self, words: &[&str]) -> Result<String> {
        for (from, path) in &self.0 {
            let (mut file, mut text) = (File::open(path)?, Vec::new());
            file.seek(SeekFrom::Start(*from))?;
            file.read_to_end(&mut text)?;
            let text = String::from_utf8_lossy(&text);
            if let Some(line) =
                text.lines().find(|line| words.iter().any(|word| line.contains(word)))
            {
                return Ok(format!("logged: {}", line.chars().take(300).collect::<String>()));
            }
        }
        fail(format!("no log has any of {words:?}"))
    }
}
