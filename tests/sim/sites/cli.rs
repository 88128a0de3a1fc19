//! Runs many seeds of the active-active simulator on all cores and sums their statistics. A failing
//! seed is printed with the command that replays it.

use std::process::ExitCode;
use std::time::Instant;

use parking_lot::Mutex;
use regent_test_support::for_each_seed;

use super::{Mutant, Options, Outcome, Stats, run};

/// Runs `seeds` seeds from `from` on.
pub fn run_many(from: u64, seeds: u64, jobs: usize, options: &Options) -> ExitCode {
    let (started, outcomes) = (Instant::now(), Mutex::new(Vec::new()));
    for_each_seed(from, seeds, jobs, |seed| {
        let outcome = one(seed, options);
        outcomes.lock().push(outcome);
    });
    let outcomes = outcomes.into_inner();
    let mut stats = Stats::new();
    for (name, count) in outcomes.iter().flat_map(|it| &it.stats) {
        *stats.entry(name).or_default() += count;
    }
    // Added up without regard to order, so that the number of threads does not matter.
    let hash = outcomes.iter().map(|it| it.hash).fold(0, u64::wrapping_add);
    let failed = outcomes.iter().filter(|it| it.violation.is_some()).count();
    let sim_s = outcomes.iter().map(|it| it.sim_ms).sum::<u64>() / 1_000;
    let wall = started.elapsed().as_secs_f64();
    println!(
        "{seeds} seeds, {failed} failed, {sim_s} simulated s in {wall:.1} s, hash {hash:016x}"
    );
    println!("{stats:?}");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn one(seed: u64, options: &Options) -> Outcome {
    let outcome = std::panic::catch_unwind(|| run(seed, options)).unwrap_or_else(|_| Outcome {
        hash: 0,
        sim_ms: 0,
        violation: Some("it panicked".to_owned()),
        stats: Stats::new(),
    });
    if let Some(why) = &outcome.violation {
        let mutant = Mutant::ALL.into_iter().find(|(it, _)| Some(*it) == options.mutant);
        let mutant = mutant.map_or(String::new(), |(_, name)| format!(" --mutant {name}"));
        println!(
            "seed {seed} FAILED: {why}\n  replay: cargo run -p regent-sim -- --depth sites --seeds 1 \
             --from {seed} --seconds {}{mutant} --trace",
            options.duration_ms / 1_000
        );
    }
    outcome
}
