//! Runs many seeds of the lease simulator on all cores and sums their statistics. A failing seed is
//! printed with the command that replays it.

use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;
use regent_test_support::for_each_seed;

use super::{Class, Options, Stats, run};

#[derive(Default)]
struct Sum {
    hash: u64,
    sim_ms: u64,
    failed: u64,
    stats: Stats,
}

/// Runs `seeds` seeds from `from` on; `mutant` is only for the replay line.
pub fn run_many(
    from: u64,
    seeds: u64,
    jobs: usize,
    options: &Options,
    mutant: Option<&str>,
) -> ExitCode {
    let sum = Mutex::new(Sum::default());
    let started = Instant::now();
    for_each_seed(from, seeds, jobs, |seed| one(seed, options, mutant, &sum));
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

fn one(seed: u64, options: &Options, mutant: Option<&str>, sum: &Mutex<Sum>) {
    let outcome = std::panic::catch_unwind(|| run(seed, options));
    let mut sum = sum.lock();
    let (class, violations) = match outcome {
        Ok(outcome) => {
            // Added up without regard to order, so that the number of threads does not matter.
            sum.hash = sum.hash.wrapping_add(outcome.trace_hash);
            sum.sim_ms += outcome.sim_ms;
            sum.stats.add(&outcome.stats);
            (outcome.class, outcome.violations)
        }
        Err(_) => (options.class, vec!["it panicked".to_owned()]),
    };
    if violations.is_empty() {
        return;
    }
    sum.failed += 1;
    let mutant = mutant.map_or(String::new(), |name| format!(" --mutant {name}"));
    let seconds = options.duration_ms / 1_000;
    let expected = match class {
        Class::Within => "with clocks within the assumptions none of this may be",
        Class::Beyond => "even with clocks beyond the assumptions none of this may be",
    };
    println!("seed {seed} FAILED ({expected}):");
    for violation in violations {
        println!("  {violation}");
    }
    println!(
        "  replay: cargo run -p regent-sim -- --depth agents --seeds 1 --from {seed} --class {class} \
         --seconds {seconds}{mutant} --trace"
    );
}
