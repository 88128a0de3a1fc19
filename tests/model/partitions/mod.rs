//! Models an active-active pair, in which two sites write to one database and each of two
//! partitions has one owner (docs/adr/0025-partitions.md). A partition is a single row whose value
//! is the set of writes it reflects, replication overwrites that value, and agents act on the last
//! log state they received.
//!
//! The model assumes what the other models show: a site has one primary, keeps its acknowledged
//! commits through a role change, and has stopped once the log declares it lost. It also assumes
//! that a site replicates only acknowledged commits, that reloading a site is one step, and that
//! the backup of the log is its initial state.

mod state;
mod steps;

use stateright::{Model, Property};

pub use state::State;
pub use steps::Action;

/// The first invariant.
pub const ONE_WRITER: &str = "no partition can be written in both sites";
/// The second one.
pub const KEPT: &str =
    "a site that can write has each acknowledged write that people have not given up";

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The old owner waits for open transactions before it writes the barrier.
    WritersDrain,
    /// The log assigns only after the new owner has seen the barrier.
    NewOwnerHolds,
    /// The barrier of an earlier hand-over does not count.
    BarrierNamesHandOver,
    /// Nor does one from before a restore, whose revision may be the same.
    BarrierNamesIncarnation,
    /// The new owner's standbys have the barrier before it says so.
    HoldsUnderSyncSet,
    /// A source keeps what only the other site's primary has.
    TrailingSlot,
    /// A primary sets its gates to the log's before it lets clients in.
    GatesAtStart,
    /// The survivor stops hearing a lost site before it takes its partitions.
    SurvivorPromises,
    /// A lost site gives up its own commits before it is heard again.
    ReturnRefills,
    /// After a restore the highest epoch in the sites names the owner.
    SitesNameOwner,
    /// The survivor keeps its pledge in its database, and a restored log takes it from there.
    PromiseOutlivesLog,
    /// A new owner that has lost the barrier in a failover keeps the gate shut until it has the rows again.
    OwnerHasBarrier,
}

impl Rule {
    /// Each rule, the bounds in which its absence shows, and the invariant that breaks.
    pub const ALL: [(Self, Bounds, &str); 12] = [
        (Self::WritersDrain, Bounds::ROLE_CHANGE, ONE_WRITER),
        (Self::NewOwnerHolds, Bounds::ROLE_CHANGE, KEPT),
        (Self::BarrierNamesHandOver, Bounds::ROLE_CHANGE, KEPT),
        (Self::BarrierNamesIncarnation, Bounds::RESTORE, KEPT),
        (Self::HoldsUnderSyncSet, Bounds::ROLE_CHANGE, KEPT),
        (Self::TrailingSlot, Bounds::ROLE_CHANGE, KEPT),
        (Self::GatesAtStart, Bounds::LOSS, ONE_WRITER),
        (Self::SurvivorPromises, Bounds::LOSS, KEPT),
        (Self::ReturnRefills, Bounds::LOSS, KEPT),
        (Self::SitesNameOwner, Bounds::RESTORE, KEPT),
        (Self::PromiseOutlivesLog, Bounds::DISASTER, KEPT),
        (Self::OwnerHasBarrier, Bounds::REWIND, KEPT),
    ];
}

/// How often each thing may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    writes: u8,
    hand_overs: u8,
    role_changes: u8,
    losses: u8,
    restores: u8,
    rewinds: u8,
}

impl Bounds {
    const NO_FAULTS: Self =
        Self { writes: 1, hand_overs: 2, role_changes: 0, losses: 0, restores: 0, rewinds: 0 };
    const REWIND: Self = Self { rewinds: 1, ..Self::NO_FAULTS };
    const ROLE_CHANGE: Self = Self { role_changes: 1, ..Self::NO_FAULTS };
    const RESTORE: Self = Self { restores: 1, ..Self::NO_FAULTS };
    const LOSS: Self = Self { writes: 2, hand_overs: 1, losses: 1, ..Self::NO_FAULTS };
    const DISASTER: Self = Self { hand_overs: 0, restores: 1, ..Self::LOSS };
    const EACH_ONCE: Self =
        Self { writes: 1, hand_overs: 1, role_changes: 1, losses: 1, restores: 1, rewinds: 0 };
    /// All that are checked.
    pub const ALL: [Self; 6] = [
        Self::ROLE_CHANGE,
        Self::RESTORE,
        Self::LOSS,
        Self::DISASTER,
        Self::REWIND,
        Self::EACH_ONCE,
    ];
}

/// The model.
#[derive(Clone, Copy, Debug)]
pub struct Partitions {
    /// The rule that is left out.
    pub off: Option<Rule>,
    /// Its bounds.
    pub bounds: Bounds,
}

impl Model for Partitions {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self.bounds)]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend(Action::all());
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        self.take(&mut next, action)?;
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_WRITER, |_, state: &State| {
                (0..2).all(|part| state.writers(part).count() < 2)
            }),
            Property::always(KEPT, |_, state: &State| {
                (0..2).all(|part| {
                    state.writers(part).all(|site| state.acked[part] & !site.data.rows[part] == 0)
                })
            }),
            Property::sometimes(
                "a partition with a write is open away from home",
                |_, state: &State| {
                    state.acked[0] != 0
                        && state.sites[1].can_write(0)
                        && state.sites[0].serves
                        && state.log.lost.is_none()
                },
            ),
        ]
    }
}
