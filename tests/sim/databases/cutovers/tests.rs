//! Tests that the simulation profile `cutovers` reaches every kind of data swap, and detects each
//! disabled safety rule.

use super::{Counts, Rule};
use crate::databases::{Options, Profile, run};

fn cutovers() -> Options {
    Options { profile: Profile::Cutovers, ..Options::default() }
}

#[test]
fn restores_upgrades_and_returns_keep_the_invariants_under_faults() {
    let mut counts = Counts::default();
    // Seed 21 has a discard that approvers allow.
    // In seed 79 the primary of kept data is lost while a standby has not swapped.
    for seed in (1..=60).chain([79]) {
        let outcome = run(seed, &cutovers());
        assert_eq!(outcome.violations, [""; 0], "seed {seed}");
        counts.add(&outcome.stats.cutovers);
    }
    assert!(counts.restored > 10 && counts.upgraded > 10 && counts.returned > 10, "{counts:?}");
    assert!(counts.given_up > 5 && counts.partial > 0 && counts.late_orders > 0, "{counts:?}");
}

#[test]
fn each_rule_of_a_cutover_left_out_is_noticed() {
    // Each search begins at a seed that notices the rule, only to save time.
    for (rule, first) in
        [(Rule::CopyAfterStop, 1), (Rule::OrdersRise, 35), (Rule::SealCompletes, 1)]
    {
        let options = Options { omitted: Some(rule), liveness: false, ..cutovers() };
        let noticed =
            (first..first + 1_000).find(|seed| !run(*seed, &options).violations.is_empty());
        println!("{rule:?}: {noticed:?}");
        assert!(noticed.is_some(), "{rule:?} was not noticed");
    }
}
