//! Models the outdated wait rule (N18) for the agent of one driver-managed instance. The
//! coordinators issue some directives and are then restored from a backup that can be older than
//! any of them. Every directive that was ever issued can arrive late, and more than once.

use stateright::{Model, Property};

const LAST_NUMBER: usize = 3;

/// S13: the restored coordinators get the position for which they wait.
pub const REPORTS: &str = "N18 an instance that is not a running primary obeys the restored log";
/// S4.
pub const ORDERED: &str = "B2 no directive of the old coordinators replaces a later one";
/// The restored log does not know this primary, so it has no reason to stop it.
pub const SPARED: &str = "N18 an outdated directive does not stop a running primary";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The agent obeys the restored coordinators' order to wait, although its number is lower.
    Obeys,
    /// The agent keeps its own number when it does so.
    KeepsNumber,
    /// An outdated order to wait from the old coordinators is still refused.
    OnlyAfterRestore,
    /// A running primary refuses the outdated order.
    SparesPrimary,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::Obeys, REPORTS),
        (Self::KeepsNumber, ORDERED),
        (Self::OnlyAfterRestore, ORDERED),
        (Self::SparesPrimary, SPARED),
    ];
}

/// The role that a directive assigns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Run as a standby without an upstream, and report the position.
    Wait,
    /// Replicate from the primary.
    Follow,
    /// Be the primary.
    Lead,
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The directives of the old coordinators. The index of each one is its number.
    issued: Vec<Role>,
    /// The number of the last directive in the backup; `None` before the restore.
    backup: Option<usize>,
    /// The number and the role in the agent's state file.
    current: (usize, Role),
    is_running_primary: bool,
    /// The highest number that the agent has ever obeyed. Only the invariants read it.
    highest: usize,
    /// The invariant that the last step has broken.
    broken: Option<&'static str>,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The old coordinators issue a directive.
    Issue(Role),
    /// Their directive with this number arrives.
    Deliver(usize),
    /// The primary's server stops.
    Crash,
    /// The coordinators are restored from a backup whose last directive has this number.
    Restore(usize),
    /// The restored coordinators' order to wait arrives.
    DeliverWait,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutdatedWait {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl OutdatedWait {
    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// Lets the agent handle a directive, and returns true if the agent obeys it.
    fn receive(self, state: &mut State, directive: (usize, Role), is_restored: bool) -> bool {
        let (mut number, role) = directive;
        if number < state.current.0 {
            let is_exempt = role == Role::Wait
                && self.has(Rule::Obeys)
                && (is_restored || !self.has(Rule::OnlyAfterRestore))
                && (!state.is_running_primary || !self.has(Rule::SparesPrimary));
            if !is_exempt {
                return false;
            }
            if self.has(Rule::KeepsNumber) {
                number = state.current.0;
            }
        }
        // A grant allows only one promotion (N2).
        let is_promoted = number > state.highest || state.is_running_primary;
        state.is_running_primary = role == Role::Lead && is_promoted;
        (state.current, state.highest) = ((number, role), state.highest.max(number));
        true
    }
}

impl Model for OutdatedWait {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            issued: vec![Role::Wait],
            backup: None,
            current: (0, Role::Wait),
            is_running_primary: false,
            highest: 0,
            broken: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let numbers = 0..state.issued.len();
        actions.extend(numbers.clone().map(Action::Deliver).chain([Action::Crash]));
        if state.backup.is_some() {
            return actions.push(Action::DeliverWait);
        }
        actions.extend(numbers.map(Action::Restore));
        if state.issued.len() <= LAST_NUMBER {
            actions.extend([Role::Wait, Role::Follow, Role::Lead].map(Action::Issue));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = State { broken: None, ..state.clone() };
        match action {
            Action::Issue(role) => next.issued.push(role),
            Action::Crash => next.is_running_primary = false,
            Action::Restore(number) => next.backup = Some(number),
            Action::Deliver(number) => {
                let obeys = self.receive(&mut next, (number, state.issued[number]), false);
                next.broken = (obeys && number < state.highest).then_some(ORDERED);
            }
            Action::DeliverWait => {
                let number = state.backup?;
                next.broken = match self.receive(&mut next, (number, Role::Wait), true) {
                    true => (state.is_running_primary && number < state.highest).then_some(SPARED),
                    false => (!state.is_running_primary).then_some(REPORTS),
                };
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(REPORTS, |_, it: &State| it.broken != Some(REPORTS)),
            Property::always(ORDERED, |_, it: &State| it.broken != Some(ORDERED)),
            Property::always(SPARED, |_, it: &State| it.broken != Some(SPARED)),
            Property::sometimes("a stopped primary waits under its own number", |_, it: &State| {
                let (number, role) = it.current;
                role == Role::Wait && it.issued[number] == Role::Lead && it.backup < Some(number)
            }),
        ]
    }
}
