//! Models idle polling (protocol.md, section Q), which must not delay failure detection, nor cause
//! a false detection unless a wake-up call is answered late. The invariants compare the Raft
//! leader's decision to fence with the real state of the hosts, which the leader cannot see.
//!
//! - One tick is 100 ms. A primary and two standbys are idle, and poll at different phases.
//! - Two [`Fault`]s may occur. The link between one agent and the leader may also have one outage,
//!   which delays or drops messages.
//! - The leader fences a primary whose agent is unresponsive or reports a crash, provided that it
//!   can rely on both standbys.
//! - An agent that has woken up stays awake.
//! - The infrequent test commits of an idle agent never come in time, and only a late renewal
//!   starts the frequent ones.

use stateright::{Model, Property};

/// The first invariant.
pub const IN_TIME: &str = "Q a dead primary is fenced in the time of a silence and of the outage";
/// The second invariant.
pub const NO_FALSE: &str = "Q a primary is not fenced for one broken link and a short outage";
/// The third invariant.
pub const ALIVE: &str =
    "Q a fence counts on no standby that has been dead for longer than a silence";
/// The fourth invariant.
pub const SERVES: &str = "Q a primary that has lost only the nodes keeps its right";
/// The fifth invariant.
pub const REACHED: &str = "Q a primary that both standbys reach is not fenced";

const HEARTBEAT: u8 = 3;
const PING_WITHIN: u8 = 1;
const CALL_WITHIN: u8 = 2;
const SILENT_AFTER: u8 = 6;
const RENEWAL_LATE: u8 = 9;
/// A primary closes so long after it has sent its last renewal or test commit, with the default ttl.
const RIGHT_LASTS: u8 = 23;
/// Between two reports of the primary, with their wait for a late query, and of each standby.
const REST: [u8; 3] = [7, 12, 12];
/// No age counts beyond this.
const LONG_AGO: u8 = 14;

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Q1: agents rest only where the answer to a call comes in time.
    Near,
    /// Q2: a standby reports a late ping at once.
    DoubtsReported,
    /// Q3: the leader calls all agents.
    Called,
    /// Q3: the leader repeats its call.
    CalledAgain,
    /// Q3: an agent answers a call.
    Answered,
    /// Q4: the leader waits for the answers.
    Awaited,
    /// Q5: a late renewal starts the certificates.
    Certified,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 7] = [
        (Self::Near, NO_FALSE),
        (Self::DoubtsReported, IN_TIME),
        (Self::Called, IN_TIME),
        (Self::CalledAgain, NO_FALSE),
        (Self::Answered, NO_FALSE),
        (Self::Awaited, ALIVE),
        (Self::Certified, SERVES),
    ];
}

/// The outage of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    /// Its greatest length.
    pub ticks: u8,
    /// Calls may always be lost. A report that is not sent again is worse than one that waits.
    pub loses_reports: bool,
}

impl Outage {
    /// The longest one that fits into the time for an answer.
    pub const SHORT: Self = Self { ticks: CALL_WITHIN - 1, loses_reports: false };
    /// The shortest one that does not.
    pub const LATE: Self = Self { ticks: CALL_WITHIN, loses_reports: false };
    /// The longest one that an agent without a rest sits out.
    pub const LONG: Self = Self { ticks: SILENT_AFTER - HEARTBEAT, loses_reports: true };
}

/// A fault. All but the last are permanent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// This host falls silent.
    Die(usize),
    /// The primary's server crashes, and its agent lives.
    Crash,
    /// The first standby loses its link to the primary.
    Cut,
    /// The primary loses the nodes.
    LoseNodes,
    /// This idle agent moves to another coordinator. A wake-up call on its old stream is lost. The
    /// agent reports at once, but does not leave idle polling (Q8). The time without a connection
    /// is modelled as the outage of its line.
    Reconnect(usize),
}

const FAULTS: [Fault; 7] = [
    Fault::Die(0),
    Fault::Die(2),
    Fault::Crash,
    Fault::Cut,
    Fault::LoseNodes,
    Fault::Reconnect(0),
    Fault::Reconnect(2),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Report {
    rests: bool,
    has_crashed: bool,
    /// A standby's last ping has failed. The number is the age of the last answer.
    misses: Option<u8>,
}

/// One instance, its line, and the leader's knowledge of it. The numbers are ages in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Agent {
    dead: Option<u8>,
    rests: bool,
    /// The primary's last answer to a ping.
    pinged: u8,
    sent: u8,
    /// The oldest call and the newest report that are on their way.
    call: Option<u8>,
    report: Option<Report>,
    /// The last report that has reached the leader, and the first call after it.
    fact: Report,
    heard: u8,
    called: Option<u8>,
}

/// Everything. The first agent is the primary's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    agents: [Agent; 3],
    fault_count: u8,
    has_crashed: bool,
    is_cut: bool,
    has_lost_nodes: bool,
    /// The line of the outage, and the ticks that the outage may still last.
    outage: Option<(usize, u8)>,
    /// The age of the primary's newest acknowledged renewal, and of that or of its newest certificate.
    renewed: u8,
    right: u8,
    is_fenced: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes: agents ping and report, messages arrive, and the leader looks.
    Tick,
    /// The same, but the messages of this agent's line wait.
    Late(usize),
    /// The same, but they are lost, as far as the outage allows.
    Lost(usize),
    /// A fault begins.
    Fail(Fault),
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Rest {
    /// The rule that is left out.
    pub off: Option<Rule>,
    /// `false`: no agent rests, for comparison.
    pub rests: bool,
    /// The worst outage.
    pub outage: Outage,
}

impl Agent {
    fn is_fresh(&self, rest: u8) -> bool {
        let is_excused = self.fact.rests && self.called.is_none_or(|age| age < CALL_WITHIN);
        self.heard < SILENT_AFTER + if is_excused { rest } else { 0 }
    }

    fn age(&mut self, rest: u8) {
        let older = |age: u8, most: u8| (age + 1).min(most);
        self.dead = self.dead.map(|age| older(age, LONG_AGO));
        self.call = self.call.map(|age| older(age, CALL_WITHIN + 1));
        self.called = self.called.map(|age| older(age, CALL_WITHIN));
        self.fact.misses = self.fact.misses.map(|age| older(age, SILENT_AFTER));
        self.heard = older(self.heard, SILENT_AFTER + if self.fact.rests { rest } else { 0 });
        if self.dead.is_none() {
            (self.pinged, self.sent) = (older(self.pinged, SILENT_AFTER), self.sent + 1);
        }
    }
}

impl State {
    fn fresh(&self) -> impl Iterator<Item = &Agent> {
        self.agents.iter().zip(REST).filter(|(it, rest)| it.is_fresh(*rest)).map(|(it, _)| it)
    }

    fn serves(&self) -> bool {
        self.agents[0].dead.is_none() && !self.has_crashed
    }

    /// Whether the primary is fenced although it serves, and reaches the nodes and one standby.
    fn is_false_fence(&self) -> bool {
        self.is_fenced && self.serves() && !(self.is_cut && self.has_lost_nodes)
    }
}

impl Rest {
    /// With all rules, and a short outage.
    pub const LAW: Self = Self { off: None, rests: true, outage: Outage::SHORT };

    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    /// One tick of an agent and of its line.
    fn turn(self, state: &mut State, at: usize, action: Action) {
        let is_lost = action == Action::Lost(at);
        let is_away = at == 0 && state.has_lost_nodes;
        let is_up = !is_away && !is_lost && action != Action::Late(at);
        let is_answered = state.serves() && !(at == 1 && state.is_cut);
        let has_crashed = at == 0 && state.has_crashed;
        let it = &mut state.agents[at];
        it.age(REST[at]);
        let way = if self.has(Rule::Near) { 1 } else { CALL_WITHIN + 1 };
        let is_called = it.call.take_if(|age| is_lost || is_up && *age >= way).is_some();
        if it.dead.is_none() {
            if at == 0 || it.pinged == HEARTBEAT && is_answered {
                it.pinged = 0;
            }
            let doubts = it.pinged == HEARTBEAT + PING_WITHIN && self.has(Rule::DoubtsReported);
            let answers = is_called && is_up && it.rests && self.has(Rule::Answered);
            let has_news = doubts || answers || has_crashed && !it.fact.has_crashed;
            it.rests &= !has_news;
            if has_news || it.sent >= if it.rests { REST[at] } else { HEARTBEAT } {
                let misses = (it.pinged >= HEARTBEAT + PING_WITHIN).then_some(it.pinged);
                (it.sent, it.report) = (0, Some(Report { rests: it.rests, has_crashed, misses }));
            }
        }
        let is_gone = is_away || is_lost && self.outage.loses_reports;
        if let Some(report) = it.report.take_if(|_| is_up || is_gone).filter(|_| is_up) {
            (it.fact, it.heard, it.called) = (report, 0, None);
            if at == 0 && it.dead.is_none() {
                (state.renewed, state.right) = (it.sent, state.right.min(it.sent));
            }
        }
    }

    /// Q5. A test commit needs one standby, and may take a beat to return.
    fn certify(self, state: &mut State) {
        if !state.serves() {
            (state.renewed, state.right) = (0, 0);
            return;
        }
        state.renewed = (state.renewed + 1).min(RENEWAL_LATE + HEARTBEAT);
        state.right = (state.right + 1).min(RIGHT_LASTS);
        let commits = !state.agents[0].rests || self.has(Rule::Certified);
        let has_standby = !state.is_cut || state.agents[2].dead.is_none();
        if commits && has_standby && state.renewed == RENEWAL_LATE + HEARTBEAT {
            state.right = HEARTBEAT;
        }
    }

    fn poll(self, state: &mut State) {
        let has_doubt = state.fresh().any(|it| it.fact.misses.is_some() || it.fact.has_crashed);
        if has_doubt && self.has(Rule::Called) {
            for it in state.agents.iter_mut().filter(|it| it.fact.rests) {
                if it.called.is_none() || self.has(Rule::CalledAgain) {
                    (it.call, it.called) = (it.call.or(Some(0)), it.called.or(Some(0)));
                }
            }
        }
        let primary = &state.agents[0];
        let is_dead = match primary.is_fresh(REST[0]) {
            true => primary.fact.has_crashed,
            false => state.fresh().any(|it| it.fact.misses == Some(SILENT_AFTER)),
        };
        let has_standbys = [1, 2].iter().all(|at| state.agents[*at].is_fresh(REST[*at]));
        let awaits = state.fresh().any(|it| it.heard >= SILENT_AFTER) && self.has(Rule::Awaited);
        state.is_fenced = is_dead && has_standbys && !awaits;
    }

    fn tick(self, state: &mut State, action: Action) -> Option<()> {
        state.outage = match (action, state.outage) {
            (Action::Late(at) | Action::Lost(at), outage) => {
                let (line, left) = outage.unwrap_or((at, self.outage.ticks));
                let left = left.checked_sub(1).filter(|_| line == at)?;
                Some(if left == 0 { (0, 0) } else { (at, left) })
            }
            (_, outage) => outage.map(|_| (0, 0)),
        };
        self.certify(state);
        (0..REST.len()).for_each(|at| self.turn(state, at, action));
        self.poll(state);
        Some(())
    }

    /// By how much the outage may delay a fence. A lost report is made up for by the next one.
    fn delay(self) -> u8 {
        self.outage.ticks + if self.outage.loses_reports { HEARTBEAT } else { 0 }
    }
}

impl Model for Rest {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let rests = self.rests;
        let at = |phase: u8| {
            let age = if rests { phase } else { phase % HEARTBEAT };
            let fact = Report { rests, ..Report::default() };
            Agent {
                rests,
                fact,
                pinged: phase % HEARTBEAT,
                sent: age,
                heard: age,
                ..Agent::default()
            }
        };
        let state = |phase| State { agents: [at(0), at(0), at(phase)], ..State::default() };
        [0, 4, 8].map(state).into()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if !state.is_fenced {
            actions.push(Action::Tick);
            actions.extend((0..REST.len()).flat_map(|at| [Action::Late(at), Action::Lost(at)]));
            actions
                .extend(FAULTS.iter().filter(|_| state.fault_count < 2).copied().map(Action::Fail));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let Action::Fail(fault) = action else {
            return self.tick(&mut next, action).map(|()| next);
        };
        match fault {
            Fault::Die(at) if state.agents[at].dead.is_none() => {
                let it = &mut next.agents[at];
                (it.dead, it.pinged, it.sent) = (Some(0), 0, 0);
            }
            Fault::Crash if state.serves() => next.has_crashed = true,
            Fault::Cut if !state.is_cut => next.is_cut = true,
            Fault::LoseNodes if !state.has_lost_nodes => next.has_lost_nodes = true,
            Fault::Reconnect(at) if state.agents[at].dead.is_none() && state.agents[at].rests => {
                (next.agents[at].call, next.agents[at].sent) = (None, REST[at]);
            }
            _ => return None,
        }
        next.fault_count += 1;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // The price of a rest: the answer to a call has less time than the report of an agent that is awake.
        let false_fences = match self.rests && self.outage != Outage::SHORT {
            true => Property::sometimes("a late answer causes a failover", |_, state: &State| {
                state.is_false_fence()
            }),
            false => Property::always(NO_FALSE, |_, state: &State| !state.is_false_fence()),
        };
        vec![
            false_fences,
            Property::always(REACHED, |_, state: &State| state.is_cut || !state.is_false_fence()),
            Property::always(IN_TIME, |model: &Self, state: &State| {
                let [primary, _, standby] = state.agents.map(|it| it.dead);
                state.is_fenced || standby.is_some() || primary < Some(SILENT_AFTER + model.delay())
            }),
            Property::always(ALIVE, |model: &Self, state: &State| {
                !state.is_fenced || state.agents[2].dead < Some(SILENT_AFTER + model.outage.ticks)
            }),
            Property::always(SERVES, |_, state: &State| state.is_cut || state.right < RIGHT_LASTS),
            Property::sometimes("a standby dies just before a fence", |_, state: &State| {
                state.is_fenced && state.agents[2].dead.is_some()
            }),
            Property::sometimes(
                "a primary that loses nodes and a link is fenced",
                |_, state: &State| state.is_fenced && state.serves() && state.has_lost_nodes,
            ),
        ]
    }
}
