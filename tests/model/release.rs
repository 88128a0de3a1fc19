//! Models the last primary release rule (G5). An operator runs the first step of a release on any
//! instances, may call it off, and finally deletes the service and runs the second step. Failovers
//! and one restore of the coordinators can happen until the deletion.

use stateright::{Model, Property};

const INSTANCES: usize = 3;
const LAST_REVISION: u8 = 3;

/// S1.
pub const ONE_PRIMARY: &str = "G only the last primary is released as a primary";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A grant after the first step invalidates that step. Release 0.3.0 did not check this.
    NoLaterGrant,
    /// The audit records that have been discarded may contain such a grant.
    DiscardedIsUnknown,
    /// A restored log may lack such a grant.
    SameIncarnation,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 3] =
        [Self::NoLaterGrant, Self::DiscardedIsUnknown, Self::SameIncarnation];
}

/// The whole state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    primary: usize,
    is_restored: bool,
    revision: u8,
    /// The revision of the newest grant that the audit log still has.
    newest_grant: Option<u8>,
    /// The audit log has discarded its records up to this revision.
    discarded: u8,
    /// `is_restored` and `revision` when each instance completed the first step as the primary.
    first_steps: [Option<(bool, u8)>; INSTANCES],
    /// The instance that the second step has opened as a primary. The service is deleted by then.
    opened: Option<usize>,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The first step on this instance, which makes it a standby unless it is the primary.
    FirstStep(usize),
    /// A failover promotes this instance.
    Grant(usize),
    /// The audit log discards all its records.
    Discard,
    /// The coordinators are restored from a backup that is older than every grant.
    Restore,
    /// The service is deleted, and the second step runs on this instance.
    SecondStep(usize),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Release {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Release {
    fn may_open(self, state: &State, (was_restored, revision): (bool, u8)) -> bool {
        let off = |rule| self.off == Some(rule);
        (state.newest_grant <= Some(revision) || off(Rule::NoLaterGrant))
            && (state.discarded <= revision || off(Rule::DiscardedIsUnknown))
            && (state.is_restored == was_restored || off(Rule::SameIncarnation))
    }
}

impl Model for Release {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.opened.is_none() {
            let of = |one| [Action::FirstStep(one), Action::Grant(one), Action::SecondStep(one)];
            actions.extend((0..INSTANCES).flat_map(of).chain([Action::Discard, Action::Restore]));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::FirstStep(one) => {
                let position = (state.is_restored, state.revision);
                next.first_steps[one] = (one == state.primary).then_some(position);
            }
            Action::Grant(one) if state.revision < LAST_REVISION => {
                next.revision += 1;
                (next.primary, next.newest_grant) = (one, Some(next.revision));
            }
            Action::Discard => (next.newest_grant, next.discarded) = (None, state.revision),
            Action::Restore if !state.is_restored => {
                (next.is_restored, next.revision) = (true, 0);
                (next.newest_grant, next.discarded) = (None, 0);
            }
            Action::SecondStep(one) => {
                state.first_steps[one].filter(|it| self.may_open(state, *it))?;
                next.opened = Some(one);
            }
            Action::Grant(_) | Action::Restore => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_PRIMARY, |_, state: &State| {
                state.opened.is_none_or(|one| one == state.primary)
            }),
            Property::sometimes("a successor is released", |_, state: &State| {
                state.opened.is_some_and(|one| one != 0) && state.first_steps[0].is_some()
            }),
        ]
    }
}
