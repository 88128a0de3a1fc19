//! Models lease mode for a driver-managed engine with volatile data (rules N1 to N12). A server can
//! crash at any step and restart empty, from a snapshot, or with its data under an unknown history,
//! and a full sync wipes a standby before loading the new data. The log never learns of a restart,
//! so a fence acknowledgement can outlive its data; the promotion position check (N3) catches this,
//! which withdrawing the acknowledgement could not do because the restart may follow the grant.
//!
//! The model allows more than Regent does, so that safety depends on none of these choices:
//!
//! - The Raft leader starts a fence at any time, and chooses any candidate.
//! - The policy accepts any loss, even an unknown one. A loss figure in the log must still be
//!   correct.
//! - A standby that has made no durable promise connects to any primary that accepts clients, as an
//!   engine does without its agent.
//! - The primary continues under a fence until it is proven stopped, as if the command to stop were
//!   delayed.
//!
//! [`crate::lease`] shows that the fencer's deadline fires before the lease expires, so both are
//! one step here, and time is measured in acknowledged writes. The first grant, failsafe mode and
//! pauses are not modelled.

mod log;
mod rules;
mod state;
mod steps;

use stateright::{Model, Property};

pub use rules::Rule;
use state::{Event, Run};
pub use state::{Image, State};
pub use steps::Action;

/// No two servers acknowledge writes.
pub const ONE_WRITER: &str = "S1 at most one server takes writes";
/// The loss counts from the data of the last recorded promotion, and the writes since.
pub const BOUND: &str = "S7 a promotion loses no more than its grant has shown";
/// A switchover that a failover has taken over is a failover.
pub const LOSSLESS: &str = "a switchover loses nothing";
/// The approval must be one for an empty candidate.
pub const NO_WIPE: &str = "a server that started empty wipes no data without an approval";
/// The fence of a server that was told to promote is exempt, because S1 goes first. So is the kill of a
/// switchover if a standby has crashed after the sync.
pub const LAST_COPY: &str = "Regent does not kill the last copy of a write";
/// The ranking of candidates relies on this, because it compares epochs first.
pub const RANKED: &str = "a position in an epoch has all data that the epoch began with";

/// The most that one run may contain.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    instances: usize,
    grants: u8,
    writes: u8,
    /// Kills by Regent do not count.
    crashes: u8,
    /// Each instance also has a snapshot of the initial data.
    snapshots: u8,
}

impl Bounds {
    const SMALL: Self = Self { instances: 2, grants: 2, writes: 1, crashes: 1, snapshots: 0 };
    /// Two histories can differ at the same end.
    const FORKED: Self = Self { writes: 2, crashes: 0, snapshots: 1, ..Self::SMALL };

    /// The bounds for all rules together. They include those of each mutant.
    pub const ALL: [Self; 3] = [
        Self { crashes: 1, ..Self::FORKED },
        Self { instances: 3, ..Self::SMALL },
        Self { crashes: 2, ..Self::SMALL },
    ];
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Volatile {
    /// The rule that is left out.
    pub off: Option<Rule>,
    /// The size of the search.
    pub bounds: Bounds,
}

impl Volatile {
    /// The mutant of a rule, within bounds that are enough to catch it.
    pub fn without(rule: Rule) -> Self {
        let bounds = if rule == Rule::NewHistory { Bounds::FORKED } else { Bounds::SMALL };
        Self { off: Some(rule), bounds }
    }

    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn is_ranked(&self, state: &State) -> bool {
        state.servers.iter().all(|server| {
            let history = state.histories[usize::from(self.position(state, server).epoch)];
            history.is_none_or(|it| it.began_with & !server.data.writes == 0)
        })
    }
}

impl Model for Volatile {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bounds.instances)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.log_actions(state, actions);
        self.holder_actions(state, actions);
        for at in 0..self.bounds.instances {
            self.server_actions(state, at, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = State { event: None, ..*state };
        self.apply(&mut next, action);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, it: &State| {
                it.servers.iter().filter(|server| server.run == Run::Open).count() <= 1
            }),
            Property::always(BOUND, |_, it: &State| it.event != Some(Event::BoundExceeded)),
            Property::always(LOSSLESS, |_, it: &State| it.event != Some(Event::SwitchoverLost)),
            Property::always(NO_WIPE, |_, it: &State| it.event != Some(Event::Wiped)),
            Property::always(LAST_COPY, |_, it: &State| it.event != Some(Event::LastCopyKilled)),
            Property::always(RANKED, Self::is_ranked),
            Property::sometimes("a failover loses a write within its bound", |_, it: &State| {
                it.is_promoted() && it.holder != 0 && it.grant.shown > Some(0)
            }),
            Property::sometimes("a switchover carries a write over", |_, it: &State| {
                it.is_promoted() && it.holder != 0 && it.grant.is_planned && it.clock > 0
            }),
            Property::sometimes("a restarted primary returns within a bound", |_, it: &State| {
                it.is_promoted() && (it.holder, it.epoch) == (0, 2) && it.grant.shown.is_some()
            }),
            Property::sometimes("the loss is known after a failed grant", |_, it: &State| {
                let has_failed = it.epoch == 3 && it.histories[2].is_none();
                it.is_promoted() && has_failed && it.grant.shown.is_some()
            }),
            Property::sometimes("a new primary acknowledges a write", |_, it: &State| {
                it.histories[2].is_some_and(|new| it.epoch == 2 && it.kept != new.began_with)
            }),
            Property::sometimes("an approval promotes an empty server", |_, it: &State| {
                it.is_empty_approved && it.kept == 0
            }),
            Property::sometimes("a fence kills the only server with data", |_, it: &State| {
                it.crashes == 0 && it.servers.iter().all(|server| server.data.writes == 0)
            }),
        ]
    }
}
