//! Runs many seeds of the failover simulator on all cores and sums their statistics. A failing seed
//! is printed with the command that replays it.

use std::process::ExitCode;
use std::time::Instant;

use clap::ValueEnum;
use parking_lot::Mutex;
use regent_core::mutant::Mutant;
use regent_core::spec::ReplicationMode;
use regent_test_support::for_each_seed;

use super::{Options, Outcome, Stats, run};

#[derive(Default)]
struct Sum {
    hash: u64,
    sim_ms: u64,
    failed: u64,
    stats: Stats,
}

/// Runs `seeds` seeds from `from` on.
pub fn run_many(from: u64, seeds: u64, jobs: usize, options: &Options) -> ExitCode {
    let sum = Mutex::new(Sum::default());
    let started = Instant::now();
    for_each_seed(from, seeds, jobs, |seed| {
        let outcome = run_caught(seed, options);
        let mut sum = sum.lock();
        // Added up without regard to order, so that the number of threads does not matter.
        sum.hash = sum.hash.wrapping_add(outcome.hash);
        sum.sim_ms += outcome.sim_ms;
        sum.stats.add(&outcome.stats);
        if !outcome.violations.is_empty() {
            sum.failed += 1;
            print_failure(seed, options, &outcome);
        }
    });
    let sum = sum.into_inner();
    let (wall, sim_s) = (started.elapsed().as_secs_f64(), sum.sim_ms as f64 / 1_000.0);
    println!(
        "{seeds} seeds {} the clock assumptions, {} failed, {sim_s:.0} simulated s in {wall:.1} s \
         ({:.0} per second), hash {:016x}\n{:?}",
        options.class,
        sum.failed,
        sim_s / wall,
        sum.hash,
        sum.stats,
    );
    if sum.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs one seed. A panic is a violation.
pub(super) fn run_caught(seed: u64, options: &Options) -> Outcome {
    std::panic::catch_unwind(|| run(seed, options)).unwrap_or_else(|_| Outcome {
        hash: 0,
        sim_ms: 0,
        violations: vec!["it panicked".to_owned()],
        stats: Stats::default(),
    })
}

pub(super) fn print_failure(seed: u64, options: &Options, outcome: &Outcome) {
    println!("seed {seed} FAILED:");
    for violation in &outcome.violations {
        println!("  {violation}");
    }
    println!("  replay: {}", replay(seed, options));
}

/// The command that runs this seed again, with a trace.
pub(super) fn replay(seed: u64, options: &Options) -> String {
    let Options { class, profile, duration_ms, .. } = options;
    let mut command = format!(
        "cargo run -p regent-sim -- --depth databases --seeds 1 --from {seed} --class {class} \
         --seconds {} --profile {profile}",
        duration_ms / 1_000
    );
    if !options.liveness {
        command.push_str(" --safety-only");
    }
    let aim = options.aim.and_then(|aim| aim.to_possible_value());
    let mode =
        options.mode.map(|mode| if mode == ReplicationMode::Lease { "lease" } else { "quorum" });
    let mutant = Mutant::ALL.iter().find(|(mutant, _)| Some(*mutant) == options.mutant);
    let aim = aim.as_ref().map(|aim| aim.get_name());
    let omitted = options.omitted.and_then(|rule| rule.to_possible_value());
    let (mutant, omitted) = (mutant.map(|it| it.1), omitted.as_ref().map(|rule| rule.get_name()));
    for (flag, value) in [("aim", aim), ("mode", mode), ("mutant", mutant), ("omit", omitted)] {
        if let Some(value) = value {
            command.push_str(&format!(" --{flag} {value}"));
        }
    }
    command + " --trace"
}
