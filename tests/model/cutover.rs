//! Models an upgrade that replaces a service's data without losing a commit (protocol.md, section
//! R); instance 0 is the primary and builds the copy, and instance 1 is its standby. Commands and
//! reports can be delayed, agents can restart, and a failover or an operator can intervene at any
//! moment. A failover is a single step here, because [`role_change`](crate::role_change) checks it
//! in detail.

use stateright::{Model, Property};

/// Commits of the old data.
const WRITES: u8 = 2;

/// The invariants.
pub const WHOLE: &str = "R the primary of the new data has each commit, and no other primary runs";
/// See [`WHOLE`].
pub const KEPT: &str = "R a cutover that is given up has replaced no data";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// R1: the builder completes its copy after its server has stopped.
    StopsFirst,
    /// R1: a role change gives an upgrade up.
    FailoverGivesUp,
    /// R2: an agent refuses an older order.
    OrdersRise,
    /// R3: a new start of an agent gives the cutover up.
    StartGivesUp,
    /// R4: a standby reports when its copy has all that the builder's has.
    CopiesSealed,
    /// R4: only an instance that has swapped is granted the role.
    HeirSwapped,
    /// R4: nothing is given up after the swap has begun.
    SwapIsFinal,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 7] = [
        (Self::StopsFirst, WHOLE),
        (Self::FailoverGivesUp, WHOLE),
        (Self::OrdersRise, WHOLE),
        (Self::StartGivesUp, WHOLE),
        (Self::CopiesSealed, WHOLE),
        (Self::HeirSwapped, WHOLE),
        (Self::SwapIsFinal, KEPT),
    ];
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Ready,
    Stop,
    Seal,
    Swap,
    GivenUp,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Agent {
    heard: Stage,
    /// It runs a primary on the old data.
    runs: bool,
    /// The commits in its staged copy.
    staged: u8,
    has_swapped: bool,
    /// A report on its way.
    report: Option<Stage>,
    has_restarted: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    stage: Stage,
    /// The stages that the log has had: a node can still send each of them.
    past: Vec<Stage>,
    /// The holder of the old data's role.
    holder: Option<usize>,
    reported_swap: [bool; 2],
    granted: Option<usize>,
    writes: u8,
    agents: [Agent; 2],
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The old primary commits.
    Write,
    /// The log enters `Stop`.
    Begin,
    /// An agent hears the order of this place in the past.
    Hear(usize, usize),
    /// An agent starts or stops its server, as its order says.
    Obey(usize),
    /// An agent does its part in the stage that it has heard.
    Work(usize),
    /// The log takes an agent's report.
    Commit(usize),
    /// The log accepts another start of an agent.
    Restart(usize),
    /// Instance 1 becomes the primary of the old data.
    Failover,
    /// An operator or the leader gives up.
    GiveUp,
    /// The log grants the role on the new data.
    Grant(usize),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cutover {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl State {
    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        self.past.push(stage);
    }
}

impl Cutover {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn work(self, state: &mut State, at: usize) -> Option<()> {
        let (builders, agent) = (state.agents[0].staged, &mut state.agents[at]);
        match (agent.heard, at) {
            (Stage::Stop, 0) if !agent.runs || !self.keeps(Rule::StopsFirst) => {
                agent.staged = state.writes
            }
            (Stage::Seal, 1) if !agent.runs && self.keeps(Rule::CopiesSealed) => {
                agent.staged = builders
            }
            (Stage::Seal, 1) if !agent.runs => {}
            (Stage::Swap, _) if !agent.runs => agent.has_swapped = true,
            _ => return None,
        }
        agent.report = Some(agent.heard);
        Some(())
    }

    fn commit(self, state: &mut State, at: usize) -> Option<()> {
        let stage = state.agents[at].report.take()?;
        match stage {
            _ if stage != state.stage => {}
            Stage::Swap => state.reported_swap[at] = true,
            _ if state.holder != Some(0) && self.keeps(Rule::FailoverGivesUp) => {
                state.enter(Stage::GivenUp)
            }
            Stage::Stop => state.enter(Stage::Seal),
            _ => {
                state.enter(Stage::Swap);
                state.holder = None;
            }
        }
        Some(())
    }
}

impl Model for Cutover {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { past: vec![Stage::Ready], holder: Some(0), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Write, Action::Begin, Action::Failover, Action::GiveUp]);
        for at in 0..2 {
            actions.extend((0..state.past.len()).map(|place| Action::Hear(at, place)));
            let own = [Action::Obey, Action::Work, Action::Commit, Action::Restart, Action::Grant];
            actions.extend(own.map(|action| action(at)));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let (mut state, is_early) = (last.clone(), last.stage < Stage::Swap);
        match action {
            Action::Write if last.writes < WRITES && last.agents.iter().any(|it| it.runs) => {
                state.writes += 1
            }
            Action::Begin if last.stage == Stage::Ready => state.enter(Stage::Stop),
            Action::Hear(at, place)
                if last.past[place] > last.agents[at].heard || !self.keeps(Rule::OrdersRise) =>
            {
                state.agents[at].heard = last.past[place];
            }
            Action::Obey(at) => {
                let agent = &mut state.agents[at];
                let halts = ([Stage::Stop, Stage::Seal][at]..=Stage::Swap).contains(&agent.heard);
                // A start needs a lease, and what runs goes on without one.
                agent.runs =
                    !halts && (agent.runs || last.holder == Some(at) && !agent.has_swapped);
            }
            Action::Work(at) => self.work(&mut state, at)?,
            Action::Commit(at) => self.commit(&mut state, at)?,
            Action::Restart(at) if !last.agents[at].has_restarted => {
                state.agents[at] = Agent {
                    heard: Stage::Ready,
                    report: None,
                    has_restarted: true,
                    ..last.agents[at]
                };
                if is_early && self.keeps(Rule::StartGivesUp) {
                    state.enter(Stage::GivenUp);
                }
            }
            Action::Failover if last.holder == Some(0) => {
                (state.holder, state.agents[0].runs) = (Some(1), false)
            }
            Action::GiveUp
                if is_early || last.stage == Stage::Swap && !self.keeps(Rule::SwapIsFinal) =>
            {
                state.enter(Stage::GivenUp);
            }
            Action::Grant(at) if last.stage == Stage::Swap && last.granted.is_none() => {
                state.granted =
                    (last.reported_swap[at] || !self.keeps(Rule::HeirSwapped)).then_some(at);
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(WHOLE, |_, state: &State| {
                state.granted.map(|at| state.agents[at]).is_none_or(|heir| {
                    heir.has_swapped
                        && heir.staged == state.writes
                        && state.agents.iter().all(|it| !it.runs)
                })
            }),
            Property::always(KEPT, |_, state: &State| {
                state.stage != Stage::GivenUp || state.agents.iter().all(|it| !it.has_swapped)
            }),
            Property::sometimes("the standby leads with all commits", |_, state: &State| {
                state.granted == Some(1) && state.writes == WRITES && !state.agents[0].has_swapped
            }),
        ]
    }
}
