//! protocol.md Q: resting agents delay no verdict, and cause no false one.
//!
//! One tick is 100 ms. A primary and two standbys rest, at different phases. A host may fall silent, and
//! the link between the primary and a standby may break. Messages take no time. The leader fences a primary
//! whose agent is silent, if a standby that it hears has missed that primary for as long.

use stateright::{Model, Property};

/// The first invariant.
pub const IN_TIME: &str = "Q a silent primary is fenced as early as without any rest";
/// The second invariant.
pub const NO_FALSE: &str = "Q a primary that answers the nodes is not fenced";
/// The third invariant.
pub const HEARD: &str = "Q a fence counts only on standbys that were heard lately";

const BEAT: u8 = 3;
const PING_WITHIN: u8 = 1;
const CALL_WITHIN: u8 = 2;
const SILENT_AFTER: u8 = 6;
/// Between two reports of the primary, with their way through a relay, and of each standby.
const REST: [u8; 3] = [7, 12, 12];

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Q2: a standby reports a late ping at once.
    DoubtsReported,
    /// Q3: the leader calls all agents.
    Called,
    /// Q3: an agent answers a call.
    Answered,
    /// Q4: the leader waits for the answers.
    Awaited,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::DoubtsReported, IN_TIME),
        (Self::Called, IN_TIME),
        (Self::Answered, NO_FALSE),
        (Self::Awaited, HEARD),
    ];
}

/// One instance, and the leader's knowledge of it. The numbers are ages in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Agent {
    dead: Option<u8>,
    is_cut: bool,
    is_awake: bool,
    /// The primary's last answer to a ping.
    pinged: u8,
    reported: u8,
    has_reported_doubt: bool,
    called: Option<u8>,
}

/// Everything. The first agent is the primary's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    agents: [Agent; 3],
    is_fenced: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes: agents ping and report, and the leader looks.
    Tick,
    /// This host falls silent.
    Die(usize),
    /// The first standby loses its link to the primary.
    Cut,
    /// The primary's agent reports that its server has crashed.
    Crash,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rest {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Agent {
    fn is_fresh(&self, rest: u8) -> bool {
        let is_excused = !self.is_awake && self.called.is_none_or(|age| age < CALL_WITHIN);
        self.reported < SILENT_AFTER + if is_excused { rest } else { 0 }
    }

    fn report(&mut self) {
        (self.reported, self.called) = (0, None);
        self.has_reported_doubt = self.pinged >= BEAT + PING_WITHIN;
    }
}

impl State {
    fn fresh(&self) -> impl Iterator<Item = &Agent> {
        self.agents.iter().zip(REST).filter(|(it, rest)| it.is_fresh(*rest)).map(|(it, _)| it)
    }

    fn presumes(&self) -> bool {
        self.fresh().any(|it| it.reported >= SILENT_AFTER)
    }
}

impl Rest {
    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn tick(self, state: &mut State) {
        let lives = state.agents[0].dead.is_none();
        for (it, rest) in state.agents.iter_mut().zip(REST) {
            it.dead = it.dead.map(|age| (age + 1).min(SILENT_AFTER));
            it.called = it.called.map(|age| (age + 1).min(CALL_WITHIN));
            it.reported = (it.reported + 1).min(rest + SILENT_AFTER);
            it.pinged = (it.pinged + 1).min(SILENT_AFTER);
            if it.dead.is_some() {
                continue;
            }
            if it.pinged == BEAT && lives && !it.is_cut {
                it.pinged = 0;
            }
            let doubts = it.pinged == BEAT + PING_WITHIN && self.has(Rule::DoubtsReported);
            let answers = it.called.is_some() && self.has(Rule::Answered);
            it.is_awake |= doubts || answers;
            if doubts || answers || it.reported >= if it.is_awake { BEAT } else { rest } {
                it.report();
            }
        }
        if state.fresh().any(|it| it.has_reported_doubt) && self.has(Rule::Called) {
            let resting = state.agents.iter_mut().filter(|it| !it.is_awake);
            resting.for_each(|it| it.called = it.called.or(Some(0)));
        }
        let is_missed = state.fresh().any(|it| it.has_reported_doubt && it.pinged >= SILENT_AFTER);
        state.is_fenced = is_missed && !state.agents[0].is_fresh(REST[0]) && self.may_act(state);
    }

    fn may_act(self, state: &State) -> bool {
        !state.presumes() || !self.has(Rule::Awaited)
    }
}

impl Model for Rest {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let at = |phase| Agent { reported: phase, pinged: phase % BEAT, ..Agent::default() };
        let state = |phase| State { agents: [at(0), at(0), at(phase)], is_fenced: false };
        (0..REST[2]).map(state).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !state.is_fenced {
            actions.extend([Action::Tick, Action::Die(0), Action::Die(2), Action::Cut]);
            actions.extend(state.agents[0].dead.is_none().then_some(Action::Crash));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Tick => self.tick(&mut next),
            Action::Die(at) => _ = next.agents[at].dead.get_or_insert(0),
            Action::Cut => next.agents[1].is_cut = true,
            Action::Crash => {
                next.agents[0].report();
                (next.agents[0].dead, next.is_fenced) = (Some(0), self.may_act(&next));
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(IN_TIME, |_, state: &State| {
                state.is_fenced || state.agents[0].dead < Some(SILENT_AFTER)
            }),
            Property::always(NO_FALSE, |_, state: &State| {
                !state.is_fenced || state.agents[0].dead.is_some()
            }),
            Property::always(HEARD, |_, state: &State| !state.is_fenced || !state.presumes()),
            Property::sometimes("a primary and a standby are lost together", |_, state: &State| {
                state.is_fenced && state.agents[2].dead == Some(SILENT_AFTER)
            }),
        ]
    }
}
