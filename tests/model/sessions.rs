//! Models the standby session keepalive rule (Q6): an idle standby's reports keep its session
//! alive, so that it can renew rarely. The instance identity (B5) and host replacement (B3a) rules
//! treat an expired session as an absent agent, so a session must expire only if its agent is dead,
//! and no later than if every report included a renewal.
//!
//! - One tick is the interval between two reports.
//! - The standby is connected to one coordinator, which may freeze and then processes neither
//!   reports nor renewals. Only an unanswered renewal makes the agent switch coordinators.
//! - The Raft leader may change, and the standby may die or be granted the primary role.

use stateright::{Model, Property};

/// The first invariant.
pub const KEPT: &str = "Q6 the session of a living standby does not end";
/// The second invariant.
pub const ENDS: &str = "Q6 the session of a dead standby ends within a ttl under one leader";
/// The third invariant.
pub const LAPSES: &str = "Q6 no report delays the lapse of a lease";

/// The ttl with the leader's margin.
const TTL: u8 = 3;
const RENEW_EVERY: u8 = 8;

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The leader counts the ttl from the last report.
    Reported,
    /// A new leader counts it from the beginning of its term.
    NewLeaderWaits,
    /// A node that misses another one tells its clients to renew.
    Warned,
    /// Reports keep only a session that has named no grant.
    HoldsNothing,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 4] = [
        (Self::Reported, KEPT),
        (Self::NewLeaderWaits, KEPT),
        (Self::Warned, KEPT),
        (Self::HoldsNothing, LAPSES),
    ];
}

/// Everything. The numbers are ages in ticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The newest committed renewal, and the instant from which the leader counts.
    renewed: u8,
    counted: u8,
    /// The later one of the standby's death and the last change of the leader.
    dead: Option<u8>,
    is_node_frozen: bool,
    /// The agent renews with each report.
    is_unsure: bool,
    /// A renewal has named a grant. The renewals then stop, as those of a primary whose disk stalls.
    holds: bool,
    has_ended: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The agent reports, and the leader looks.
    Tick,
    /// The agent's node freezes.
    Freeze,
    /// Another node leads. Its first look comes before any report.
    Elect,
    /// The standby's host dies.
    Die,
    /// The standby confirms a grant.
    Confirm,
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Sessions {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl Sessions {
    /// With all rules.
    pub const LAW: Self = Self { off: None };

    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn tick(self, state: &mut State) {
        state.renewed = (state.renewed + 1).min(RENEW_EVERY);
        state.counted += 1;
        if let Some(age) = &mut state.dead {
            *age += 1;
            return;
        }
        let renews = !state.holds && (state.is_unsure || state.renewed == RENEW_EVERY);
        if state.is_node_frozen {
            (state.is_node_frozen, state.is_unsure) = (!renews, renews);
        } else if renews {
            (state.renewed, state.counted, state.is_unsure) = (0, 0, false);
        } else if self.has(Rule::Reported) && !(state.holds && self.has(Rule::HoldsNothing)) {
            state.counted = 0;
        }
    }
}

impl Model for Sessions {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.has_ended {
            return;
        }
        actions.extend([Action::Tick, Action::Elect]);
        if state.dead.is_none() {
            actions.push(Action::Die);
        }
        // The agent has settled at a node before that node freezes, or a grant comes.
        if state.dead.is_none() && !state.is_unsure && !state.is_node_frozen && !state.holds {
            actions.extend([Action::Freeze, Action::Confirm]);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Tick => self.tick(&mut next),
            Action::Freeze => {
                (next.is_node_frozen, next.is_unsure) = (true, self.has(Rule::Warned))
            }
            Action::Elect => {
                let waits = self.has(Rule::NewLeaderWaits) && !state.holds;
                next.counted = if waits { 0 } else { state.renewed };
                next.dead = state.dead.map(|_| 0);
            }
            Action::Die => next.dead = Some(0),
            Action::Confirm => (next.holds, next.renewed, next.counted) = (true, 0, 0),
        }
        next.has_ended = next.counted >= TTL;
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(KEPT, |_, it: &State| !it.has_ended || it.dead.is_some() || it.holds),
            Property::always(ENDS, |_, it: &State| it.has_ended || it.dead < Some(TTL)),
            Property::always(LAPSES, |_, it: &State| it.has_ended || !it.holds || it.renewed < TTL),
            Property::sometimes("a session outlives its last renewal", |_, it: &State| {
                !it.has_ended && it.renewed > TTL
            }),
        ]
    }
}
