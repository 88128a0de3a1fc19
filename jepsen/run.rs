//! Executes one test run. It sets up the test cluster, starts the clients, injects the rounds of
//! faults, reads all data back and computes the verdict.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use regent_checkers::{Finding, Promises, Workload};
use regent_clients::{Clock, Journal, bank, journal};
use regent_report::records::{self, FAULTS, FORMAT, LOGS, PRODUCT, PROMISES, RUN, Subject};
use regent_report::series::Summary;
use regent_report::verdict::PAGE;
use regent_report::{Floors, Hit, Run, judge};
use sha2::{Digest as _, Sha256};

use crate::error::{Doing as _, Result, fail};
use crate::plan::{self, Act, Family, Fault, Layout, Plan};
use crate::stage::load::Load;
use crate::stage::observe::Observer;
use crate::stage::{self, Stage};
use crate::{faults, interrupt, quiet};

/// For the last list of decisions.
const PATIENCE: Duration = Duration::from_secs(6);
/// Between two rounds, so that writes of the new epoch depend on those of the old one.
const QUIET_PERIOD: Duration = Duration::from_millis(700);
/// The least acknowledged operations a second in the quiet time.
const RATES: [(Workload, u64); 8] = [
    (Workload::Append, 100),
    (Workload::Bank, 20),
    (Workload::Lease, 50),
    (Workload::Resource, 5),
    (Workload::Election, 50),
    (Workload::Watch, 10),
    (Workload::Routes, 20),
    (Workload::Audit, 3),
];

/// What a run needs beside its plan.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The binary under test.
    pub binary: PathBuf,
    /// The binary of the previous release.
    pub previous: Option<PathBuf>,
    /// The programs of a PostgreSQL that can be a site.
    pub sites_postgres: Option<PathBuf>,
    /// The rule that all processes leave out; empty: none.
    pub mutant: String,
    /// A run without its rates ends before the faults, because it could not count.
    pub must_count: bool,
    /// Each run gets a directory in this one.
    pub out: PathBuf,
    /// Labs are made in this directory.
    pub scratch: PathBuf,
    pub commit: String,
    pub code: String,
}

/// Whether a binary has the switches of a test build.
pub fn is_test_build(binary: &Path) -> Result<bool> {
    let output = Command::new(binary)
        .arg("--version")
        .env(regent_faults::CONTROL_DIR_ENV_VAR, "/nonexistent")
        .output();
    let output = output.doing(format!("run {}", binary.display()))?;
    Ok(String::from_utf8_lossy(&output.stderr).contains(regent_faults::FAULT_INJECTION_WARNING))
}

fn sha256(files: impl IntoIterator<Item = PathBuf>) -> Result<String> {
    let mut hash = Sha256::new();
    for file in files {
        hash.update(fs::read(&file).map_err(records::of(&file))?);
    }
    Ok(hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

pub fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Runs a plan, prints its verdict, and returns its summary and its directory.
pub fn run(plan: &Plan, setup: &Setup) -> Result<(Summary, PathBuf)> {
    let test_build = is_test_build(&setup.binary)?;
    if !test_build && (plan.needs_test_build() || !setup.mutant.is_empty()) {
        return fail(format!(
            "the plan {} needs a test build, and {} is none",
            plan.name,
            setup.binary.display()
        ));
    }
    let subject = Subject {
        plan: plan.name.clone(),
        seed: plan.seed,
        mode: plan.mode.name().to_owned(),
        commit: setup.commit.clone(),
        code: setup.code.clone(),
        binary_sha256: sha256([setup.binary.clone()])?,
        test_build,
        previous_sha256: setup
            .previous
            .clone()
            .filter(|_| plan.previous)
            .map(|it| sha256([it]))
            .transpose()?
            .unwrap_or_default(),
        mutant: setup.mutant.clone(),
    };
    let (began_unix_ms, clock) = (unix_ms(), Clock::begin());
    let dir = setup.out.join(format!("{}-{}", began_unix_ms / 1_000, plan.name));
    let base = setup.scratch.join(format!("regent-jepsen-{}", std::process::id()));
    [&dir, &base]
        .into_iter()
        .try_for_each(|it| fs::create_dir_all(it).doing(format!("make {}", it.display())))?;
    let (dir, base) = (dir.canonicalize()?, base.canonicalize()?);
    records::write(&dir.join(plan::FILE), plan)?;
    records::write(&dir.join(PROMISES), &Promises::default())?;
    let mutant = if setup.mutant.is_empty() {
        String::new()
    } else {
        format!(" --without {}", setup.mutant)
    };
    let replay = format!("jepsen/run replay {}{mutant}", dir.display());
    let mut run = Run { format: FORMAT, subject, replay, began_unix_ms, ..Run::default() };
    eprintln!("== {}: making the lab in {}", plan.name, base.display());
    let stage = Stage::up(plan, setup, &dir, &base, clock).doing("make the lab");
    let outcome =
        stage.as_ref().map_err(Clone::clone).and_then(|stage| play(stage, setup, &mut run));
    // The disks stay mounted until the processes on them have ended.
    let cleaned =
        stage::clean(&base, Some(&dir)).doing(format!("remove the lab in {}", base.display()));
    drop(stage);
    run.broken = outcome.and(cleaned).err().map(|error| error.0).unwrap_or_default();
    run.findings.extend(panics(&dir.join(LOGS), run.ended_ns));
    records::write(&dir.join(RUN), &run)?;
    journal::merge(&dir)?;
    eprintln!("== checking the histories");
    let verdict = judge(&dir)?;
    println!("{}report     {}", verdict.text(), dir.join(PAGE).display());
    let histories = Workload::ALL.map(|it| dir.join(format!("{}.jsonl", it.name())));
    Ok((Summary::of(&verdict, sha256(histories.into_iter().filter(|it| it.exists()))?), dir))
}

fn play(stage: &Stage, setup: &Setup, run: &mut Run) -> Result {
    let (observer, mut hits) = (Observer::default(), Vec::new());
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| observer.watch(stage));
        // The observer must end even after a panic, or the lab would stay.
        let outcome = scope.spawn(|| {
            let _runtime = stage.runtime.enter();
            with_clients(stage, setup, &observer, run, &mut hits)
        });
        let outcome = outcome.join();
        observer.end();
        outcome.ok().doing("finish the run")?
    });
    run.ended_ns = stage.clock.now_ns();
    let promises = Promises {
        ttl_ms: stage.plan.ttl_ms,
        bank_total: bank::TOTAL,
        may_lead: stage.may_lead(),
        beyond_clocks: stage.plan.beyond_clocks,
        grants: observer.grants(),
        ..Promises::default()
    };
    records::write(&stage.run.join(PROMISES), &promises)?;
    records::write_lines(&stage.run.join(FAULTS), &hits)?;
    records::write_lines(&stage.run.join(PRODUCT), &observer.sightings())?;
    outcome
}

fn with_clients(
    stage: &Stage,
    setup: &Setup,
    observer: &Observer,
    run: &mut Run,
    hits: &mut Vec<Hit>,
) -> Result {
    let load = Load::start(stage).doing("start the clients")?;
    (run.floors, run.ceilings) = (floors(&stage.plan, &load), stage.plan.ceilings);
    let rounds =
        stage.recover(&load).doing("see a healthy lab before the first fault").and_then(|()| {
            if !quiet::wait_for_rates(stage, run)? && setup.must_count {
                return Ok(());
            }
            rounds(stage, &load, run, hits)?;
            run.gaps.extend(lacking_upgrade(&stage.plan.rounds, hits));
            Ok(())
        });
    let gaps = load.end(stage);
    let client = stage.client(&stage.lab().endpoints(), PATIENCE)?;
    let listed = stage::retry(PATIENCE, || observer.list_decisions(stage, &client));
    run.gaps
        .extend(gaps?.into_iter().chain(listed.doing("list the decisions").err().map(|it| it.0)));
    rounds
}

fn floors(plan: &Plan, load: &Load) -> Floors {
    // Each call to the nodes crosses between regions there.
    let least = |(workload, rate): (Workload, u64)| match workload {
        Workload::Election | Workload::Watch | Workload::Audit
            if plan.layout == Layout::Regions =>
        {
            (workload, rate / 4)
        }
        _ => (workload, rate),
    };
    let rates = RATES.into_iter().filter(|(workload, _)| plan.runs(*workload)).map(least).collect();
    Floors { rates, paths: load.paths.clone(), ..plan.floors.clone() }
}

fn rounds(stage: &Stage, load: &Load, run: &mut Run, hits: &mut Vec<Hit>) -> Result {
    let (plan, appends) = (&stage.plan, load.journals.get(&Workload::Append));
    let seconds = || (stage.clock.now_ns() - run.faults_ns) / 1_000_000_000;
    for (number, acts) in (1..).zip(&plan.rounds) {
        let has_enough = has_floors(&plan.floors, hits)
            && !ends_an_upgrade(&plan.rounds[number - 1..])
            && appends.map_or(0, Journal::role_changes) >= plan.floors.role_changes;
        if plan.seconds > 0 && seconds() >= if has_enough { plan.seconds } else { 2 * plan.seconds }
        {
            break;
        }
        let round = match faults::round(stage, number, acts) {
            Ok(round) => round,
            // A round needs a primary and a leader. If they stay away, the product has failed, not the suite.
            Err(error) if recovers(stage, load, number, &mut run.findings)? => return Err(error),
            Err(_) => break,
        };
        for hit in &round {
            let note = if hit.evidence.is_empty() {
                format!(" (MISSED: {})", hit.missed)
            } else {
                String::new()
            };
            eprintln!(
                "{:>4} s  round {number}: {}{note}",
                (hit.begun_ns - run.faults_ns) / 1_000_000_000,
                hit.what
            );
        }
        hits.extend(round);
        if !recovers(stage, load, number, &mut run.findings)? {
            break;
        }
        interrupt::sleep(QUIET_PERIOD);
    }
    Ok(())
}

/// Waits until the cluster is healthy. If that takes too long, it records the violation and returns false.
fn recovers(stage: &Stage, load: &Load, round: usize, findings: &mut Vec<Finding>) -> Result<bool> {
    stage.check()?;
    let recovered = stage.recover(load);
    stage.check()?;
    if interrupt::has_come() {
        return fail("the run was interrupted");
    }
    let Err(lack) = recovered else { return Ok(true) };
    keep_explanation(stage)?;
    findings.push(Finding {
        rule: "liveness".into(),
        text: format!("Round {round}: {lack}. The file explain.txt has the state of the cluster."),
        time: stage.clock.now_ns(),
        lines: Vec::new(),
    });
    Ok(false)
}

/// Whether these rounds take the last machines to this release. A slow machine gets there late.
fn ends_an_upgrade(rounds: &[Vec<Act>]) -> bool {
    rounds.iter().flatten().any(|act| act.fault == Fault::Upgrade { for_good: true })
}

/// The gap of a run in which the last upgrade did not happen.
fn lacking_upgrade(rounds: &[Vec<Act>], hits: &[Hit]) -> Option<String> {
    let round = 1 + rounds.chunks(1).rposition(ends_an_upgrade)?;
    let family = Family::Upgrade.to_string();
    let has_hit =
        |hit: &Hit| hit.round == round && hit.family == family && !hit.evidence.is_empty();
    (!hits.iter().any(has_hit))
        .then(|| format!("the last upgrade, in round {round}, did not happen"))
}

fn has_floors(floors: &Floors, hits: &[Hit]) -> bool {
    let hit = hits.iter().filter(|hit| !hit.evidence.is_empty());
    let families: std::collections::BTreeSet<_> =
        hit.clone().map(|hit| hit.family.clone()).collect();
    hit.count() as u64 >= floors.hits
        && families.len() as u64 >= floors.family_count
        && families.is_superset(&floors.families)
}

fn keep_explanation(stage: &Stage) -> Result {
    let mut verbs = vec!["status".to_owned(), "partitions list".to_owned()];
    for site in stage.databases().services() {
        verbs.extend(["explain", "operations show"].map(|verb| format!("{verb} {}", site.service)));
    }
    let said = |verb: &String| {
        let words: Vec<_> = verb.split(' ').collect();
        format!("$ regent {verb}\n{}\n", stage.verb(&words).unwrap_or_else(|error| error.0))
    };
    Ok(fs::write(stage.run.join("explain.txt"), verbs.iter().map(said).collect::<String>())?)
}

/// The first panic in each log. No fault excuses one.
pub fn panics(logs: &Path, time: u64) -> Vec<Finding> {
    let first = |entry: fs::DirEntry| {
        let text = String::from_utf8_lossy(&fs::read(entry.path()).ok()?).into_owned();
        let said = text[text.find("panicked at")?..].lines().take(2).collect::<Vec<_>>().join(" ");
        let text = format!("{}: {said}", entry.file_name().display());
        Some(Finding { rule: "panic".to_owned(), text, time, lines: Vec::new() })
    };
    fs::read_dir(logs).into_iter().flatten().flatten().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_its_last_upgrade_is_void() {
        let upgrade = |for_good| {
            vec![Act { at_ms: 0, for_ms: 0, on: Vec::new(), fault: Fault::Upgrade { for_good } }]
        };
        let hit = |round, evidence: &str| {
            [Hit { round, family: "upgrade".into(), evidence: evidence.into(), ..Hit::default() }]
        };
        let rounds = [upgrade(false), upgrade(true)];
        assert!(lacking_upgrade(&rounds, &hit(1, "n1 runs this release")).is_some());
        assert!(lacking_upgrade(&rounds, &hit(2, "")).is_some());
        assert_eq!(lacking_upgrade(&rounds, &hit(2, "n1 runs this release")), None);
        assert_eq!(lacking_upgrade(&rounds[..1], &[]), None);
    }
}
