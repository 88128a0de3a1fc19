//! Tests the active-active simulator itself: seeds pass, are reproducible and reach the important
//! situations, and every injected bug is detected.

use super::{Mutant, Options, Stats, run};

/// Each mutant fails within far fewer seeds than this.
const SEEDS_AT_MOST: u64 = 300;

#[test]
fn the_same_seed_gives_the_same_run() {
    assert_eq!(run(3, &Options::default()), run(3, &Options::default()));
}

#[test]
fn seeds_keep_the_invariants_through_hand_overs_takeovers_refills_and_restores() {
    let mut seen = Stats::new();
    for seed in 1..=20 {
        let outcome = run(seed, &Options::default());
        assert_eq!(outcome.violation, None, "seed {seed}");
        seen.extend(outcome.stats);
    }
    for name in ["hand-overs", "takeovers", "exports", "refills", "restores", "lost within a bound"]
    {
        assert!(seen.contains_key(name), "no seed had {name}");
    }
}

#[test]
fn each_mutant_breaks_a_seed_that_passes_without_it() {
    for (mutant, name) in Mutant::ALL {
        let fails =
            |seed, mutant| run(seed, &Options { mutant, ..Options::default() }).violation.is_some();
        let is_noticed = |seed| fails(seed, Some(mutant)) && !fails(seed, None);
        assert!((1..=SEEDS_AT_MOST).any(is_noticed), "{name} is not noticed");
    }
}
