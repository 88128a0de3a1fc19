//! Generates a random lifecycle test. For each step, it draws several candidates and picks the one
//! that covers the most untested pairwise combinations.

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use regent_report::life::{Condition, Coverage, Layout, Life, Move, Origin, Pause, Shape, Step};

/// The beginning and the end of a life take as long as ten steps.
const STEPS: usize = 18;
/// More candidates would leave less to chance, and a pair can need several tries: a step has variants.
const CANDIDATES: usize = 12;
/// The previous release runs only these. Its known faults would end the life before the upgrade.
const BEFORE_THE_UPGRADE: [Step; 5] =
    [Step::Switchover, Step::CrashPostgres, Step::Backup, Step::BulkLoad, Step::ChangeSetting];

/// The role changes that each life takes in a row under each promise that its shape can make: a hold in lease
/// mode, and a hard RPO. Chance alone hardly ever combines these few steps with these two conditions.
const UNDER_A_PROMISE: [&[Step]; 2] = [
    &[Step::LoseHost, Step::LoseRegion, Step::Failover],
    &[Step::Switchover, Step::ScheduledSwitchover],
];

type Random = rand::rngs::StdRng;

/// Draws a life whose shape is `allowed`, from the steps of `among` that fit it; without any, from all steps.
/// The same arguments give the same life.
pub fn draw(seed: u64, tried: &Coverage, among: &[Step], allowed: impl Fn(&Shape) -> bool) -> Life {
    let (mut random, mut tried) = (Random::seed_from_u64(seed), tried.clone());
    let mut life = Life { seed, shape: shape(&mut random, allowed), steps: Vec::new() };
    let upgrade_at = (life.shape.origin == Origin::Previous).then(|| random.random_range(0..3));
    let reserved = if among.is_empty() { reserve(&life.shape, &mut random) } else { Vec::new() };
    let mut under = Vec::new();
    while life.steps.len() < STEPS {
        let earlier: Vec<_> = life.steps.iter().map(|it| it.step).collect();
        let mut steps = match upgrade_at {
            Some(at) if earlier.len() < at => BEFORE_THE_UPGRADE.to_vec(),
            Some(at) if earlier.len() == at => vec![Step::UpgradeRegent],
            _ => Step::ALL.to_vec(),
        };
        if let Some((_, promise, changes)) = reserved.iter().find(|it| it.0 == earlier.len()) {
            // A fault or a pause beside it could void the promise, or prevent the role change.
            under.retain(|it: &Condition| it.is_policy() && it != promise);
            under.truncate(1);
            under.push(*promise);
            steps = changes.to_vec();
        } else if upgrade_at.is_none_or(|at| earlier.len() >= at) {
            let open = |condition: &Condition| {
                let own = steps.iter().filter(|it| among.is_empty() || among.contains(it));
                own.filter(|step| !tried.under.contains(&(**step, *condition))).count()
            };
            change(&mut under, &life.shape, &mut random, open);
        }
        steps.retain(|it| it.fits(&life.shape) && it.may_follow(&earlier));
        steps.retain(|step| under.iter().all(|condition| step.runs_under(*condition)));
        if steps.iter().any(|step| among.contains(step)) {
            steps.retain(|step| among.contains(step));
        }
        let worth = |step: &Step| {
            let later = earlier.iter().filter(|it| !tried.later.contains(&(**it, *step))).count();
            let next = earlier.last().is_some_and(|it| !tried.next.contains(&(*it, *step)));
            let under = under.iter().filter(|it| !tried.under.contains(&(*step, **it))).count();
            let on = life.shape.traits().iter().any(|it| !tried.on.contains(&(*step, *it)));
            3 * usize::from(next)
                + 4 * under
                + 2 * usize::from(on)
                + 3 * later / earlier.len().max(1)
        };
        let candidates = (0..CANDIDATES)
            .filter_map(|_| steps.choose_weighted(&mut random, weight).ok().copied());
        let Some(step) = candidates.max_by_key(worth) else { continue };
        life.steps.push(Move { step, under: under.clone(), pick: random.random_range(0..10_000) });
        tried.add(&life.shape, &life.steps);
    }
    life
}

/// The places of [`UNDER_A_PROMISE`] in a life, each with its condition and its choice of steps. They follow
/// the upgrade from the previous release, which is one of the first three steps.
fn reserve(shape: &Shape, random: &mut Random) -> Vec<(usize, Condition, &'static [Step])> {
    let mut all = Vec::new();
    for (promise, places) in [(Condition::Holds, 3..9), (Condition::HardRpo, 10..STEPS - 1)] {
        if promise.fits(shape) && shape.has_spare() {
            let places = random.random_range(places)..;
            all.extend(places.zip(UNDER_A_PROMISE).map(|(at, steps)| (at, promise, steps)));
        }
    }
    all
}

/// A step that replaces data or restarts servers leaves more behind for later steps, so it comes more often.
fn weight(step: &Step) -> u32 {
    match step.pause(&Shape::default()) {
        _ if *step == Step::Restore => 6,
        Pause::RoleChange | Pause::Start | Pause::Cutover => 2,
        Pause::None | Pause::Outage => 1,
    }
}

fn shape(random: &mut Random, allowed: impl Fn(&Shape) -> bool) -> Shape {
    let mut all = Shape::all();
    all.retain(allowed);
    // Three instances are the usual service, and only a pair has the steps of a pair.
    let weight = |shape: &Shape| match shape.layout {
        Layout::Pair | Layout::Valkey => 10,
        Layout::Zones if shape.instances == 3 && !shape.lease && !shape.degrade => 6,
        Layout::Zones | Layout::Regions => 1,
    };
    all.choose_weighted(random, weight).copied().unwrap_or_default()
}

/// A condition lasts for three steps on average, and two may overlap. `open` counts its untried steps.
fn change(
    under: &mut Vec<Condition>,
    shape: &Shape,
    random: &mut Random,
    open: impl Fn(&Condition) -> usize,
) {
    under.retain(|_| random.random_ratio(2, 3));
    let clashes = |new: &Condition| {
        under.iter().any(|old| old == new || old.takes_spare() && new.takes_spare())
    };
    let free: Vec<_> = Condition::ALL.iter().filter(|it| it.fits(shape) && !clashes(it)).collect();
    let new = (0..3).filter_map(|_| free.choose(random).map(|it| **it)).max_by_key(open);
    if random.random_ratio([3, 1, 0][under.len()], 6) {
        under.extend(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_life_whose_steps_fit() {
        for seed in 0..200 {
            let life = draw(seed, &Coverage::default(), &[], |_| true);
            assert_eq!(life, draw(seed, &Coverage::default(), &[], |_| true));
            assert_eq!(life.defect(), None);
            let upgrades = life.steps.iter().filter(|it| it.step == Step::UpgradeRegent).count();
            assert_eq!(upgrades, usize::from(life.shape.origin == Origin::Previous));
        }
    }

    #[test]
    fn lives_regularly_fail_over_and_switch_over_under_a_hold_and_under_a_hard_rpo() {
        // The published lives may have tried these pairs, and a later release needs them all the same.
        let tried = Coverage::possible();
        let lives = Vec::from_iter((0..200).map(|seed| draw(seed, &tried, &[], |_| true)));
        for promise in [Condition::Holds, Condition::HardRpo] {
            let count = |is_fault| {
                let is_match = |it: &Move| {
                    it.step.changes_primary()
                        && it.step.is_fault() == is_fault
                        && it.under.contains(&promise)
                        && it.under.iter().all(|condition| condition.is_policy())
                };
                lives.iter().filter(|life| life.steps.iter().any(is_match)).count()
            };
            let counts = [true, false].map(count);
            assert!(counts.iter().all(|count| *count >= lives.len() / 10), "{promise}: {counts:?}");
        }
    }

    #[test]
    fn a_draw_that_knows_the_tried_pairs_covers_more_of_them() {
        let (mut guided, mut blind, all) =
            (Coverage::default(), Coverage::default(), Coverage::possible());
        for seed in 0..100 {
            let (one, other) = (
                draw(seed, &guided, &[], |_| true),
                draw(seed, &Coverage::default(), &[], |_| true),
            );
            guided.add(&one.shape, &one.steps);
            blind.add(&other.shape, &other.steps);
        }
        assert!(
            guided.next.len() * 10 > blind.next.len() * 11,
            "{} {}",
            guided.next.len(),
            blind.next.len()
        );
        assert!(
            guided.under.len() * 10 > blind.under.len() * 11,
            "{} {}",
            guided.under.len(),
            blind.under.len()
        );
        assert!(guided.next.is_subset(&all.next) && guided.later.is_subset(&all.later));
        assert!(guided.under.is_subset(&all.under) && guided.on.is_subset(&all.on));
    }
}
