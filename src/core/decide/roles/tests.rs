//! Tests the Raft leader's verdicts on the health of a primary, and the commands that it proposes
//! in each case. The tests use the real state machine.
#![allow(clippy::unwrap_used)]

mod alerts;
mod answers;
mod approvals;
mod archives;
mod asking;
mod barred;
mod bench;
mod calls;
mod causes;
mod cross_region;
mod cutovers;
mod disasters;
mod doctor;
mod drills;
mod engines;
mod fences;
mod flapping;
mod forecasts;
mod former;
mod futile;
mod goals;
mod held_routes;
mod idle_service;
mod impaired;
mod last_copy;
mod lives;
mod logical_slots;
mod losses;
mod maintenance;
mod mass_failover;
mod moves;
mod mutants;
mod operations;
mod outs;
mod outside;
mod permits;
mod plans;
mod pointless;
mod problems;
mod promotions;
mod queue;
mod regions;
mod relays;
mod releases;
mod remedies;
mod restarts;
mod rights;
mod rounds;
mod routers;
mod slow;
mod streams;
mod summaries;
mod unopened;
mod verdicts;
mod verifications;
mod watching;
mod windows;
mod witnesses;

use super::*;

#[test]
fn a_line_that_differs_in_numbers_alone_has_the_same_shape() {
    let same = [
        ("the loss could be 6198 ms", "the loss could be 6398 ms"),
        ("silent for 12 ms (x)", "silent for 1 ms (x)"),
        ("at 0/3000148, ask", "at 1/A0, ask"),
    ];
    for (one, two) in same {
        assert_eq!(mask_numbers(one), mask_numbers(two));
    }
    let other = [
        ("seen by [db1]", "seen by [db2]"),
        ("seen by [pg-1], not by []", "seen by [], not by [pg-1]"),
        ("the loss could be unknown ms", "the loss could be 6398 ms"),
    ];
    for (one, two) in other {
        assert_ne!(mask_numbers(one), mask_numbers(two));
    }
}
