//! Models role changes in quorum mode (protocol.md, section D, with the necessary parts of B and
//! E). It covers one primary and two standbys, up to two role changes, a change of the synchronous
//! standbys, crashes and rolled-back disks.
//!
//! ```text
//! log ──directives──► agents ──obey──► disk, PostgreSQL ──WAL──► standbys ──flushed──► primary
//!  ▲  (any, any time)                    │                                              │
//!  └──────────receipts (any, any time)───┘                          client ◄──acked─────┘
//! ```
//!
//! - Directives are desired roles, and receipts are fence acknowledgements. Any message may arrive
//!   at any time, in any order, any number of times, or never. A partitioned primary is simply one
//!   that receives no directive.
//! - There are no clocks, because section A promises that quorum mode needs none.
//!   [`lease`](crate::lease) models clocks.
//! - Not modelled: lease mode and degraded replication (both depend on clocks), replay and
//!   timelines (the WAL is a list of records), records that are written but not flushed, and
//!   coordinator restores (section G).
//! - Three rules stay enabled although the single writer (S1) and commit durability (S2) rules hold
//!   without them within these bounds: the candidate's own fence acknowledgement, refusing
//!   `CloseFence` after `stopped`, and refusing renewals and changes of the synchronous standbys
//!   under a fence. They serve lease mode, operation liveness (S13) or defence in depth.

mod agent;
mod forget;
mod log;
mod rules;
mod state;
mod steps;
mod wal;

pub use rules::{ONCE, Rule, Rules, Switch, TWICE};
pub use state::State;
pub use steps::Action;

use state::{EPOCHS, Members, SyncSet};
use stateright::{Model, Property};

/// At most one instance can get writes acknowledged.
pub const S1: &str = "S1 no write begun after a newer grant is acknowledged under the old epoch";
/// Acknowledged is kept.
pub const S2: &str = "S2 every acknowledged write is on every later primary";
/// No promotion without proofs.
pub const S6: &str = "S6 nobody is primary whose grant lacked OUT or COMPLETE";

/// How much of everything there is.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The first sync set, one bit for each instance.
    pub members: u8,
    /// How many of them acknowledge.
    pub k: u8,
    /// Writes of clients.
    pub writes: usize,
    /// Role changes.
    pub operations: u8,
    /// How many of them may be planned ones.
    pub planned: u8,
    /// Set changes.
    pub sets: u8,
    /// Crashes.
    pub crashes: u8,
    /// The instances that may crash, one bit for each. The standbys differ only by their numbers.
    /// So where both are in the first set and there is one crash, one of them is enough.
    pub victims: u8,
    /// Disks that go back.
    pub disks: u8,
    /// The boot that the image they go back to was taken in.
    pub image: u8,
    /// Fetches.
    pub fetches: u8,
    /// Operations given up.
    pub closed: u8,
    /// Grants by an approval of the loss.
    pub approvals: u8,
}

impl Bounds {
    /// One failover, both standbys in the set, one is enough.
    pub const SMALL: Self = Self {
        members: 0b110,
        k: 1,
        writes: 1,
        operations: 1,
        planned: 0,
        sets: 0,
        crashes: 0,
        victims: 0b111,
        disks: 0,
        image: steps::FIRST_BOOT - 1,
        fetches: 0,
        closed: 0,
        approvals: 0,
    };

    /// Beyond A2: a disk that goes back within one boot, which the boot counter cannot tell from a
    /// restart.
    pub const SAME_BOOT: Self =
        Self { crashes: 1, disks: 1, image: steps::FIRST_BOOT, ..Self::SMALL };

    /// The sync set at first.
    fn set(&self) -> SyncSet {
        SyncSet { epoch: 1, members: Members(self.members), k: self.k }
    }
}

/// The model: the rules within the bounds.
#[derive(Clone, Copy, Debug)]
pub struct RoleChange {
    /// Which rules stand.
    pub rules: Rules,
    /// How much there is of everything.
    pub bounds: Bounds,
}

impl Model for RoleChange {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::first(&self.bounds)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        state.actions(&self.bounds, self.rules, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        next.step(action, &self.bounds, self.rules);
        next.forget(&self.bounds, self.rules);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(S1, |_, state: &State| {
                !state.writes.iter().any(|write| write.acked && write.late)
            }),
            Property::always(S2, |_, state: &State| state.keeps_what_was_acknowledged()),
            Property::always(S6, |_, state: &State| {
                (0..EPOCHS).all(|e| state.base[e].is_none() || state.unproven & 1 << e == 0)
            }),
        ];
        if self.rules.off.is_none() {
            let possible = POSSIBLE.iter().filter(|(within, ..)| within(&self.bounds));
            properties.extend(possible.map(|(_, name, seen)| Property::sometimes(name, *seen)));
        }
        properties
    }
}

/// Something that must be possible: within which bounds, its name, and how it is seen.
type Possible = (fn(&Bounds) -> bool, &'static str, fn(&RoleChange, &State) -> bool);

/// So that an empty model is not taken for a safe one.
const POSSIBLE: [Possible; 8] = [
    (|_| true, "a role change completes", |_, state| state.is_covered(2)),
    (
        |bounds| bounds.operations > 1,
        "a second role change completes",
        |_, state| state.is_covered(3),
    ),
    (
        |bounds| bounds.planned > 0,
        "what began as a switchover completes",
        |_, state| state.used.planned > 0 && state.is_covered(2),
    ),
    (
        |bounds| bounds.sets > 0,
        "a set change completes",
        |_, state| state.used.sets > 0 && state.is_covered(1),
    ),
    (
        |bounds| bounds.fetches > 0,
        "a role change with a fetch completes",
        |_, state| state.used.fetches > 0 && state.is_covered(2),
    ),
    (
        |bounds| bounds.closed > 0,
        "a primary goes on after its fence was closed",
        |_, state| state.used.closed > 0 && state.writes.iter().any(|write| write.acked),
    ),
    (
        |bounds| bounds.approvals > 0,
        "a loss is approved",
        |_, state| state.used.approvals > 0 && state.writes.iter().any(|write| write.given_up != 0),
    ),
    (
        |bounds| bounds.disks > 0,
        "a disk is quarantined",
        |_, state| state.log.quarantined != Members(0),
    ),
];
