//! regent-jepsen injects faults into real Regent processes, and never retries a run to get a
//! different verdict. `README.md` explains how to run it and read the results.
//!
//! - `plan` defines which faults occur and when, and `faults` injects them.
//! - `stage` manages the test cluster, its clients and its health checks.
//! - `run` executes one run, and `campaign` a series of runs.
//! - `life` applies operations in any order to one service.

mod args;
mod campaign;
mod error;
mod faults;
mod holder;
mod interrupt;
mod life;
mod plan;
mod quiet;
mod run;
mod stage;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser as _;
use regent_report::{Outcome, evidence, judge};

use args::{Args, Places, Verb};
use campaign::Campaign;
use error::{Doing as _, Result, fail};
use plan::{Act, Plan, Wish};
use stage::Stage;
use stage::machine::Machine;

fn main() -> ExitCode {
    let outcome = match Args::try_parse() {
        Ok(args) => dispatch(args),
        Err(error) => {
            let outcome = if error.use_stderr() { Outcome::Broken } else { Outcome::Pass };
            error.print().map(|()| outcome).map_err(Into::into)
        }
    };
    let outcome = outcome.unwrap_or_else(|error| {
        eprintln!("error: {error}");
        Outcome::Broken
    });
    ExitCode::from(outcome.exit_code())
}

fn dispatch(Args { places, verb }: Args) -> Result<Outcome> {
    // A process with threads cannot enter a namespace, so the runtime comes after this.
    if let Verb::Enter { machines, machine, program, words } = &verb {
        Machine { dir: machines.join(machine) }.enter(program, words)?;
    }
    regent_faults::init_fault_injection();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _runtime = runtime.enter();
    let minutes = |count: u64| Duration::from_secs(60 * count);
    let done = |()| Outcome::Pass;
    match verb {
        Verb::Run { seed, mode, layout, seconds } => with_labs(places, |campaign| {
            let seed = seed.unwrap_or_else(|| rand::random_range(1..1_000_000_000));
            let mode = if layout == plan::Layout::Valkey { plan::Mode::Lease } else { mode };
            let plan =
                plan::draw(&Wish { seed, layout, mode, seconds, families: campaign.families()? });
            eprintln!("== seed {seed}");
            Ok(campaign.run(&plan, "")?.0.outcome)
        }),
        Verb::Replay { plan, times, without } => with_labs(places, |campaign| {
            campaign.replay(&Plan::read(&plan)?, rule(&without)?, times)
        }),
        Verb::Shrink { run, minutes: limit, without } => {
            with_labs(places, |campaign| campaign.shrink(&run, rule(&without)?, minutes(limit)))
        }
        Verb::Soak { soak, hours, minutes: limit } => {
            with_labs(places, |campaign| campaign.soak(soak, hours, limit.map(minutes)))
        }
        Verb::Plans { names } => with_labs(places, |campaign| campaign.plans(&names)),
        Verb::Mutations { rules } => with_labs(places, |campaign| {
            rules.iter().try_for_each(|name| rule(name).map(drop))?;
            campaign.mutations(&rules)
        }),
        Verb::Life(wish) => with_labs(places, |it| life::run(&wish, &it.setup, &it.home)),
        Verb::Check { run } => {
            let verdict = judge(&run)?;
            print!("{}", verdict.text());
            Ok(verdict.outcome)
        }
        Verb::Export { run } => {
            let files = regent_checkers::export::edn(&run, &run.join("edn"))?;
            println!("{} files in {}", files.len(), run.join("edn").display());
            Ok(Outcome::Pass)
        }
        Verb::Evidence => write_evidence(&places.root).map(done),
        Verb::Fault { lab, faults } => strike(&lab, &faults),
        Verb::Clean { dir } if dir.join("machines").is_dir() => stage::clean(&dir, None).map(done),
        Verb::Clean { dir } => fail(format!("{} is no lab of this suite", dir.display())),
        Verb::Holder(args) => runtime.block_on(holder::hold(args)).map(done),
        Verb::Enter { .. } => fail("the program has not started"),
    }
}

/// The name of a rule that exists, or the empty name.
fn rule(name: &str) -> Result<&str> {
    let exists = name.is_empty() || regent_core::mutant::Mutant::from_name(name).is_some();
    exists.then_some(name).doing(format!("find the rule {name}; see src/core/mutant/lists.rs"))
}

fn with_labs(places: Places, work: impl FnOnce(&Campaign) -> Result<Outcome>) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        println!(
            "too little network namespaces, mounts and clocks need root: use sudo\nverdict    void"
        );
        return Ok(Outcome::Void);
    }
    let find =
        |file: std::path::PathBuf| file.canonicalize().doing(format!("find {}", file.display()));
    let Places { sites_postgres, out, scratch, commit, code, .. } = places;
    let setup = run::Setup {
        binary: find(places.binary.doing("run without --binary")?)?,
        previous: places.previous.map(find).transpose()?,
        mutant: String::new(),
        must_count: false,
        sites_postgres,
        out,
        scratch,
        commit,
        code,
    };
    interrupt::listen()?;
    work(&Campaign {
        setup,
        test_build: places.test_build.map(find).transpose()?,
        home: places.root.join("jepsen"),
    })
}

fn write_evidence(root: &Path) -> Result {
    for page in evidence::PAGES.map(|page| root.join(page)) {
        let text = std::fs::read_to_string(&page).doing(format!("read {}", page.display()))?;
        std::fs::write(&page, evidence::rewrite(&text, &root.join("jepsen/results"))?)?;
    }
    Ok(())
}

fn strike(lab: &Path, faults: &[String]) -> Result<Outcome> {
    let read = |text: &String| serde_json::from_str(text).doing(format!("read the fault {text}"));
    let acts = faults.iter().map(read).collect::<Result<Vec<Act>>>()?;
    interrupt::listen()?;
    let stage = Stage::around(lab)?;
    // The number of the round names the rules on the switch, and several calls may run at once.
    let hits = faults::round(&stage, std::process::id() as usize, &acts)?;
    for hit in &hits {
        println!("{}", serde_json::to_string(hit)?);
    }
    stage.check()?;
    Ok(if hits.iter().all(|hit| !hit.evidence.is_empty()) { Outcome::Pass } else { Outcome::Void })
}
