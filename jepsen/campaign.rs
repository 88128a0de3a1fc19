//! Executes series of test runs: a soak test, all named plans, the mutation tests, or the
//! repetition and shrinking of one plan. Each run appends a line to the results file of its series.
//! A later invocation resumes the series from that file, provided that Regent's source code is
//! unchanged.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_report::releases::Releases;
use regent_report::results::{EPISODE_S, FAILED, MUTATIONS, PLANS, REPLAYS, Results};
use regent_report::series::{Series, Summary};
use regent_report::{Floors, Outcome, records};

use crate::error::{Doing as _, Result};
use crate::interrupt;
use crate::plan::shrink::shrink;
use crate::plan::{Family, Layout, Mode, Plan, Wish, draw};
use crate::run::{Setup, is_test_build, run};

const ROLE_CHANGES_AN_HOUR: u64 = 100;
/// A checker must object within so many runs without a rule.
const MUTANT_RUNS: usize = 10;
/// A smaller plan is kept if one of so many runs fails.
const SHRINK_RUNS: usize = 5;
/// So many void runs in a row end a soak, because the next ones would be void too.
const VOID_RUNS: usize = 3;

/// What all series share.
#[derive(Clone)]
pub struct Campaign {
    pub setup: Setup,
    /// The binary for plans that need switches, if the one under test has none.
    pub test_build: Option<PathBuf>,
    /// The folder `jepsen`.
    pub home: PathBuf,
}

/// A soak.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Soak {
    /// In quorum mode; some episodes have regions or two sites
    Quorum,
    /// In lease mode
    Lease,
    /// Both modes in turn, while machines change between the previous release and this one
    Previous,
}

/// The worst outcome of some runs.
fn worst(outcomes: impl IntoIterator<Item = Outcome>) -> Outcome {
    let all: Vec<_> = outcomes.into_iter().collect();
    let ranks = [Outcome::Violation, Outcome::Broken, Outcome::Void];
    ranks.into_iter().find(|it| all.contains(it)).unwrap_or(Outcome::Pass)
}

impl Campaign {
    /// Runs a plan with the binary that it needs.
    pub fn run(&self, plan: &Plan, mutant: &str) -> Result<(Summary, PathBuf)> {
        let needs_switches = plan.needs_test_build() || !mutant.is_empty();
        let binary =
            self.test_build.as_ref().filter(|_| needs_switches).unwrap_or(&self.setup.binary);
        run(
            plan,
            &Setup { binary: binary.clone(), mutant: mutant.to_owned(), ..self.setup.clone() },
        )
    }

    /// The families that the binary under test allows.
    pub fn families(&self) -> Result<Vec<Family>> {
        let has_switches = is_test_build(&self.setup.binary)?;
        let allowed = |it: &Family| {
            *it != Family::Upgrade && (has_switches || !Family::OF_TEST_BUILDS.contains(it))
        };
        Ok(Family::ALL.into_iter().filter(allowed).collect())
    }

    /// The runs of a series that tested the present sources.
    fn series(&self, stem: &str, command: String) -> Result<Series> {
        let all = Series::gather(&self.results(), stem)?;
        let present = all.into_iter().find(|series| series.code() == self.setup.code);
        Ok(Series { command, ..present.unwrap_or_default() })
    }

    fn results(&self) -> PathBuf {
        self.home.join("results")
    }

    /// Runs a plan, and adds the run to a series. Only the files of a run that needs a look stay.
    fn add(&self, series: &mut Series, stem: &str, plan: &Plan, mutant: &str) -> Result<Outcome> {
        let after = Releases::read(&self.results())?.newest().to_owned();
        let (summary, dir) = self.run(plan, mutant)?;
        let outcome = summary.outcome;
        // An interrupt breaks a run, but must not hide its violation.
        if !interrupt::has_come() || outcome == Outcome::Violation {
            series.add(&self.results(), stem, Summary { after, ..summary })?;
            // Another version of the suite may draw another plan from the same seed.
            let has_failed = matches!(outcome, Outcome::Violation | Outcome::Broken);
            if has_failed && plan.seed != 0 && stem != REPLAYS {
                let folder = self.results().join(FAILED);
                std::fs::create_dir_all(&folder)?;
                records::write_compact(
                    &folder.join(format!("{}-{}.plan", plan.name, plan.seed)),
                    plan,
                )?;
            }
        }
        if outcome == Outcome::Pass && plan.seconds > 0 {
            // An episode leaves some hundred megabytes.
            let histories = std::fs::read_dir(dir)?.flatten().map(|entry| entry.path());
            let histories =
                histories.filter(|path| path.extension().is_some_and(|it| it == "jsonl"));
            crate::stage::said(std::process::Command::new("gzip").arg("-1").args(histories))?;
        }
        Ok(outcome)
    }

    /// Runs episodes until the soak has its floors, or for `limit`. It stops at the first violation.
    pub fn soak(&self, soak: Soak, hours: f64, limit: Option<Duration>) -> Result<Outcome> {
        let name = format!("{soak:?}").to_lowercase();
        let stem = format!("soak-{name}");
        let mut series = self.series(&stem, format!("make soak HOURS={hours} SOAK={name}"))?;
        let families = Family::ALL
            .into_iter()
            .filter(|it| (*it == Family::Upgrade) == (soak == Soak::Previous));
        let families = families.map(|it| it.to_string()).collect();
        series.seconds = (hours * 3_600.0) as u64;
        let role_changes = series.seconds * ROLE_CHANGES_AN_HOUR / 3_600;
        series.floors = Floors { role_changes, families, ..Floors::default() };
        let mut counting = self.clone();
        counting.setup.must_count = true;
        let (began, mut voids) = (Instant::now(), 0);
        while !series.lacks().is_empty() && !series.runs.iter().any(Summary::has_found) {
            let left_s =
                limit.map_or(u64::MAX, |limit| limit.saturating_sub(began.elapsed()).as_secs());
            if left_s < EPISODE_S / 3 || voids == VOID_RUNS || interrupt::has_come() {
                eprintln!("== the soak stops, and still lacks {}", series.lacks().join(", "));
                return Ok(Outcome::Void);
            }
            eprintln!(
                "== episode {}; the soak lacks {}",
                series.runs.len() + 1,
                series.lacks().join(", ")
            );
            // A void episode is repeated in its kind. Otherwise the hours could lack a whole layout.
            let plan = draw(&self.episode(soak, series.passed().count(), EPISODE_S.min(left_s))?);
            voids = if counting.add(&mut series, &stem, &plan, "")? == Outcome::Pass {
                0
            } else {
                voids + 1
            };
        }
        Ok(worst(series.runs.iter().filter(|run| run.has_found()).map(|run| run.outcome)))
    }

    fn episode(&self, soak: Soak, number: usize, seconds: u64) -> Result<Wish> {
        let mut families = self.families()?;
        families.retain(|it| !Family::OF_TEST_BUILDS.contains(it));
        let (mode, layout) = match (soak, number % 6) {
            // The first three episodes have each layout, so that a bug of one shows early.
            (Soak::Quorum, 1) => (Mode::Quorum, Layout::Sites),
            (Soak::Quorum, 2) => (Mode::Quorum, Layout::Regions),
            (Soak::Quorum, _) | (Soak::Previous, 0 | 2 | 4) => (Mode::Quorum, Layout::Zones),
            (Soak::Lease | Soak::Previous, _) => (Mode::Lease, Layout::Zones),
        };
        match soak {
            // Twice, so that it has more turns. The previous release has no switches.
            Soak::Previous => families.extend([Family::Upgrade; 2]),
            _ if number.is_multiple_of(3) => families.extend(Family::OF_TEST_BUILDS),
            _ => {}
        }
        // The plan depends on the order. With this one, `run --seed` repeats an episode without upgrades.
        families.sort_by_key(|family| Family::ALL.iter().position(|it| it == family));
        Ok(Wish { seed: rand::random_range(1..1_000_000_000), layout, mode, seconds, families })
    }

    /// Runs each named plan that has not passed on these sources yet. `only` empty: all plans.
    pub fn plans(&self, only: &[String]) -> Result<Outcome> {
        let mut series = self.series(PLANS, "jepsen/run plans".to_owned())?;
        let mut outcomes = Vec::new();
        let folder = self.home.join("plans");
        let named = only.iter().map(|name| Plan::read(&folder.join(format!("{name}.json"))));
        let plans = if only.is_empty() { Plan::all_in(&folder) } else { named.collect() };
        for plan in plans? {
            if interrupt::has_come() {
                return Ok(Outcome::Broken);
            }
            if !series.passed().any(|run| run.subject.plan == plan.name) {
                outcomes.push(self.add(&mut series, PLANS, &plan, "")?);
            }
        }
        let earlier = series.runs.iter().filter(|run| run.has_found()).map(|run| run.outcome);
        Ok(worst(earlier.chain(outcomes)))
    }

    /// Runs each plan without each rule that it names, until a checker objects. `only` empty: all rules.
    pub fn mutations(&self, only: &[String]) -> Result<Outcome> {
        let mut series = self.series(MUTATIONS, "jepsen/run mutations".to_owned())?;
        let mut outcome = Outcome::Pass;
        for plan in Plan::all_in(&self.home.join("plans"))? {
            for rule in plan.finds.iter().filter(|rule| only.is_empty() || only.contains(rule)) {
                let runs = |series: &Series| -> Vec<Outcome> {
                    series
                        .runs
                        .iter()
                        .filter(|run| run.subject.mutant == *rule)
                        .map(|run| run.outcome)
                        .collect()
                };
                while !runs(&series).contains(&Outcome::Violation) {
                    if runs(&series).len() >= MUTANT_RUNS || interrupt::has_come() {
                        println!("no checker has missed the rule {rule}");
                        outcome = Outcome::Void;
                        break;
                    }
                    self.add(&mut series, MUTATIONS, &plan, rule)?;
                }
            }
        }
        Ok(outcome)
    }

    /// Runs a plan several times, and prints how many runs failed. Replays of an open failure are published.
    pub fn replay(&self, plan: &Plan, mutant: &str, times: usize) -> Result<Outcome> {
        let is_open =
            mutant.is_empty() && Results::read(&self.results())?.is_open(&plan.name, plan.seed);
        let mut series = self.series(REPLAYS, "jepsen/run replay".to_owned())?;
        let once = |_| match is_open {
            true => self.add(&mut series, REPLAYS, plan, mutant),
            false => Ok(self.run(plan, mutant)?.0.outcome),
        };
        let runs = (0..times).take_while(|_| !interrupt::has_come());
        let outcomes = runs.map(once).collect::<Result<Vec<_>>>()?;
        let failed = outcomes.iter().filter(|it| **it == Outcome::Violation).count();
        println!("{failed} of {} runs found a violation", outcomes.len());
        Ok(worst(outcomes))
    }

    /// Makes the plan of a failed run smaller, and writes it to `plans/`.
    pub fn shrink(&self, dir: &Path, mutant: &str, limit: Duration) -> Result<Outcome> {
        let mut plan = Plan { seconds: 0, floors: Floors::default(), ..Plan::read(dir)? };
        let hits: Vec<regent_report::Hit> = records::read_lines(&dir.join(records::FAULTS))?;
        plan.rounds.truncate(hits.last().doing("find a fault in this run")?.round);
        let began = Instant::now();
        let fails = |plan: &Plan| {
            for _ in 0..SHRINK_RUNS {
                let goes_on = began.elapsed() < limit && !interrupt::has_come();
                if goes_on.then(|| self.run(plan, mutant).ok()).flatten()?.0.outcome
                    == Outcome::Violation
                {
                    return Some(true);
                }
            }
            Some(false)
        };
        let name = format!("{}-{}-shrunk", plan.name, plan.seed);
        let about = "Say here which bug this plan has found.".to_owned();
        let small = Plan { name: String::new(), about, ..shrink(plan, fails) };
        let file = self.home.join("plans").join(format!("{name}.json"));
        records::write(&file, &small)?;
        println!(
            "{} faults in {} rounds are left: {}",
            small.rounds.concat().len(),
            small.rounds.len(),
            file.display()
        );
        Ok(Outcome::Pass)
    }
}
