//! Models the failsafe state persistence rule (K10): failsafe mode survives an agent restart that
//! the Raft log does not see. The state machine proves that a primary has stopped from the
//! witnesses (witness fencing, K8) and the time limit (failsafe expiry, K6) promised in its last
//! committed renewal, so the record on disk, which is all that a new agent knows, must never
//! promise less. The recovery point deadline (H7) of a hard RPO constrains the agent in the same
//! way as the witnesses, and is not modelled.

use stateright::{Model, Property};

/// How long a lease and a certificate last, in ticks.
const TTL: u8 = 2;
/// The hold limit, in ticks.
const LIMIT: u8 = 4;
/// The number of standbys. A set of standbys has one bit for each.
const STANDBYS: u8 = 2;

/// S1.
pub const ONE: &str = "K the old primary does not run after a standby is promoted";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A renewal makes a promise only after the record covers it.
    RecordedFirst,
    /// The record keeps a promise until no renewal with that promise can be the last in the log.
    KeptUntilSettled,
    /// A write that failed may have reached the disk, so renewals promise nothing new after it.
    FailedWriteMayLand,
    /// The record has the instant from which the limit counts, so a restart does not begin it again.
    EndIsAbsolute,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 4] = [
        Self::RecordedFirst,
        Self::KeptUntilSettled,
        Self::FailedWriteMayLand,
        Self::EndIsAbsolute,
    ];
}

/// What the primary promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Promise {
    /// It holds only while all of these standbys flush its commits. `None`: it ends with its lease.
    witnesses: Option<u8>,
    is_limited: bool,
}

impl Promise {
    /// The promise that keeps both.
    fn with(self, other: Self) -> Self {
        Self {
            witnesses: self.witnesses.zip(other.witnesses).map(|(one, other)| one | other),
            is_limited: self.is_limited || other.is_limited,
        }
    }

    fn covers(self, other: Self) -> bool {
        self.with(other) == self
    }
}

/// How a write of the record ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// It succeeds.
    Done,
    /// It fails, and the disk keeps the old record.
    Lost,
    /// It times out, and the disk has the new record.
    Late,
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// What the next renewal says, and what the agent obeys.
    named: Promise,
    binds: Promise,
    /// What the agent takes to be covered by the disk.
    covered: Promise,
    /// Ticks until the hold limit is reached, as the agent counts.
    limit_left: u8,
    /// The record: a promise, and the ticks until its limit is reached.
    disk: (Promise, u8),
    /// Ticks until the fencer kills the primary; 0 means that it has stopped.
    deadline: u8,
    last: Promise,
    /// Ticks since the last renewal was committed, counted up to the limit.
    age: u8,
    detached: u8,
    /// Ticks since a standby last detached, counted up to the ttl.
    since_detach: u8,
    has_restarted: bool,
    is_granted: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// The agent writes the record.
    Store(Promise, Write),
    /// The agent's renewals make this promise from now on.
    Name(Promise),
    /// A renewal is committed, and the agent may receive the answer.
    Renew {
        /// Whether it does.
        is_answered: bool,
    },
    /// The agent gives its fencer a later deadline without the coordinators.
    Certify,
    /// A new agent takes over the same fencer and server.
    Restart,
    /// This standby detaches under a fence.
    Detach(u8),
    /// The log promotes a standby.
    Grant,
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Restart {
    /// Whether the hold limit changes, or the witnesses. Both at once would only multiply the states.
    pub changes_limit: bool,
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Restart {
    fn promises(self) -> Vec<Promise> {
        if self.changes_limit {
            return [false, true]
                .map(|is_limited| Promise { witnesses: Some(1), is_limited })
                .into();
        }
        let holds = (1..1 << STANDBYS).map(Some).chain([None]);
        holds.map(|witnesses| Promise { witnesses, is_limited: false }).collect()
    }

    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn store(self, state: &mut State, promise: Promise, write: Write) {
        if write != Write::Lost {
            state.disk = (promise, if promise.is_limited { state.limit_left } else { 0 });
        }
        match write {
            Write::Done => state.covered = promise,
            _ if self.keeps(Rule::FailedWriteMayLand) => state.covered = state.named,
            _ => {}
        }
    }
}

impl State {
    fn tick(&mut self) {
        for left in [&mut self.deadline, &mut self.limit_left, &mut self.disk.1] {
            *left = left.saturating_sub(1);
        }
        self.age = LIMIT.min(self.age + 1);
        self.since_detach = TTL.min(self.since_detach + 1);
    }

    fn is_out(&self) -> bool {
        let by_witness = |witnesses| witnesses & self.detached != 0 && self.since_detach == TTL;
        self.age >= TTL && self.last.witnesses.is_none_or(by_witness)
            || self.age == LIMIT && self.last.is_limited
    }
}

impl Model for Restart {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let serving = |promise| State {
            named: promise,
            binds: promise,
            covered: promise,
            limit_left: LIMIT,
            disk: (promise, LIMIT),
            deadline: TTL,
            last: promise,
            age: 0,
            detached: 0,
            since_detach: TTL,
            has_restarted: false,
            is_granted: false,
        };
        self.promises().into_iter().map(serving).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.deadline == 0 {
            return;
        }
        actions.extend([Action::Tick, Action::Grant, Action::Certify, Action::Restart]);
        actions.extend((0..STANDBYS).map(Action::Detach));
        actions.extend([false, true].map(|is_answered| Action::Renew { is_answered }));
        for promise in self.promises() {
            actions.push(Action::Name(promise));
            actions.extend(
                [Write::Done, Write::Lost, Write::Late].map(|write| Action::Store(promise, write)),
            );
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let must_keep = if self.keeps(Rule::KeptUntilSettled) { state.binds } else { state.named };
        match action {
            Action::Tick => next.tick(),
            Action::Store(promise, write) if promise.covers(must_keep) => {
                self.store(&mut next, promise, write);
            }
            Action::Name(promise)
                if state.covered.covers(promise) || !self.keeps(Rule::RecordedFirst) =>
            {
                (next.named, next.binds) = (promise, state.binds.with(promise));
            }
            Action::Renew { is_answered } if state.detached == 0 => {
                (next.last, next.age) = (state.named, 0);
                if is_answered {
                    (next.binds, next.deadline, next.limit_left) = (state.named, TTL, LIMIT);
                }
            }
            Action::Certify if state.binds.witnesses.is_some_and(|it| it & state.detached == 0) => {
                let lasts = if state.binds.is_limited { TTL.min(state.limit_left) } else { TTL };
                next.deadline = state.deadline.max(lasts);
            }
            Action::Restart => {
                let (promise, left) = state.disk;
                (next.named, next.binds, next.covered) = (promise, promise, promise);
                next.limit_left = if self.keeps(Rule::EndIsAbsolute) { left } else { LIMIT };
                next.has_restarted = true;
            }
            Action::Detach(standby) if state.detached >> standby & 1 == 0 => {
                (next.detached, next.since_detach) = (state.detached | 1 << standby, 0);
            }
            Action::Grant if state.detached != 0 && state.is_out() => next.is_granted = true,
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, state: &State| !state.is_granted || state.deadline == 0),
            Property::sometimes("a hold survives a restart", |_, state: &State| {
                state.has_restarted && state.age == LIMIT && state.deadline > 0
            }),
        ]
    }
}
