//! Models the witness confirmation (K7) and witness fencing (K8) rules: a lease-mode primary
//! survives the loss of the coordinators, yet can still be proven to have stopped. Commits do not
//! wait for standbys, so a standby's fence acknowledgement blocks no commit and only ends the
//! primary's quorum confirmations. The agent changes its witnesses at any moment and renewals and
//! replies are delayed or lost, but clocks are exact, because [`lease`](crate::lease) checks the
//! drift margins.

use stateright::{Model, Property};

/// How long a lease and a certificate last, in ticks.
const TTL: u8 = 2;
/// Renewals that are sent, after the one that the log has at the start.
const RENEWALS: usize = 2;
/// The standbys. A set of them has one bit for each.
const STANDBYS: usize = 2;

/// The invariant of the fence.
pub const OUT: &str = "K8 the old primary does not run after the proof of its end";
/// The invariant of the loss bound.
pub const LOSS: &str = "K8 past its lease, a witness lacks the commits of at most one ttl";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A certificate needs the flush of each witness.
    EachWitness,
    /// It counts from the write that they have flushed.
    FromWrite,
    /// Witnesses bind as long as a renewal that named them can be the last one in the log.
    PromiseBinds,
    /// A lapse alone proves nothing if the last renewal names witnesses.
    NeedsReceipt,
    /// Only the receipt of a witness counts.
    OfWitness,
    /// The leader waits for a ttl after the last flush of that witness.
    Waits,
    /// The lease must have lapsed too.
    NeedsLapse,
}

impl Rule {
    /// Every rule, with an invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::EachWitness, OUT),
        (Self::EachWitness, LOSS),
        (Self::FromWrite, OUT),
        (Self::PromiseBinds, OUT),
        (Self::NeedsReceipt, OUT),
        (Self::OfWitness, OUT),
        (Self::Waits, OUT),
        (Self::NeedsLapse, OUT),
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    /// Ticks since it was sent, counted up to the ttl.
    age: u8,
    /// The empty set names no hold.
    witnesses: u8,
}

/// Everything.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The witnesses that the next renewal names.
    named: u8,
    sent: Vec<Renewal>,
    /// The newest renewal whose answer came.
    answered: usize,
    /// The last committed renewal, and the ticks since.
    last: (usize, u8),
    /// Ticks until the fencer ends the primary.
    deadline: u8,
    /// For each standby, the age of the newest write that it has flushed.
    flushed: [u8; STANDBYS],
    detached: [bool; STANDBYS],
    fenced: bool,
    proved: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// The agent chooses these witnesses.
    Name(u8),
    /// The agent sends a renewal.
    Send,
    /// The log takes this renewal.
    Commit(usize),
    /// The answer to the last committed renewal arrives.
    Answer,
    /// This standby flushes a new write.
    Flush(usize),
    /// A certificate gives the fencer a later deadline.
    Certify,
    /// The log opens a fence.
    Fence,
    /// This standby detaches, and gives its receipt.
    Detach(usize),
    /// The log takes the primary for ended, by the receipt of this standby where it needs one.
    Prove(usize),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Witnesses {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

fn members(set: u8) -> impl Iterator<Item = usize> {
    (0..STANDBYS).filter(move |at| set >> at & 1 == 1)
}

impl Witnesses {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// The age of the certificate. `None`: a renewal that names no hold can be the last one.
    fn certificate(self, state: &State) -> Option<u8> {
        let open = state.sent[state.answered..].iter().filter(|_| self.keeps(Rule::PromiseBinds));
        let mut sets = open.map(|one| one.witnesses).chain([state.named]);
        let binds = sets.try_fold(0, |all, set| (set > 0).then_some(all | set))?;
        let ages = members(binds).map(|at| state.flushed[at]);
        let age = if self.keeps(Rule::EachWitness) { ages.max() } else { ages.min() }?;
        Some(if self.keeps(Rule::FromWrite) || age >= TTL { age } else { 0 })
    }

    fn proves(self, state: &State, standby: usize) -> bool {
        let witnesses = state.sent[state.last.0].witnesses;
        let is_silenced = state.detached[standby]
            && (witnesses >> standby & 1 == 1 || !self.keeps(Rule::OfWitness))
            && (state.flushed[standby] >= TTL || !self.keeps(Rule::Waits));
        let has_lapsed = state.last.1 == TTL;
        match witnesses > 0 && self.keeps(Rule::NeedsReceipt) {
            true => is_silenced && (has_lapsed || !self.keeps(Rule::NeedsLapse)),
            false => state.fenced && has_lapsed,
        }
    }
}

impl State {
    fn runs(&self) -> bool {
        self.deadline > 0
    }

    fn arm(&mut self, age: u8) {
        self.deadline = self.deadline.max(TTL.saturating_sub(age));
    }

    fn tick(&mut self) {
        let older = |age: u8| (age + 1).min(TTL);
        self.sent.iter_mut().for_each(|one| one.age = older(one.age));
        (self.flushed, self.last.1) = (self.flushed.map(older), older(self.last.1));
        self.deadline = self.deadline.saturating_sub(1);
    }

    fn is_past_lease(&self) -> bool {
        self.runs() && self.sent[self.last.0].age == TTL
    }
}

impl Model for Witnesses {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let first = |named| State {
            named,
            sent: vec![Renewal { age: 0, witnesses: named }],
            answered: 0,
            last: (0, 0),
            deadline: TTL,
            flushed: [TTL; STANDBYS],
            detached: [false; STANDBYS],
            fenced: false,
            proved: false,
        };
        (0..1 << STANDBYS).map(first).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{Answer, Certify, Commit, Detach, Fence, Flush, Name, Prove, Send, Tick};
        actions.extend([Tick, Send, Answer, Certify, Fence]);
        actions.extend((0..1 << STANDBYS).map(Name));
        actions.extend((state.last.0 + 1..state.sent.len()).map(Commit));
        actions.extend((0..STANDBYS).flat_map(|at| [Flush(at), Detach(at), Prove(at)]));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Tick => next.tick(),
            Action::Name(set) => next.named = set,
            Action::Send if state.sent.len() <= RENEWALS => {
                next.sent.push(Renewal { age: 0, witnesses: state.named });
            }
            Action::Commit(at) if !state.fenced => next.last = (at, 0),
            Action::Answer => {
                next.answered = state.last.0;
                next.arm(state.sent[state.last.0].age);
            }
            Action::Flush(at) if state.runs() && !state.detached[at] => next.flushed[at] = 0,
            Action::Certify if state.runs() => next.arm(self.certificate(state)?),
            Action::Fence => next.fenced = true,
            Action::Detach(at) if state.fenced => next.detached[at] = true,
            Action::Prove(at) if self.proves(state, at) => next.proved = true,
            _ => return None,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(OUT, |_, state: &State| !(state.proved && state.runs())),
            Property::always(LOSS, |_, state: &State| {
                let mut witnesses = members(state.sent[state.last.0].witnesses);
                !state.is_past_lease() || witnesses.all(|at| state.flushed[at] < TTL)
            }),
            Property::sometimes("a primary outlives its lease", |_, state: &State| {
                state.is_past_lease()
            }),
            Property::sometimes("the end of a hold is proved", |_, state: &State| {
                state.proved && state.sent[state.last.0].witnesses > 0
            }),
        ]
    }
}
