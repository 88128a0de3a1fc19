//! Models the fencer deadline (F1) and verified process termination (F6) rules for a container's
//! process 1, which kills processes through its supervisor. The two communicate over one ordered
//! channel and either may stall indefinitely, the container may exit at any moment, and programs
//! run one after another, with or without a lease, forking and exiting freely. The kernel is
//! trusted: `kill(-1)` is atomic, and the exit of process 1 kills the whole namespace.

use stateright::{Model, Property};

/// The first invariant.
pub const NONE_LEFT: &str = "F6 a receipt is written only when no process is left";
/// The second invariant.
pub const IN_TIME: &str = "F1 no process runs after the kernel's deadline";

const MAX_PROCESSES: u8 = 2;
/// A line with so many requests and answers is full.
const MAX_MESSAGES: usize = 4;

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// F1: the keeper traces the init, so the timer that kills the keeper ends the container.
    Traced,
    /// F1: a program starts only after the keeper has confirmed its deadline.
    DeadlineConfirmed,
    /// F1: the keeper obeys in the order of the line, so it kills before it moves its timer.
    InOrder,
    /// F1: the init exits if the line takes no kill, and does not move the deadline.
    KillSent,
    /// F1: one call kills all. Without it, the keeper kills by a list, and a process forks meanwhile.
    OneCall,
    /// F6: the receipt waits for the keeper's answer.
    Answered,
    /// F6: only a kill that has found no process is a proof.
    FoundNone,
    /// F6: at most one kill is under way, so no answer is left over for the next program.
    OneKill,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::Traced, IN_TIME),
        (Self::DeadlineConfirmed, IN_TIME),
        (Self::InOrder, IN_TIME),
        (Self::KillSent, IN_TIME),
        (Self::OneCall, IN_TIME),
        (Self::Answered, NONE_LEFT),
        (Self::FoundNone, NONE_LEFT),
        (Self::OneKill, NONE_LEFT),
    ];
}

/// A request of the init, or the keeper's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Message {
    /// Whether the timer is at the end of the lease. Otherwise it is later, or off.
    Timer(bool),
    /// As an answer: there were processes.
    KillAll,
    NoneLeft,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Init {
    #[default]
    Idle,
    /// It waits for the confirmation of a deadline.
    Starting,
    Running,
    /// A stop, the init's own deadline or the program's exit has begun a fence.
    Killing {
        is_struck: bool,
    },
    /// The receipt is on disk.
    Ended,
    Gone,
}

/// The init's newest kill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Kill {
    #[default]
    Due,
    Asked,
    FoundNone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Lease {
    #[default]
    None,
    Counts,
    /// The kernel's deadline behind it has passed.
    Over,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    init: Init,
    kill: Kill,
    lease: Lease,
    /// What the init has asked of the timer last, and what the keeper has set.
    asked_timer: bool,
    timer: bool,
    requests: Vec<Message>,
    answers: Vec<Message>,
    is_supervisor_gone: bool,
    running: u8,
    /// Processes that run no more, and are not reaped yet.
    dying: u8,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The agent asks for a program, with or without a lease.
    Start(bool),
    /// The init starts the program.
    Spawn,
    /// The init refuses the start, or tells the agent of its receipt.
    Idle,
    /// The init asks for the deadline of a renewal. The earlier one stands until the keeper obeys.
    Renew,
    /// The init begins a fence.
    Fence,
    /// The init asks for a kill, or writes the receipt.
    Strike,
    /// The init asks for the timer that its stage needs.
    AskTimer,
    /// The init reads an answer.
    Hear,
    /// The init exits, or the runtime kills it.
    Exit,
    /// The keeper obeys the request at this place.
    Obey(usize),
    /// A process forks.
    Fork,
    /// A process exits.
    Finish,
    /// A process is reaped.
    Reap,
    /// The kernel's deadline passes.
    Expire,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Supervisor {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl State {
    /// Returns whether the line has taken the request.
    fn send(&mut self, request: Message) -> bool {
        let has_capacity = self.requests.len() + self.answers.len() < MAX_MESSAGES;
        self.requests.extend(has_capacity.then_some(request));
        has_capacity
    }

    fn wants_timer(&self) -> bool {
        let needs = matches!(
            self.init,
            Init::Starting | Init::Running | Init::Killing { is_struck: false }
        );
        needs && self.lease != Lease::None
    }

    fn is_confirmed(&self) -> bool {
        let mut line = self.requests.iter().chain(&self.answers);
        self.asked_timer && !line.any(|it| matches!(it, Message::Timer(_)))
    }

    fn end_namespace(&mut self) {
        let dying = self.dying + self.running;
        *self = Self { init: Init::Gone, lease: self.lease, dying, ..Self::default() };
    }
}

impl Supervisor {
    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn strike(self, state: &mut State) {
        state.init = Init::Killing { is_struck: true };
        match state.kill {
            Kill::FoundNone => (state.kill, state.init) = (Kill::Due, Init::Ended),
            Kill::Asked if !self.has(Rule::Answered) => state.init = Init::Ended,
            Kill::Asked if self.has(Rule::OneKill) => {}
            Kill::Due | Kill::Asked => {
                state.kill = Kill::Asked;
                if !state.send(Message::KillAll) && self.has(Rule::KillSent) {
                    state.end_namespace();
                }
            }
        }
    }

    fn obey(self, state: &mut State, at: usize) {
        let mut message = state.requests.remove(at);
        if let Message::Timer(is_on) = message {
            state.timer = is_on;
        } else if state.running + state.dying == 0 {
            message = Message::NoneLeft;
        } else {
            let has_capacity = state.running > 0 && state.running + state.dying < MAX_PROCESSES;
            state.dying += state.running;
            state.running = u8::from(has_capacity && !self.has(Rule::OneCall));
        }
        state.answers.push(message);
    }

    fn hear(self, state: &mut State) {
        match state.answers.remove(0) {
            Message::Timer(_) => {}
            Message::KillAll if self.has(Rule::FoundNone) => state.kill = Kill::Due,
            Message::KillAll | Message::NoneLeft => state.kill = Kill::FoundNone,
        }
    }
}

impl Model for Supervisor {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_spawn = state.lease == Lease::None
            || state.is_confirmed()
            || !self.has(Rule::DeadlineConfirmed) && state.asked_timer;
        match state.init {
            Init::Idle => actions.extend([Action::Start(true), Action::Start(false)]),
            Init::Starting if may_spawn => actions.extend([Action::Spawn, Action::Idle]),
            Init::Starting | Init::Ended => actions.push(Action::Idle),
            Init::Running => actions.push(Action::Fence),
            Init::Killing { .. } => actions.push(Action::Strike),
            Init::Gone => return,
        }
        let may_wait =
            state.requests.first() == Some(&Message::KillAll) && !self.has(Rule::InOrder);
        let heard = if may_wait { 2 } else { 1 };
        let requests = (0..state.requests.len().min(heard)).filter(|_| !state.is_supervisor_gone);
        actions.extend(requests.map(Action::Obey));
        let has_capacity = state.running + state.dying < MAX_PROCESSES;
        let possible = [
            (Action::AskTimer, state.asked_timer != state.wants_timer()),
            (Action::Renew, state.init == Init::Running && state.lease == Lease::Counts),
            (Action::Hear, !state.answers.is_empty()),
            (Action::Fork, state.running > 0 && has_capacity),
            (Action::Finish, state.running > 0),
            (Action::Reap, state.dying > 0),
            (Action::Expire, state.lease == Lease::Counts),
            (Action::Exit, true),
        ];
        actions.extend(possible.into_iter().filter_map(|(action, may)| may.then_some(action)));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Start(true) => (next.init, next.lease) = (Init::Starting, Lease::Counts),
            Action::Start(false) => (next.init, next.lease) = (Init::Starting, Lease::None),
            Action::Spawn => (next.init, next.running) = (Init::Running, 1),
            Action::Idle => next.init = Init::Idle,
            Action::Renew => next.send(Message::Timer(true)).then_some(())?,
            Action::Fence => next.init = Init::Killing { is_struck: false },
            Action::Strike => self.strike(&mut next),
            Action::AskTimer => {
                next.asked_timer = state.wants_timer();
                next.send(Message::Timer(next.asked_timer)).then_some(())?;
            }
            Action::Hear => self.hear(&mut next),
            Action::Exit => next.end_namespace(),
            Action::Obey(at) => self.obey(&mut next, at),
            Action::Fork => next.running += 1,
            Action::Finish => (next.running, next.dying) = (state.running - 1, state.dying + 1),
            Action::Reap => next.dying -= 1,
            Action::Expire => next.lease = Lease::Over,
        }
        next.is_supervisor_gone |= next.timer && next.lease == Lease::Over;
        if next.is_supervisor_gone && self.has(Rule::Traced) {
            next.end_namespace();
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NONE_LEFT, |_, state: &State| {
                state.init != Init::Ended || state.running + state.dying == 0
            }),
            Property::always(IN_TIME, |_, state: &State| {
                state.lease != Lease::Over || state.running == 0
            }),
            Property::sometimes("a fence ends, and the container stays", |_, state: &State| {
                state.init == Init::Ended && state.lease == Lease::Over
            }),
            Property::sometimes("the container ends with its processes", |_, state: &State| {
                state.init == Init::Gone && state.dying == MAX_PROCESSES
            }),
        ]
    }
}
