//! Runs seeds in blocks until a minimum number of role changes has completed, both in total and for
//! each kind of proof. The result is saved in a JSON file, from which a restarted campaign resumes.
//! A seed's options depend only on the minimums and on the counts before its block, never on time
//! or thread count, so that every machine gets the same counts.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use parking_lot::Mutex;
use regent_core::mutant::Mutant;
use regent_test_support::for_each_seed;
use serde::{Deserialize, Serialize};

use super::cli::{print_failure, replay, run_caught};
use super::proofs::PROOFS;
use super::{Aim, Options, Outcome, Profile};

/// Seeds of a block. Blocks grow, so that low floors are met soon and a long campaign keeps all cores busy.
const BLOCK_SEEDS: (u64, u64) = (10, 200);
/// One of so many seeds runs one of the other profiles, in turn. Their faults are of more kinds.
const OTHER_EACH: u64 = 10;
/// How long faults go on in an aimed seed, in simulated milliseconds.
const AIMED_MS: u64 = 120_000;

/// What is asked for.
pub struct Campaign {
    pub file: PathBuf,
    /// Names the code that is tried. Counts of other code are dropped.
    pub code: String,
    pub floors: Floors,
    /// No block begins after this time.
    pub time: Option<Duration>,
    pub mutant: Option<Mutant>,
    pub jobs: usize,
}

/// How many completed role changes are enough.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Floors {
    pub role_changes: u64,
    pub per_proof: u64,
}

/// The file.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    format: u32,
    kind: String,
    code: String,
    /// The seeds from 1 to this one have run.
    seeds: u64,
    role_changes: u64,
    violations: u64,
    proofs: BTreeMap<String, u64>,
    floors_met: bool,
    /// Wall time of all starts.
    seconds: u64,
    #[serde(default)]
    floors: Floors,
    /// The command that repeats the violation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replay: Option<String>,
}

impl Record {
    /// The counts of this code so far.
    fn read(file: &Path, code: &str) -> Result<Self, String> {
        let proofs = PROOFS.iter().map(|(_, name, _)| ((*name).to_owned(), 0)).collect();
        let (kind, code) = ("simulation".to_owned(), code.to_owned());
        let new = Self { format: 1, kind, code, proofs, ..Self::default() };
        let old: Self = match std::fs::read(file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                format!("it is not the file of a campaign ({error}); remove it")
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(new),
            Err(error) => return Err(error.to_string()),
        };
        let is_same = (old.format, &old.kind, &old.code) == (new.format, &new.kind, &new.code);
        Ok(if is_same { old } else { new })
    }

    /// A campaign that is ended meanwhile leaves the old file or the new one.
    fn write(&self, file: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).expect("a record has only strings as keys");
        let beside = file.with_extension("new");
        let written = std::fs::write(&beside, text + "\n");
        written.and_then(|()| std::fs::rename(&beside, file)).map_err(|error| error.to_string())
    }

    /// The aims of the proofs that are below their floor.
    fn lacking(&self) -> Vec<Aim> {
        let is_low = |name: &str| self.proofs.get(name).unwrap_or(&0) < &self.floors.per_proof;
        let lacks = |aim: &Aim| PROOFS.iter().any(|(_, name, of)| of == aim && is_low(name));
        Aim::value_variants().iter().copied().filter(lacks).collect()
    }

    fn are_floors_met(&self) -> bool {
        self.violations == 0
            && self.role_changes >= self.floors.role_changes
            && self.lacking().is_empty()
    }

    fn add(&mut self, outcome: &Outcome) {
        let changes = &outcome.stats.role_changes;
        self.role_changes += changes.count;
        for ((_, name, _), count) in PROOFS.iter().zip(changes.by_proof) {
            *self.proofs.entry((*name).to_owned()).or_default() += count;
        }
    }

    fn progress(&self) -> String {
        let Self { seeds, role_changes, seconds, .. } = self;
        let rarest = self.proofs.iter().min_by_key(|(_, count)| **count);
        let rarest = rarest.map_or(String::new(), |(name, count)| format!("{name:?} has {count}"));
        format!("{seeds} seeds in {seconds} s: {role_changes} role changes, and {rarest}")
    }
}

impl Campaign {
    /// Exits with 1 for a violation and with 2 for a file that cannot be used. The end of the time is no
    /// failure: the file says whether the floors are met.
    pub fn run(&self) -> ExitCode {
        match self.blocks() {
            Ok(Record { replay: Some(replay), .. }) => {
                println!("the campaign has found a violation: {replay}");
                ExitCode::FAILURE
            }
            Ok(record) => {
                let end = if record.floors_met { "the floors are met" } else { "the time is up" };
                println!("{end}: {}", self.file.display());
                ExitCode::SUCCESS
            }
            Err(why) => {
                eprintln!("{}: {why}", self.file.display());
                ExitCode::from(2)
            }
        }
    }

    fn blocks(&self) -> Result<Record, String> {
        let mut record = Record { floors: self.floors, ..Record::read(&self.file, &self.code)? };
        let (started, seconds_before) = (Instant::now(), record.seconds);
        loop {
            record.floors_met = record.are_floors_met();
            record.seconds = seconds_before + started.elapsed().as_secs();
            record.write(&self.file)?;
            println!("{}", record.progress());
            let is_late = self.time.is_some_and(|time| started.elapsed() >= time);
            if record.floors_met || record.violations > 0 || is_late {
                return Ok(record);
            }
            self.block(&mut record);
        }
    }

    /// Runs the next seeds, and counts them up to the first that fails.
    fn block(&self, record: &mut Record) {
        let mut aims = record.lacking();
        if aims.is_empty() {
            // Only the sum is too low, and these aims need the least time for a role change.
            aims = vec![Aim::Crash, Aim::Switchover, Aim::Receipts];
        }
        let count = record.seeds.clamp(BLOCK_SEEDS.0, BLOCK_SEEDS.1);
        let outcomes = Mutex::new(BTreeMap::new());
        for_each_seed(record.seeds + 1, count, self.jobs, |seed| {
            let outcome = run_caught(seed, &self.options(seed, &aims));
            outcomes.lock().insert(seed, outcome);
        });
        for (seed, outcome) in outcomes.into_inner() {
            record.seeds = seed;
            if !outcome.violations.is_empty() {
                let options = self.options(seed, &aims);
                print_failure(seed, &options, &outcome);
                (record.violations, record.replay) = (1, Some(replay(seed, &options)));
                return;
            }
            record.add(&outcome);
        }
    }

    fn options(&self, seed: u64, aims: &[Aim]) -> Options {
        let usual = Options { mutant: self.mutant, ..Options::default() };
        let others = seed / OTHER_EACH;
        if seed.is_multiple_of(OTHER_EACH) {
            let (profile, _) = Profile::ALL[(others - 1) as usize % Profile::ALL.len()];
            return Options { profile, ..usual };
        }
        let aim = Some(aims[(seed - others) as usize % aims.len()]);
        Options { profile: Profile::Proofs, aim, duration_ms: AIMED_MS, ..usual }
    }
}
