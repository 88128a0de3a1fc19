//! Models the failsafe write route rule (K9): a coordinator keeps the write route of a primary that
//! runs in failsafe mode without a lease. The coordinator queries the Raft leader, which answers
//! from the reports of two standbys; either message can be delayed or lost, and the coordinator may
//! never learn of a fence. All clocks run at the same rate, because [`lease`](crate::lease) checks
//! the drift margins.

use stateright::{Model, Property};

/// The time to live, in ticks. No age is counted beyond it.
const TTL: u8 = 3;

/// In lease mode the grant rests on time, so the route must have ended by then.
pub const REPLACED: &str = "S8 in lease mode no route names a primary after the next grant";
/// In quorum mode receipts allow a grant at once, and C3 has the same bound.
pub const FENCED: &str = "S8 no route names a primary for a ttl after its fence";
/// A primary that has stopped loses its route.
pub const CONFIRMED: &str = "K9 no route outlasts the last confirmation by a ttl";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The leader confirms no hold once the log has a fence.
    Unfenced,
    /// The leader subtracts the age of the standbys' confirmation.
    Ages,
    /// The coordinator counts from its request, not from the arrival of the answer.
    FromRequest,
    /// In lease mode only new WAL confirms. The wait of K8 starts at the last flush, so it can end while
    /// keepalives still arrive.
    ByFlush,
    /// In lease mode each witness must confirm, because the receipt of any one of them ends the hold.
    EachWitness,
}

impl Rule {
    /// Every rule, with what breaks without it.
    pub const ALL: [(Self, &'static str); 5] = [
        (Self::Unfenced, FENCED),
        (Self::Ages, CONFIRMED),
        (Self::FromRequest, REPLACED),
        (Self::ByFlush, REPLACED),
        (Self::EachWitness, REPLACED),
    ];
}

/// One standby, as the leader sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Standby {
    /// Ticks since its WAL position last advanced.
    flush_age: u8,
    /// Ticks since its last message from the primary.
    message_age: u8,
    is_detached: bool,
}

/// A request of the coordinator that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Request {
    age: u8,
    /// For how many ticks the leader has confirmed the hold.
    answer: Option<u8>,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    is_lease_mode: bool,
    standbys: [Standby; 2],
    fence_age: Option<u8>,
    is_granted: bool,
    request: Option<Request>,
    /// For how many more ticks the coordinator names the primary.
    route_left: u8,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// This standby flushes new WAL of the primary.
    Flush(usize),
    /// This standby receives a keepalive.
    Keepalive(usize),
    /// The coordinator sends a request, and gives up the previous one.
    Ask,
    /// The leader answers it.
    Answer,
    /// The answer arrives.
    Receive,
    /// The fence is committed.
    Fence,
    /// This standby gives its receipt.
    Detach(usize),
    /// Another instance is granted the role.
    Grant,
}

/// The protocol, or the protocol without one rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeldRoute {
    /// The rule left out.
    pub off: Option<Rule>,
}

impl HeldRoute {
    fn keep(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// For how many ticks the leader confirms the hold. The sync set of quorum mode is any one of the two.
    fn answer(self, state: &State) -> u8 {
        if state.fence_age.is_some() && self.keep(Rule::Unfenced) {
            return 0;
        }
        let by_flush = state.is_lease_mode && self.keep(Rule::ByFlush);
        let [first, second] =
            state.standbys.map(|it| if by_flush { it.flush_age } else { it.message_age });
        let age = match state.is_lease_mode && self.keep(Rule::EachWitness) {
            true => first.max(second),
            false => first.min(second),
        };
        if age < TTL && !self.keep(Rule::Ages) { TTL } else { TTL - age }
    }
}

impl State {
    fn has_route(&self) -> bool {
        self.route_left > 0
    }

    /// K8 in lease mode, and D2 in quorum mode.
    fn is_out(&self) -> bool {
        match self.is_lease_mode {
            true => self.standbys.iter().any(|it| it.is_detached && it.flush_age == TTL),
            false => self.standbys.iter().all(|it| it.is_detached),
        }
    }

    fn tick(&mut self) {
        let grow = |age: &mut u8| *age = (*age + 1).min(TTL);
        for standby in &mut self.standbys {
            grow(&mut standby.flush_age);
            grow(&mut standby.message_age);
        }
        self.fence_age.iter_mut().for_each(grow);
        self.request.iter_mut().for_each(|request| grow(&mut request.age));
        self.route_left = self.route_left.saturating_sub(1);
    }
}

impl Model for HeldRoute {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        Vec::from([false, true].map(|is_lease_mode| State { is_lease_mode, ..State::default() }))
    }

    fn actions(&self, state: &State, next: &mut Vec<Action>) {
        next.extend([Action::Tick, Action::Ask]);
        next.extend(state.request.map(|request| match request.answer {
            None => Action::Answer,
            Some(_) => Action::Receive,
        }));
        for at in (0..2).filter(|at| !state.standbys[*at].is_detached) {
            next.extend([Action::Flush(at), Action::Keepalive(at)]);
            next.extend(state.fence_age.map(|_| Action::Detach(at)));
        }
        if state.fence_age.is_none() {
            next.push(Action::Fence);
        } else if state.is_out() {
            next.push(Action::Grant);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Tick => next.tick(),
            Action::Flush(at) => next.standbys[at] = Standby::default(),
            Action::Keepalive(at) => next.standbys[at].message_age = 0,
            Action::Ask => next.request = Some(Request { age: 0, answer: None }),
            Action::Answer => next.request.as_mut()?.answer = Some(self.answer(state)),
            Action::Receive => {
                let request = next.request.take()?;
                let passed = if self.keep(Rule::FromRequest) { request.age } else { 0 };
                next.route_left = state.route_left.max(request.answer?.saturating_sub(passed));
            }
            Action::Fence => next.fence_age = Some(0),
            Action::Detach(at) => next.standbys[at].is_detached = true,
            Action::Grant => next.is_granted = true,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(REPLACED, |_, state: &State| {
                !(state.is_lease_mode && state.is_granted && state.has_route())
            }),
            Property::always(FENCED, |_, state: &State| {
                !state.has_route() || state.fence_age.is_none_or(|age| age < TTL)
            }),
            Property::always(CONFIRMED, |_, state: &State| {
                !state.has_route() || state.standbys.iter().any(|it| it.message_age < TTL)
            }),
        ];
        if self.off.is_none() {
            properties.extend([
                Property::<Self>::sometimes("lease mode keeps a route", |_, state: &State| {
                    state.is_lease_mode && state.has_route()
                }),
                Property::<Self>::sometimes("lease mode fails over", |_, state: &State| {
                    state.is_lease_mode && state.is_granted
                }),
            ]);
        }
        properties
    }
}
