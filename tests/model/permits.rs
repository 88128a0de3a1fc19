//! Models disruption permits (protocol.md, section V): a voluntary stop must leave the service
//! writable. A commit waits for one standby, every instance is due to restart and may never come
//! back, and one instance may crash. The Raft leader assumes that a standby is streaming until the
//! log records its loss, so the invariant excuses an outage caused by a crash that is not yet
//! recorded.

use stateright::{Model, Property};

/// The invariant.
pub const HARMLESS: &str = "V a stop leaves a primary and a standby";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// V1: a permit needs the stop check.
    Checked,
    /// V1: a service has one permit.
    OneAtATime,
    /// V2: the loss of another instance revokes a permit.
    LossRevokes,
    /// V2: a permit names its instance and epoch. Without it, the primary's permit follows the role.
    RoleRevokes,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 4] =
        [Self::Checked, Self::OneAtATime, Self::LossRevokes, Self::RoleRevokes];
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Instance {
    is_stopped: bool,
    has_crashed: bool,
    /// The log knows that it is away.
    is_lost: bool,
    has_permit: bool,
    is_done: bool,
}

/// Everything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    instances: Vec<Instance>,
    primary: usize,
    may_crash: bool,
    is_harmed: bool,
}

/// A step of one instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The log gives it a permit.
    Permit,
    /// Its agent stops it.
    Stop,
    /// It is back, and the log knows that.
    Start,
    /// It fails by itself.
    Crash,
    /// The log records that this standby is away.
    Lose,
    /// It takes the role of a primary that is away.
    Promote,
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Permits {
    /// How many instances the service has.
    pub size: usize,
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl State {
    /// Whether a primary and a standby stay without `at`, of the instances that are `there`.
    fn can_spare(&self, at: usize, there: impl Fn(&Instance) -> bool) -> bool {
        let others = self.instances.iter().enumerate().filter(|(other, _)| *other != at);
        others.filter(|(_, it)| there(it)).count() >= 2
    }
}

impl Model for Permits {
    type State = State;
    type Action = (Action, usize);

    fn init_states(&self) -> Vec<State> {
        let instances = vec![Instance::default(); self.size];
        vec![State { instances, primary: 0, may_crash: true, is_harmed: false }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Self::Action>) {
        use Action::{Crash, Lose, Permit, Promote, Start, Stop};
        for action in [Permit, Stop, Start, Crash, Lose, Promote] {
            actions.extend((0..self.size).map(|at| (action, at)));
        }
    }

    fn next_state(&self, state: &State, (action, at): Self::Action) -> Option<State> {
        let (mut next, one) = (state.clone(), state.instances[at]);
        let is_away = |it: Instance| it.is_stopped || it.has_crashed;
        let lacks = |rule| self.off == Some(rule);
        match action {
            Action::Permit => {
                let is_free = state.instances.iter().all(|it| !it.has_permit);
                let passes = one.is_lost || state.can_spare(at, |it| !it.is_lost);
                let may = (is_free || lacks(Rule::OneAtATime)) && (passes || lacks(Rule::Checked));
                (may && !one.is_done).then(|| next.instances[at].has_permit = true)?;
            }
            Action::Stop if one.has_permit && !is_away(one) => {
                next.instances[at].is_stopped = true;
                next.is_harmed |= !state.can_spare(at, |it| !it.is_stopped && !it.is_lost);
            }
            Action::Start if is_away(one) => {
                let is_done = one.is_done || one.has_permit;
                next.instances[at] = Instance { is_done, ..Instance::default() };
            }
            Action::Crash if state.may_crash && !is_away(one) => {
                (next.instances[at].has_crashed, next.may_crash) = (true, false);
            }
            Action::Lose if is_away(one) && !one.is_lost && at != state.primary => {
                next.instances[at].is_lost = true;
                for other in (0..self.size).filter(|it| *it != at && !lacks(Rule::LossRevokes)) {
                    next.revoke(other);
                }
            }
            Action::Promote if !is_away(one) && is_away(state.instances[state.primary]) => {
                let follows = state.instances[state.primary].has_permit && lacks(Rule::RoleRevokes);
                (0..self.size).for_each(|other| next.revoke(other));
                next.instances[state.primary].is_lost = true;
                (next.primary, next.instances[at].has_permit) = (at, follows);
            }
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(HARMLESS, |_, state: &State| !state.is_harmed),
            Property::sometimes("all restart, beside a failover", |_, state: &State| {
                state.primary != 0 && state.instances.iter().all(|it| it.is_done)
            }),
        ]
    }
}

impl State {
    /// An instance that has stopped already streams no more, and the leader sees that before its next permit.
    fn revoke(&mut self, at: usize) {
        let one = &mut self.instances[at];
        one.is_lost |= one.is_stopped;
        one.has_permit = false;
    }
}
