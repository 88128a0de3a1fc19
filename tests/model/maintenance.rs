//! Models the maintenance pause (E5) and the shutdown grace period (E6), during which a primary
//! runs without its agent and the fencer's deadline no longer follows the lease. The state machine
//! evaluates an unresponsive primary by its last committed renewal, so a renewal must announce
//! either case first. The model includes a manual failover, a coordinator restore, degradation to
//! asynchronous replication, and a copy of the primary's host.

use stateright::{Model, Property};

/// How long a lease lasts, in ticks.
const TTL: u8 = 2;
/// How long the grace period lasts, in ticks.
const GRACE: u8 = 4;

/// S1.
pub const ONE: &str = "E two servers never acknowledge writes";
/// Reads of a replaced primary end in time.
pub const ENDED: &str = "E after a restore, only a paused primary still runs at the promotion";
/// The end of a pause is no reason for a failover.
pub const KEPT: &str = "E a lease that expired during a pause does not kill the primary";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The fencer loses its deadline only after a renewal with the pause is committed.
    DisarmsAfterCommit,
    /// The expiry of such a renewal proves nothing, also after the pause has ended.
    PausedExpiryProvesNothing,
    /// After such an expiry the agent gets a new lease in the same epoch.
    LeaseContinues,
    /// It gets that lease only under the same fencer.
    SameFencer,
    /// The grace period begins only after a renewal has told the log not to rely on the deadline.
    GraceAfterCommit,
    /// The next agent repeats that until it has shortened the deadline.
    WeakUntilShortened,
    /// The wait after a restore of the coordinators is at least as long as the grace period.
    RestoreWaitsForGrace,
}

impl Rule {
    /// Every rule, with what breaks without it.
    pub const ALL: [(Self, &'static str); 7] = [
        (Self::DisarmsAfterCommit, ONE),
        (Self::PausedExpiryProvesNothing, ONE),
        (Self::LeaseContinues, KEPT),
        (Self::SameFencer, ONE),
        (Self::GraceAfterCommit, ONE),
        (Self::WeakUntilShortened, ONE),
        (Self::RestoreWaitsForGrace, ENDED),
    ];
}

/// What a renewal says about the fencer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Renewal {
    has_pause: bool,
    is_weak: bool,
}

/// The primary's server, as its fencer sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Server {
    /// The fencer kills it after so many ticks.
    Until(u8),
    Unbounded,
    Ended,
}

/// One start of the primary's agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Agent {
    knows_pause: bool,
    is_stopping: bool,
    /// Its newest renewal, if that is known to be committed.
    committed: Option<Renewal>,
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    server: Server,
    agent: Option<Agent>,
    /// The server's commits wait for no standby.
    is_asynchronous: bool,
    /// The log allows that: in lease mode, or after replication has degraded.
    expiry_counts: bool,
    is_paused: bool,
    last: Renewal,
    /// Ticks since that renewal or since the lease was bound, counted up to the ttl.
    lease_age: u8,
    has_expired: bool,
    /// Ticks since the standbys detached under a fence, counted up to the grace period.
    detached: Option<u8>,
    is_restored: bool,
    is_granted: bool,
    is_copy_primary: bool,
    is_interrupted: bool,
    has_continued: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Time passes.
    Tick,
    /// An operator pauses or resumes the service.
    SetPause(bool),
    /// The log lets replication degrade to asynchronous.
    Degrade,
    /// The agent receives the current instruction.
    Learn,
    /// A renewal is committed, and the agent may receive the answer.
    Renew {
        /// Whether it does.
        is_answered: bool,
    },
    /// The agent removes the fencer's deadline for the pause.
    Disarm,
    /// An operator stops the agent.
    Stop,
    /// The agent gives the fencer the grace period, and exits.
    Grace,
    /// The agent dies.
    Crash,
    /// A new agent starts under the same fencer.
    Start,
    /// The log records that the lease has expired.
    Expire,
    /// The agent presents a new session.
    Rebind,
    /// The agent on a copy of the host presents one.
    RebindCopy,
    /// An operator or the leader starts a failover, and the standbys detach.
    Fence,
    /// The coordinators are restored from their latest state (A7), and the agent cannot reach them.
    Restore,
    /// The log promotes a standby.
    Grant,
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Maintenance {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Maintenance {
    fn keeps(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn renew(self, state: &mut State, mut agent: Agent, is_answered: bool) {
        let is_long = matches!(state.server, Server::Until(left) if left > TTL);
        state.last = Renewal {
            has_pause: agent.knows_pause || state.server == Server::Unbounded,
            is_weak: agent.is_stopping || is_long && self.keeps(Rule::WeakUntilShortened),
        };
        state.lease_age = 0;
        agent.committed = is_answered.then_some(state.last);
        let stays_free = agent.knows_pause && state.server == Server::Unbounded;
        let stays_long = is_long && !state.last.is_weak;
        if is_answered && state.server != Server::Ended && !stays_free && !stays_long {
            state.server = Server::Until(TTL);
        }
        state.agent = Some(agent);
    }

    fn rebind(self, state: &mut State) {
        let continues = state.last.has_pause && self.keeps(Rule::LeaseContinues);
        if continues || !state.expiry_counts {
            (state.has_expired, state.lease_age) = (false, 0);
            state.has_continued |= state.expiry_counts && state.server == Server::Unbounded;
        } else if !state.is_paused {
            // The leader replaces a primary that reports and has no lease.
            state.is_interrupted |= state.server == Server::Unbounded;
            state.server = Server::Ended;
        }
    }

    fn may_grant(self, state: &State) -> bool {
        let Some(waited) = state.detached else { return false };
        let wait = if self.keeps(Rule::RestoreWaitsForGrace) { GRACE } else { TTL };
        let was_paused = state.last.has_pause && self.keeps(Rule::PausedExpiryProvesNothing);
        let is_bounded = !(state.is_paused || was_paused || state.last.is_weak);
        let is_out = !state.expiry_counts
            || state.server == Server::Ended
            || is_bounded && (state.has_expired || state.is_restored);
        is_out && (!state.is_restored || waited >= wait)
    }

    fn step_of_agent(self, state: &mut State, mut agent: Agent, action: Action) -> Option<()> {
        let is_heard = state.detached.is_none() && !state.is_restored;
        let (runs, committed) =
            (state.server != Server::Ended, agent.committed.unwrap_or_default());
        match action {
            Action::Learn if !state.is_restored => {
                agent.knows_pause = state.is_paused;
                state.is_asynchronous = state.expiry_counts;
            }
            Action::Renew { is_answered } if is_heard && !state.has_expired => {
                self.renew(state, agent, is_answered);
                return Some(());
            }
            Action::Disarm if runs && agent.knows_pause => {
                (committed.has_pause || !self.keeps(Rule::DisarmsAfterCommit)).then_some(())?;
                state.server = Server::Unbounded;
            }
            Action::Stop if !state.is_asynchronous => agent.is_stopping = true,
            Action::Grace if agent.is_stopping && state.server == Server::Until(TTL) => {
                (committed.is_weak || !self.keeps(Rule::GraceAfterCommit)).then_some(())?;
                (state.server, state.agent) = (Server::Until(GRACE), None);
                return Some(());
            }
            Action::Rebind if is_heard && state.has_expired => self.rebind(state),
            _ => return None,
        }
        state.agent = Some(agent);
        Some(())
    }
}

impl State {
    fn tick(&mut self) {
        self.server = match self.server {
            Server::Until(1) => Server::Ended,
            Server::Until(left) => Server::Until(left - 1),
            other => other,
        };
        self.lease_age = TTL.min(self.lease_age + 1);
        self.detached = self.detached.map(|ticks| GRACE.min(ticks + 1));
    }

    fn acknowledges(&self) -> bool {
        self.server != Server::Ended && (self.is_asynchronous || self.detached.is_none())
    }
}

impl Model for Maintenance {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let serving = |is_lease_mode| State {
            server: Server::Until(TTL),
            agent: Some(Agent::default()),
            is_asynchronous: is_lease_mode,
            expiry_counts: is_lease_mode,
            is_paused: false,
            last: Renewal::default(),
            lease_age: 0,
            has_expired: false,
            detached: None,
            is_restored: false,
            is_granted: false,
            is_copy_primary: false,
            is_interrupted: false,
            has_continued: false,
        };
        vec![serving(false), serving(true)]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Degrade, Learn, Disarm, Stop, Grace, Crash, Start, Expire]);
        actions.extend([Rebind, RebindCopy, Fence, Restore, Grant]);
        for yes in [false, true] {
            actions.extend([SetPause(yes), Renew { is_answered: yes }]);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let is_unfenced = state.detached.is_none() && !state.is_restored;
        match action {
            Action::Tick => next.tick(),
            Action::SetPause(is_paused) => next.is_paused = is_paused,
            Action::Degrade if is_unfenced => next.expiry_counts = true,
            Action::Crash => next.agent = None,
            Action::Start if state.agent.is_none() => next.agent = Some(Agent::default()),
            Action::Expire if state.lease_age == TTL => next.has_expired = true,
            Action::RebindCopy if is_unfenced && state.has_expired && state.expiry_counts => {
                next.is_copy_primary |= state.last.has_pause && !self.keeps(Rule::SameFencer);
            }
            Action::Fence if state.detached.is_none() => next.detached = Some(0),
            Action::Restore if is_unfenced => next.is_restored = true,
            Action::Grant if self.may_grant(state) => next.is_granted = true,
            _ => self.step_of_agent(&mut next, state.agent?, action)?,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE, |_, state: &State| {
                !(state.acknowledges() && (state.is_granted || state.is_copy_primary))
            }),
            Property::always(ENDED, |_, state: &State| {
                !(state.is_restored && state.is_granted && matches!(state.server, Server::Until(_)))
            }),
            Property::always(KEPT, |_, state: &State| !state.is_interrupted),
            Property::sometimes("a paused primary gets a new lease", |_, state: &State| {
                state.has_continued && !state.is_paused && state.server == Server::Until(TTL)
            }),
            Property::sometimes("a primary outlives its lease by a grace", |_, state: &State| {
                state.has_expired && matches!(state.server, Server::Until(_))
            }),
            // Its commits wait for ever, and its readers see old data. The commands warn of that.
            Property::sometimes("a replaced primary runs on in a pause", |_, state: &State| {
                state.is_granted && state.is_paused && state.server == Server::Unbounded
            }),
        ]
    }
}
