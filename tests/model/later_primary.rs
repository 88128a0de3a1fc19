//! Models the possible later primary rule (G4): the Raft log is restored from a backup, and another
//! instance may have become primary since that backup. Instance 0 is the primary in the backup, and
//! the old coordinators may fail over any number of times before they are lost. An operator then
//! removes the instances that do not report, and the remaining ones are compared.

use stateright::{Model, Property};

const INSTANCES: usize = 3;
const LAST_EPOCH: u8 = 3;

/// S2.
pub const KEPT: &str =
    "G a first grant without an approval loses no epoch with acknowledged commits";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A removed instance may have been primary. Release 0.3.0 assumed that it had not.
    Asks,
    /// Only commits that waited for a standby have left a trace on the other instances.
    OnlyIfSynchronous,
    /// Any one of the standbys may have acknowledged those commits, so all of them must report.
    EachStandby,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 3] = [Self::Asks, Self::OnlyIfSynchronous, Self::EachStandby];
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    is_synchronous: bool,
    primary: usize,
    /// The highest epoch in the data of each instance.
    epochs: [u8; INSTANCES],
    /// The highest epoch under which a commit was acknowledged.
    acknowledged: u8,
    /// Which instances report after the restore; `None` before it.
    reporting: Option<[bool; INSTANCES]>,
    /// The epoch in the data of the instance that has the first grant.
    granted: Option<u8>,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The old coordinators promote this instance.
    Promote(usize),
    /// The primary acknowledges a commit that has reached this instance, which may be the primary itself.
    Commit(usize),
    /// The log is restored, and the instances with a bit in this mask report.
    Restore(u8),
    /// The instance with the latest data gets the first grant.
    Grant,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct LaterPrimary {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl LaterPrimary {
    fn may_grant(self, state: &State, reporting: [bool; INSTANCES]) -> bool {
        let off = |rule| self.off == Some(rule);
        let is_ruled_out = |removed: usize| {
            let mut standbys = (0..INSTANCES).filter(|other| *other != removed);
            (state.is_synchronous || off(Rule::OnlyIfSynchronous))
                && (standbys.all(|other| reporting[other]) || off(Rule::EachStandby))
        };
        off(Rule::Asks) || (0..INSTANCES).all(|one| reporting[one] || is_ruled_out(one))
    }
}

impl Model for LaterPrimary {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let at_backup = |is_synchronous| State {
            is_synchronous,
            primary: 0,
            epochs: [1; INSTANCES],
            acknowledged: 1,
            reporting: None,
            granted: None,
        };
        vec![at_backup(false), at_backup(true)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.reporting.is_some() {
            return actions.push(Action::Grant);
        }
        actions.extend((0..INSTANCES).flat_map(|one| [Action::Promote(one), Action::Commit(one)]));
        actions.extend((1..1 << INSTANCES).map(Action::Restore));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let epoch = state.epochs[state.primary];
        match action {
            Action::Promote(one) if epoch < LAST_EPOCH => {
                (next.primary, next.epochs[one]) = (one, epoch + 1);
            }
            Action::Commit(one) if one != state.primary || !state.is_synchronous => {
                (next.acknowledged, next.epochs[one]) = (epoch, epoch);
            }
            Action::Restore(mask) => {
                next.reporting = Some(std::array::from_fn(|one| mask >> one & 1 == 1));
            }
            Action::Grant => {
                let reporting = state.reporting.filter(|it| self.may_grant(state, *it))?;
                let epochs = (0..INSTANCES).filter(|one| reporting[*one]);
                next.granted = epochs.map(|one| state.epochs[one]).max();
            }
            Action::Promote(_) | Action::Commit(_) => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, state: &State| {
                state.granted.is_none_or(|epoch| epoch >= state.acknowledged)
            }),
            Property::sometimes("a removed instance needs no approval", |_, state: &State| {
                state.granted.is_some() && state.reporting.is_some_and(|all| all.contains(&false))
            }),
        ]
    }
}
