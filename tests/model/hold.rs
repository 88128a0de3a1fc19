//! Models the failsafe time limit (K5) and failsafe expiry (K6) rules: failsafe mode ends, and
//! elapsed time alone proves that it has. The primary is partitioned together with its standbys, so
//! it can always get a quorum confirmation; operators set or remove the limit at any moment,
//! renewals and replies are delayed or lost, and the agent restarts or stalls. Clocks are exact,
//! because [`lease`](crate::lease) checks the drift margins.

use stateright::{Model, Property};

/// How long a certificate lasts, in ticks.
const TTL: u8 = 2;
/// The hold limit, in ticks.
const LIMIT: u8 = 3;
/// Renewals that are sent.
const RENEWALS: usize = 3;

/// The invariant.
pub const OUT: &str = "K6 the old primary does not run after its hold has lapsed";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// No certificate counts beyond the end of the hold.
    CertificatesEnd,
    /// The hold counts from the sending of a renewal, and not from its answer.
    FromSending,
    /// A primary that is shut keeps its deadline.
    ShutKeepsDeadline,
    /// A renewal names the limit only while the fencer has a deadline.
    NamedWhenArmed,
    /// A limit binds as long as a renewal that named it can be the last one in the log.
    PromiseBinds,
    /// A new start of the agent voids what the start before it promised.
    StartVoids,
    /// The lapse needs an open fence.
    UnderFence,
    /// The lapse names the last committed renewal.
    NamesLastRenewal,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 8] = [
        Self::CertificatesEnd,
        Self::FromSending,
        Self::ShutKeepsDeadline,
        Self::NamedWhenArmed,
        Self::PromiseBinds,
        Self::StartVoids,
        Self::UnderFence,
        Self::NamesLastRenewal,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    /// Ticks since it was sent, counted up to the limit.
    age: u8,
    names_limit: bool,
    is_committed: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The agent's policy has a limit.
    is_notified: bool,
    sent: Vec<Renewal>,
    /// The first renewal of this start of the agent.
    first: usize,
    /// The newest renewal whose answer came.
    answered: Option<usize>,
    /// Ticks until the fencer ends the primary; `None`: it has no deadline.
    deadline: Option<u8>,
    /// The last committed renewal, and the ticks since.
    last: Option<(usize, u8)>,
    fenced: bool,
    /// The renewal that a proposed lapse names.
    proposed: Option<usize>,
    lapsed: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// The agent hears that the limit is set or removed, or of a pause or its end.
    Tell,
    /// The agent sends a renewal.
    Send,
    /// The log takes this renewal.
    Commit(usize),
    /// The answer to this renewal arrives. It can start a primary that has ended.
    Answer(usize),
    /// A certificate gives the fencer a later deadline.
    Certify,
    /// The agent shuts clients out, and takes the deadline away.
    Shut,
    /// The log accepts another start of the agent.
    Restart,
    /// The log opens a fence.
    Fence,
    /// The leader has waited, and proposes the lapse.
    Propose,
    /// The log judges that proposal.
    Lapse,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hold {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Hold {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn is_limited(self, state: &State) -> bool {
        let open = &state.sent[state.answered.unwrap_or(state.first)..];
        state.is_notified
            || self.keeps(Rule::PromiseBinds) && open.iter().any(|one| one.names_limit)
    }

    fn takes_lapse(self, state: &State) -> bool {
        let (Some(named), Some((last, _))) = (state.proposed, state.last) else { return false };
        state.sent[last].names_limit
            && (state.fenced || !self.keeps(Rule::UnderFence))
            && (named == last || !self.keeps(Rule::NamesLastRenewal))
            && (last >= state.first || !self.keeps(Rule::StartVoids))
    }
}

impl State {
    fn runs(&self) -> bool {
        self.deadline != Some(0)
    }

    fn arm(&mut self, ticks: u8) {
        if ticks > 0 {
            self.deadline = self.deadline.max(Some(ticks));
        }
    }

    fn tick(&mut self) {
        let older = |age: u8| (age + 1).min(LIMIT);
        self.sent.iter_mut().for_each(|one| one.age = older(one.age));
        self.last = self.last.map(|(number, age)| (number, older(age)));
        self.deadline = self.deadline.map(|left| left.saturating_sub(1));
    }
}

impl Model for Hold {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { deadline: Some(TTL), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{Certify, Fence, Lapse, Propose, Restart, Send, Shut, Tell, Tick};
        actions.extend([Tick, Tell, Send, Certify, Shut, Restart, Fence, Propose, Lapse]);
        for number in state.first..state.sent.len() {
            actions.extend([Action::Commit(number), Action::Answer(number)]);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let (mut next, limited) = (state.clone(), self.is_limited(state));
        match action {
            Action::Tick => next.tick(),
            Action::Tell => next.is_notified = !state.is_notified,
            Action::Send if state.sent.len() < RENEWALS => {
                let armed = state.deadline.is_some() || !self.keeps(Rule::NamedWhenArmed);
                let names_limit = state.is_notified && armed;
                next.sent.push(Renewal { age: 0, names_limit, is_committed: false });
            }
            Action::Commit(at) if !state.fenced && state.last.is_none_or(|last| last.0 < at) => {
                next.sent[at].is_committed = true;
                next.last = Some((at, 0));
            }
            Action::Answer(at) if state.sent[at].is_committed && state.answered < Some(at) => {
                next.answered = Some(at);
                next.arm(TTL.saturating_sub(state.sent[at].age));
                if !self.keeps(Rule::FromSending) {
                    next.sent[at].age = 0;
                }
            }
            Action::Certify if state.runs() && limited && self.keeps(Rule::CertificatesEnd) => {
                next.arm(TTL.min(LIMIT - state.sent[state.answered?].age));
            }
            Action::Certify if state.runs() => next.arm(TTL),
            Action::Shut if state.runs() && !(limited && self.keeps(Rule::ShutKeepsDeadline)) => {
                next.deadline = None;
            }
            Action::Restart => (next.first, next.answered) = (state.sent.len(), None),
            Action::Fence => next.fenced = true,
            Action::Propose => next.proposed = Some(state.last.filter(|last| last.1 == LIMIT)?.0),
            Action::Lapse if self.takes_lapse(state) => next.lapsed = true,
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(OUT, |_, state: &State| !(state.lapsed && state.runs())),
            Property::sometimes("a hold lapses", |_, state: &State| state.lapsed),
            Property::sometimes("a primary outlives its lease", |model: &Self, state: &State| {
                let is_old = state.answered.is_some_and(|at| state.sent[at].age >= TTL);
                is_old && state.runs() && model.is_limited(state)
            }),
        ]
    }
}
