//! Minimizes a failing test plan. It first removes rounds, then removes faults, and then shortens
//! the remaining faults.

use super::Plan;

/// A fault is not made shorter than this.
const SHORTEST_MS: u64 = 100;

/// The plans that are one step smaller, the largest steps first.
fn smaller(plan: &Plan) -> Vec<Plan> {
    let mut all = Vec::new();
    let mut with = |change: &dyn Fn(&mut Plan)| {
        let mut plan = plan.clone();
        change(&mut plan);
        all.push(plan);
    };
    let count = plan.rounds.len();
    // The last round is the one that failed, most of the time. So the earlier ones go first.
    let mut chunks = vec![count.saturating_sub(1), count / 2, 1];
    chunks.retain(|chunk| (1..count).contains(chunk));
    chunks.dedup();
    for chunk in chunks {
        for from in (0..count).step_by(chunk) {
            with(&|plan| drop(plan.rounds.drain(from..count.min(from + chunk))));
        }
    }
    let places = plan.rounds.iter().enumerate();
    let places: Vec<_> =
        places.flat_map(|(round, acts)| (0..acts.len()).map(move |at| (round, at))).collect();
    for &(round, at) in places.iter().filter(|(round, _)| plan.rounds[*round].len() > 1) {
        with(&|plan| drop(plan.rounds[round].remove(at)));
    }
    for &(round, at) in
        places.iter().filter(|(round, at)| plan.rounds[*round][*at].for_ms >= 2 * SHORTEST_MS)
    {
        with(&|plan| plan.rounds[round][at].for_ms /= 2);
    }
    all
}

/// The smallest plan that still fails. `fails` returns `None` when the time is up.
pub fn shrink(plan: Plan, fails: impl FnMut(&Plan) -> Option<bool>) -> Plan {
    greedily(plan, smaller, fails)
}

/// Takes the first of the `smaller` ones that still fails, until none does or the time is up.
pub fn greedily<T>(
    mut failed: T,
    smaller: impl Fn(&T) -> Vec<T>,
    mut fails: impl FnMut(&T) -> Option<bool>,
) -> T {
    'smaller: loop {
        for candidate in smaller(&failed) {
            match fails(&candidate) {
                Some(true) => {
                    failed = candidate;
                    continue 'smaller;
                }
                Some(false) => {}
                None => return failed,
            }
        }
        return failed;
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Act, Family, Fault, Layout, Mode, Wish, draw};
    use super::*;

    #[test]
    fn only_the_fault_that_matters_is_left_and_it_is_as_short_as_it_can_be() {
        let families = vec![Family::Signal, Family::Cut];
        let mut plan = draw(&Wish {
            seed: 3,
            layout: Layout::Zones,
            mode: Mode::Quorum,
            seconds: 30,
            families,
        });
        let pause = Act { at_ms: 0, for_ms: 8_000, on: Vec::new(), fault: Fault::Pause };
        plan.rounds[7].push(pause.clone());
        let matters = |act: &Act| act.fault == Fault::Pause && act.for_ms >= 1_500;
        let small = shrink(plan.clone(), |plan| Some(plan.rounds.iter().flatten().any(matters)));
        assert_eq!(small.rounds, [[Act { for_ms: 2_000, ..pause }]]);
        assert_eq!(shrink(plan.clone(), |_| None), plan, "without time nothing changes");
    }
}
