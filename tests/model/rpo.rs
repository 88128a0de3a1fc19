//! Models the recovery point deadline (H7) and recovery point bound (H8) rules: under a hard RPO, a
//! remote standby lacks only the commits of a bounded period. The agent may stall at any moment, so
//! only the fencer's deadline and the blocking of commits enforce the bound. Operators set and
//! remove the policy at any moment, and renewals and replies are delayed or lost.

use stateright::{Model, Property};

/// How far ahead a deadline is at most, in ticks.
const TTL: u8 = 2;
/// The RPO, in ticks.
const RPO: u8 = 3;
/// Renewals that are sent.
const RENEWALS: usize = 2;
/// The remote standbys. A set of them has one bit for each.
const STANDBYS: usize = 2;

/// The invariant.
pub const BOUND: &str = "H8 a witness of the last renewal lacks the commits of at most rpo_ms";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Without the block, no deadline passes the confirmed instant plus the RPO.
    DeadlineBound,
    /// The slowest witness gives that instant.
    EachWitness,
    /// The block ends only when the fencer's deadline is within the bound.
    UnblockWithin,
    /// Without the block, the fencer keeps its deadline.
    KeepsDeadline,
    /// A renewal names only a witness for which the bound holds until the deadline.
    NamedWithin,
    /// Witnesses bind as long as a renewal that named them can be the last one in the log.
    PromiseBinds,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 6] = [
        Self::DeadlineBound,
        Self::EachWitness,
        Self::UnblockWithin,
        Self::KeepsDeadline,
        Self::NamedWithin,
        Self::PromiseBinds,
    ];
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The witnesses that the next renewal names. The empty set promises nothing.
    named: u8,
    sent: Vec<u8>,
    /// The newest renewal whose answer came.
    answered: usize,
    last: Option<usize>,
    /// Ticks until the fencer ends the primary; `None`: it has no deadline.
    deadline: Option<u8>,
    is_blocked: bool,
    /// For each standby, the age of the newest instant of which it has all commits.
    lag: [u8; STANDBYS],
    /// For each standby, its lag at the last commit that it lacks.
    lacks: [u8; STANDBYS],
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes, and clients commit unless they are blocked.
    Tick,
    /// The agent chooses these witnesses.
    Name(u8),
    /// The agent sends a renewal.
    Send,
    /// The log takes this renewal.
    Commit(usize),
    /// The answer to the last committed renewal arrives.
    Answer,
    /// This standby confirms all commits so far.
    Confirm(usize),
    /// A lease or a certificate gives the fencer a later deadline.
    Extend,
    /// The agent shuts clients out, and takes the deadline away. A session may slip through.
    Disarm,
    /// Commits wait from now on.
    Block,
    /// They return again.
    Unblock,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rpo {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

fn members(set: u8) -> impl Iterator<Item = usize> {
    (0..STANDBYS).filter(move |at| set >> at & 1 == 1)
}

impl Rpo {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// Ticks for which commits may still return; `None`: no witness binds.
    fn headroom(self, state: &State) -> Option<u8> {
        let open = state.sent[state.answered..].iter().filter(|_| self.keeps(Rule::PromiseBinds));
        let lags = members(open.fold(state.named, |all, set| all | set)).map(|at| state.lag[at]);
        let lag = if self.keeps(Rule::EachWitness) { lags.max() } else { lags.min() }?;
        Some(RPO.saturating_sub(lag))
    }

    fn may_name(self, state: &State, standby: usize) -> bool {
        let holds = match state.is_blocked {
            true => state.lacks[standby] <= RPO,
            false => state.deadline.is_some_and(|left| state.lag[standby] + left <= RPO),
        };
        holds || !self.keeps(Rule::NamedWithin)
    }
}

impl State {
    fn runs(&self) -> bool {
        self.deadline != Some(0)
    }

    fn tick(&mut self) {
        self.lag = self.lag.map(|lag| (lag + 1).min(RPO + 1));
        if self.runs() && !self.is_blocked {
            self.lacks = self.lag;
        }
        self.deadline = self.deadline.map(|left| left.saturating_sub(1));
    }
}

impl Model for Rpo {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { deadline: Some(TTL), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{Answer, Block, Commit, Confirm, Disarm, Extend, Name, Send, Tick, Unblock};
        actions.extend([Tick, Send, Answer, Extend, Disarm, Block, Unblock]);
        actions.extend((0..1 << STANDBYS).map(Name));
        actions.extend((state.last.map_or(0, |at| at + 1)..state.sent.len()).map(Commit));
        actions.extend((0..STANDBYS).map(Confirm));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let (mut next, headroom) = (state.clone(), self.headroom(state));
        let open_headroom = headroom.filter(|_| !state.is_blocked);
        let is_within = |headroom| state.deadline.is_some_and(|left| left <= headroom);
        match action {
            Action::Tick => next.tick(),
            Action::Name(set) if members(set).all(|at| self.may_name(state, at)) => {
                next.named = set;
            }
            Action::Send if state.sent.len() < RENEWALS => next.sent.push(state.named),
            Action::Commit(at) => next.last = Some(at),
            Action::Answer => next.answered = state.last?,
            Action::Confirm(at) if state.runs() => (next.lag[at], next.lacks[at]) = (0, 0),
            Action::Extend if state.runs() => {
                let most = open_headroom.filter(|_| self.keeps(Rule::DeadlineBound)).unwrap_or(TTL);
                next.deadline = state.deadline.max(Some(TTL.min(most)));
            }
            Action::Disarm
                if state.runs()
                    && (open_headroom.is_none() || !self.keeps(Rule::KeepsDeadline)) =>
            {
                next.deadline = None;
            }
            Action::Block => next.is_blocked = true,
            Action::Unblock
                if headroom.is_none_or(is_within) || !self.keeps(Rule::UnblockWithin) =>
            {
                next.is_blocked = false;
            }
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn witnesses(state: &State) -> impl Iterator<Item = usize> {
            members(state.last.map_or(0, |at| state.sent[at]))
        }
        vec![
            Property::always(BOUND, |_, state: &State| {
                witnesses(state).all(|at| state.lacks[at] <= RPO)
            }),
            Property::sometimes("a blocked primary outlasts the RPO", |_, state: &State| {
                state.runs() && witnesses(state).any(|at| state.lag[at] > RPO)
            }),
        ]
    }
}
