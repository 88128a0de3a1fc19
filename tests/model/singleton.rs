//! Models the singleton start (N13) and singleton restart (N14) rules: a program without data runs
//! on at most one instance. Such a program cannot run while rejecting clients, so starting it is
//! its promotion, and a grant needs only proof that the previous holder is fenced. Commands and
//! renewal replies can be delayed, an agent can stall indefinitely, and a crashed program restarts
//! in place under the same lease; clocks are exact, because [`crate::lease`] covers drift.

use stateright::{Model, Property};

/// The invariant.
pub const ONCE: &str = "S1 the program runs on at most one instance";

const TTL: u8 = 2;
const LAST_EPOCH: u8 = 3;

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// N13: a standby runs nothing.
    StandbysIdle,
    /// N13: the start waits for the answer to a renewal of this very grant (C8).
    Confirmed,
    /// N13: the fencer has the deadline before the start, and not after it.
    ArmedFirst,
    /// N14: a restart needs a deadline that has not fired.
    RestartsInLease,
    /// N14: nothing restarts under a pledge, although the lease still runs.
    PromiseBinds,
    /// N10: only the fencer proves a stop. A failed health check does not.
    FencerProves,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 6] = [
        Self::StandbysIdle,
        Self::Confirmed,
        Self::ArmedFirst,
        Self::RestartsInLease,
        Self::PromiseBinds,
        Self::FencerProves,
    ];
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Order {
    #[default]
    Wait,
    Lead(u8),
    Stop(u8),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Lease {
    epoch: u8,
    left_ticks: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Instance {
    order: Order,
    lease: Lease,
    /// The answer to a renewal that is on its way.
    answer: Option<Lease>,
    /// The epoch of the last start.
    led: u8,
    runs: bool,
    is_armed: bool,
}

/// The log's row of one epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Role {
    holder: usize,
    /// It has no time left before the first renewal, so a holder that never acted is out at once.
    lease: Lease,
    is_fenced: bool,
    has_receipt: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    instances: [Instance; 2],
    role: Role,
    has_restarted: bool,
}

/// A step. The numbers are instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes, and deadlines fire.
    Tick,
    /// The leader opens a fence.
    Fence,
    /// The log grants the next epoch.
    Grant(usize),
    /// The agent takes its present order.
    Hear(usize),
    /// The log takes a renewal.
    Renew(usize),
    /// The answer arrives, and the agent passes the deadline to its fencer.
    Answer(usize),
    /// The program starts.
    Start(usize),
    /// The program dies.
    Crash(usize),
    /// The fencer kills the program, and the log takes the receipt.
    Stop(usize),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Singleton {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Singleton {
    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn may_start(self, it: &Instance) -> bool {
        let epoch = match it.order {
            Order::Wait => return !self.has(Rule::StandbysIdle),
            Order::Stop(_) if self.has(Rule::PromiseBinds) => return false,
            Order::Lead(epoch) | Order::Stop(epoch) => epoch,
        };
        (it.lease.epoch == epoch || !self.has(Rule::Confirmed))
            && (it.lease.left_ticks > 0 || it.led == epoch && !self.has(Rule::RestartsInLease))
    }
}

impl Model for Singleton {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.role.lease.epoch = 1;
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let Role { lease, is_fenced, has_receipt, .. } = state.role;
        actions.extend([Action::Tick, Action::Fence]);
        for (at, it) in state.instances.iter().enumerate() {
            let is_out = is_fenced && (has_receipt || lease.left_ticks == 0);
            let steps = [
                (true, Action::Hear(at)),
                (is_out && lease.epoch < LAST_EPOCH, Action::Grant(at)),
                (!is_fenced && it.order == Order::Lead(lease.epoch), Action::Renew(at)),
                (it.answer.is_some(), Action::Answer(at)),
                (!it.runs && self.may_start(it), Action::Start(at)),
                (it.runs, Action::Crash(at)),
                (it.order == Order::Stop(lease.epoch), Action::Stop(at)),
            ];
            actions.extend(steps.into_iter().filter_map(|(may, step)| may.then_some(step)));
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let State { instances, role, has_restarted } = &mut next;
        let epoch = role.lease.epoch;
        match action {
            Action::Tick => {
                let age = |it: &mut Lease| it.left_ticks = it.left_ticks.saturating_sub(1);
                age(&mut role.lease);
                for it in instances {
                    it.answer.iter_mut().chain([&mut it.lease]).for_each(age);
                    it.runs &= !it.is_armed || it.lease.left_ticks > 0;
                }
            }
            Action::Fence => role.is_fenced = true,
            Action::Grant(holder) => {
                let lease = Lease { epoch: epoch + 1, left_ticks: 0 };
                *role = Role { holder, lease, ..Role::default() };
            }
            Action::Hear(at) if at != role.holder => instances[at].order = Order::Wait,
            Action::Hear(at) if role.is_fenced => instances[at].order = Order::Stop(epoch),
            Action::Hear(at) => instances[at].order = Order::Lead(epoch),
            Action::Renew(at) => {
                role.lease.left_ticks = TTL;
                instances[at].answer = Some(role.lease);
            }
            Action::Answer(at) => {
                let it = &mut instances[at];
                (it.lease, it.is_armed) = (it.answer.take()?, true);
            }
            Action::Start(at) => {
                let it = &mut instances[at];
                *has_restarted = it.led == it.lease.epoch;
                (it.runs, it.led, it.is_armed) = (true, it.lease.epoch, self.has(Rule::ArmedFirst));
            }
            Action::Crash(at) => instances[at].runs = false,
            Action::Stop(at) => {
                instances[at].runs &= !self.has(Rule::FencerProves);
                role.has_receipt = true;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONCE, |_, it: &State| !it.instances.iter().all(|one| one.runs)),
            Property::sometimes("the program restarts in place", |_, it: &State| it.has_restarted),
            Property::sometimes("the program leaves a silent agent", |_, it: &State| {
                let [old, new] = it.instances;
                old.led == 1 && old.order == Order::Lead(1) && new.runs
            }),
        ]
    }
}
