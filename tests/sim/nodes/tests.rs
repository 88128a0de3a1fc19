//! Tests that the coordinator simulator is reproducible, finds no violation in the real code, and
//! detects every injected bug.

use super::{Mutant, Options, run};

fn options(seconds: u64, mutant: Option<Mutant>) -> Options {
    Options { seconds, trace: false, mutant }
}

#[test]
fn a_seed_gives_the_same_trace_in_two_fresh_runtimes() {
    for seed in [1, 2, 4] {
        let one = run(seed, &options(8, None));
        let two = run(seed, &options(8, None));
        assert_eq!((one.hash, one.events), (two.hash, two.events), "seed {seed}");
        assert!(one.events > 1_000, "{one:?}");
    }
    let other = run(3, &options(8, None));
    assert_ne!(other.hash, run(1, &options(8, None)).hash);
}

#[test]
fn seeds_keep_every_invariant_and_recover() {
    let mut stats = Vec::new();
    for seed in 100..112 {
        let outcome = run(seed, &options(10, None));
        assert_eq!(outcome.violation, None, "seed {seed}");
        stats.push(outcome.stats);
    }
    // A run in which nothing happened proves nothing.
    assert!(stats.iter().map(|s| s.acks).sum::<u64>() > 500, "{stats:?}");
    assert!(stats.iter().map(|s| s.reads).sum::<u64>() > 500, "{stats:?}");
    assert!(stats.iter().map(|s| s.held).sum::<u64>() > 100, "{stats:?}");
    assert!(stats.iter().map(|s| s.writes).sum::<u64>() > 100, "{stats:?}");
    assert!(stats.iter().map(|s| s.refused).sum::<u64>() > 0, "{stats:?}");
    assert!(stats.iter().map(|s| s.installs).sum::<u64>() > 0, "{stats:?}");
}

#[test]
fn members_come_and_go_and_so_does_a_leader_that_is_removed() {
    let mut faults = std::collections::BTreeMap::<&str, u64>::new();
    // A promotion is drawn in about one seed of four, and faults interrupt many of them.
    for seed in 200..230 {
        let outcome = run(seed, &options(15, None));
        assert_eq!(outcome.violation, None, "seed {seed}");
        for (name, count) in outcome.stats.faults {
            *faults.entry(name).or_default() += count;
        }
    }
    for name in ["addition done", "promotion done", "removal done", "removal of the leader"] {
        assert!(faults.contains_key(name), "{name}: {faults:?}");
    }
}

#[test]
fn a_removal_that_was_acknowledged_leaves_no_member_behind() {
    // An earlier removal of the same voter had stopped half-way: finishing it made the node a
    // learner, removing its vote then changed nothing, and the answer was yes.
    assert_eq!(run(20_083, &options(20, None)).violation, None);
}

#[test]
fn a_node_may_name_who_resigned_while_another_of_the_same_entrys_grants_lapses() {
    // The checker took the two for one: both were granted by one entry, under one epoch.
    assert_eq!(run(100_607, &options(20, None)).violation, None);
}

/// Seeds within which every mutant must be noticed. About one seed in forty notices the loose holder, and a
/// change that shifts the seeds must not make this fail. A hunt ends at its first find.
const ENOUGH: u64 = 500;

/// Runs seeds until one notices the mutant; returns what it said.
fn caught(mutant: Mutant) -> String {
    for seed in 1..=ENOUGH {
        if let Some(violation) = run(seed, &options(15, Some(mutant))).violation {
            return violation;
        }
    }
    panic!("{mutant:?} was not noticed in {ENOUGH} seeds");
}

#[test]
fn each_mutant_is_noticed_by_the_rule_that_it_breaks() {
    for (name, mutant) in Mutant::ALL {
        let said = caught(mutant);
        let rules: &[&str] = match mutant {
            // The store notices, a later read does, or the engine that was told two stories.
            Mutant::LyingDisk | Mutant::OldDisk => &[""],
            Mutant::LocalReads | Mutant::ReadUnapplied => &["S11"],
            Mutant::EagerExpiry => &["S5"],
            Mutant::LooseHolder => &["S5", "C3"],
            Mutant::Diverging => &["S9"],
            Mutant::BelieveForever => &["C3"],
            Mutant::UnguardedResource => &["S4"],
        };
        assert!(rules.iter().any(|rule| said.contains(rule)), "{name}: {said}");
        assert!(!said.contains("simulated E"), "{name} was noticed by another fault: {said}");
    }
}
