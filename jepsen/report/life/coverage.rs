//! Tracks the pairwise coverage of lifecycle tests: each step after another step, under each
//! condition, and with each trait of the service's configuration.

use std::collections::BTreeSet;

use super::record::{Move, Record};
use super::shape::Shape;
use super::step::{Condition, Step};

/// Sets of pairs.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    /// The second step directly after the first.
    pub next: BTreeSet<(Step, Step)>,
    /// The second step at any time after the first, in the same life.
    pub later: BTreeSet<(Step, Step)>,
    /// A step under a condition.
    pub under: BTreeSet<(Step, Condition)>,
    /// A step on a service with this trait.
    pub on: BTreeSet<(Step, &'static str)>,
}

impl Coverage {
    /// The pairs that these runs have tried on the program under test.
    pub fn of(records: &[Record]) -> Self {
        let mut coverage = Self::default();
        for record in records.iter().filter(|record| !record.of_previous) {
            coverage.add(&record.life.shape, &record.tried());
        }
        coverage
    }

    /// Each pair that a life can have.
    pub fn possible() -> Self {
        use Step::{AddInstance, Restore};
        let mut all = Self::default();
        for shape in Shape::all() {
            let steps: Vec<_> = Step::ALL.iter().copied().filter(|it| it.fits(&shape)).collect();
            for &step in &steps {
                all.on.extend(shape.traits().into_iter().map(|name| (step, name)));
                let under =
                    Condition::ALL.iter().filter(|it| it.fits(&shape) && step.runs_under(**it));
                all.under.extend(under.map(|condition| (step, *condition)));
                for &first in &steps {
                    if step.may_follow(&[Restore, AddInstance, first]) || step.may_follow(&[first])
                    {
                        all.next.insert((first, step));
                    }
                    all.later.insert((first, step));
                }
            }
        }
        // These come once in a life, whatever lies between.
        let is_once =
            |step: Step| !step.may_follow(&[Restore, step, Restore]) && step.may_follow(&[]);
        all.later
            .retain(|pair| all.next.contains(pair) || !is_once(pair.1) || pair.1 == AddInstance);
        all
    }

    /// Adds the pairs of these steps.
    pub fn add(&mut self, shape: &Shape, steps: &[Move]) {
        for (at, Move { step, under, .. }) in steps.iter().enumerate() {
            self.next.extend(steps[..at].last().map(|before| (before.step, *step)));
            self.later.extend(steps[..at].iter().map(|before| (before.step, *step)));
            self.under.extend(under.iter().map(|condition| (*step, *condition)));
            self.on.extend(shape.traits().into_iter().map(|name| (*step, name)));
        }
    }
}
