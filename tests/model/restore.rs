//! Models the missing former primary (G1) and post-restore fencing wait (G2) rules, which apply
//! when the coordinators are restored and the old primary's agent does not report. The restored log
//! does not know which standbys keep that primary in failsafe mode (witness confirmation, K7),
//! because the agent can change them at any time, but the declaration shows whether the primary may
//! continue without witnesses (unchanged configuration, A7). An operator may remove standbys from
//! the declaration, and those standbys never detach.

use stateright::{Model, Property};

/// How long a lease and a certificate last, in ticks.
const TTL: u8 = 2;
/// The number of standbys. A set of standbys has one bit for each.
const STANDBYS: u8 = 2;
const ALL: u8 = (1 << STANDBYS) - 1;

/// S1.
pub const ONE: &str = "G the old primary does not run after a standby is promoted";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The standbys detach before the grant. Release 0.3.0 only waited.
    Detaches,
    /// The wait starts after the last standby has detached, and not at the restore.
    WaitsAfterDetach,
    /// Each standby must have detached, because any one of them can be the only witness.
    EachStandby,
    /// A primary that may hold without witnesses needs an approval.
    AsksIfAlone,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 4] =
        [Self::Detaches, Self::WaitsAfterDetach, Self::EachStandby, Self::AsksIfAlone];
}

/// What the old primary does without coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Hold {
    /// It stops when its lease expires.
    None,
    /// It runs while all of these standbys flush its commits.
    Witnesses(u8),
    /// It runs indefinitely.
    Alone,
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    hold: Hold,
    /// Ticks until the fencer kills the old primary; 0 means that it has stopped.
    deadline: u8,
    /// Ticks since the restore, counted up to the ttl.
    since_restore: u8,
    /// Ticks since a standby last detached, counted up to the ttl.
    since_detach: u8,
    detached: u8,
    is_waived: bool,
    is_granted: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// The old primary's agent gives its fencer a later deadline.
    Certify,
    /// The old primary's host fails.
    Crash,
    /// This standby detaches, and sends its receipt.
    Detach(u8),
    /// An approver who has checked that the old primary is off waives the proof.
    Waive,
    /// The log promotes a standby.
    Grant,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Restore {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Restore {
    fn may_grant(self, state: &State) -> bool {
        let off = |rule| self.off == Some(rule);
        let has_waited = state.since_restore == TTL
            && (state.since_detach == TTL || off(Rule::WaitsAfterDetach));
        let are_detached = state.detached == ALL
            || state.detached != 0 && off(Rule::EachStandby)
            || off(Rule::Detaches);
        let is_proven = match state.hold {
            Hold::None => true,
            Hold::Witnesses(_) => are_detached,
            Hold::Alone => are_detached && off(Rule::AsksIfAlone),
        };
        has_waited && (is_proven || state.is_waived)
    }
}

impl Model for Restore {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let restored = |hold| State {
            hold,
            deadline: TTL,
            since_restore: 0,
            since_detach: 0,
            detached: 0,
            is_waived: false,
            is_granted: false,
        };
        (1..=ALL).map(Hold::Witnesses).chain([Hold::None, Hold::Alone]).map(restored).collect()
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::{Certify, Crash, Detach, Grant, Tick, Waive};
        actions.extend([Tick, Certify, Crash, Waive, Grant]);
        actions.extend((0..STANDBYS).map(Detach));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let runs = state.deadline > 0;
        let may_certify = match state.hold {
            Hold::None => false,
            Hold::Witnesses(witnesses) => witnesses & state.detached == 0,
            Hold::Alone => true,
        };
        match action {
            Action::Tick => {
                next.deadline = state.deadline.saturating_sub(1);
                next.since_restore = TTL.min(state.since_restore + 1);
                next.since_detach = TTL.min(state.since_detach + 1);
            }
            Action::Certify if runs && may_certify => next.deadline = TTL,
            Action::Crash => next.deadline = 0,
            Action::Detach(standby) if state.detached >> standby & 1 == 0 => {
                next.detached |= 1 << standby;
                next.since_detach = 0;
            }
            Action::Waive if !runs => next.is_waived = true,
            Action::Grant if self.may_grant(state) => next.is_granted = true,
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, state: &State| !state.is_granted || state.deadline == 0),
            Property::sometimes(
                "a hold outlasts the wait after the restore",
                |_, state: &State| state.since_restore == TTL && state.deadline > 0,
            ),
            Property::sometimes("a hold ends without an approval", |_, state: &State| {
                state.is_granted && !state.is_waived && matches!(state.hold, Hold::Witnesses(_))
            }),
        ]
    }
}
