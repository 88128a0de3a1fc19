//! Minimizes a failed lifecycle test. It first removes steps, then removes conditions, and then
//! simplifies the service's configuration.

use regent_report::life::{Life, Origin, Shape, Step};

/// The lives that are one change smaller, the largest changes first.
fn smaller(life: &Life) -> Vec<Life> {
    let (mut all, count) = (Vec::new(), life.steps.len());
    let mut with = |change: &dyn Fn(&mut Life)| {
        let mut other = life.clone();
        change(&mut other);
        let is_old = other.shape.origin == Origin::Previous;
        let upgrades = |life: &Life| life.steps.iter().any(|it| it.step == Step::UpgradeRegent);
        let keeps_upgrade = !is_old || upgrades(&other) == upgrades(life);
        if other != *life && other.defect().is_none() && keeps_upgrade && !all.contains(&other) {
            all.push(other);
        }
    };
    with(&|life| life.steps.iter_mut().for_each(|it| it.under.clear()));
    // The last step is the one that failed, most of the time. So the earlier ones go first.
    for chunk in [count.saturating_sub(1), count / 2, count / 4, 1].into_iter().filter(|it| *it > 0)
    {
        for from in (0..count).step_by(chunk) {
            with(&|life| drop(life.steps.drain(from..count.min(from + chunk))));
        }
    }
    for (at, taken) in life.steps.iter().enumerate() {
        for condition in &taken.under {
            with(&|life| life.steps[at].under.retain(|it| it != condition));
        }
    }
    with(&|life| life.shape = Shape::default());
    all
}

/// The smallest life that still fails. `fails` returns `None` when the time is up.
pub fn shrink(life: Life, fails: impl FnMut(&Life) -> Option<bool>) -> Life {
    crate::plan::shrink::greedily(life, smaller, fails)
}

#[cfg(test)]
mod tests {
    use regent_report::life::{Condition, Coverage, Layout, Move};

    use super::*;

    #[test]
    fn only_the_steps_and_the_condition_that_matter_are_left() {
        let is_plain = |it: &Shape| it.layout == Layout::Zones && it.origin == Origin::Foreign;
        let mut life = super::super::draw::draw(5, &Coverage::default(), &[], is_plain);
        let first = Move { step: Step::Backup, under: Vec::new(), pick: 77_777 };
        let second = Move { step: Step::Restore, under: vec![Condition::Paused], pick: 77_777 };
        life.steps.insert(2, first.clone());
        life.steps.insert(
            9,
            Move { under: vec![Condition::NodeAway, Condition::Paused], ..second.clone() },
        );
        let fails = |life: &Life| {
            let mut own = life.steps.iter().filter(|it| it.pick == 77_777);
            own.clone().count() == 2 && own.any(|it| it.under.contains(&Condition::Paused))
        };
        let small = shrink(life, |life| Some(fails(life)));
        assert_eq!((small.shape, small.steps), (Shape::default(), vec![first, second]));
    }
}
