//! The simulator for an active-active pair of sites (depth 4), covering handovers, takeovers and
//! data reloads (protocol.md, section P). `ReplicatedState::apply`,
//! `ReplicatedState::site_primary_instruction`, `decide::pairs`, `site::checks` and the partition
//! routes are real code, while each site's database and the three loops of its primary's agent are
//! modelled. Roles within a site are driven by direct commands, because the `databases` simulator
//! checks them.
//!
//! - `log`: the state and the role commands. `roles`: leases and role changes within a site.
//! - `database`: WAL, rows, write gates and slots. `agent` and `stream`: how the agent carries out
//!   the coordinators' commands.
//! - `world`: time, messages and clients. `faults`: faults and operator actions. `check`: the
//!   invariants.

mod agent;
mod check;
mod cli;
mod database;
mod faults;
mod log;
mod roles;
mod stream;
#[cfg(test)]
mod tests;
mod world;

use std::collections::BTreeMap;
use std::str::FromStr;

pub use cli::run_many;

/// A rule that the model of the agent or of the database leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The old owner commits the barrier while writers are open.
    Drain,
    /// The next owner does not wait for the barrier.
    Barrier,
    /// An owner opens its gate although a failover has lost the barrier.
    LostBarrier,
    /// A new primary lets clients in with the gates of its disk.
    GatesAtStart,
    /// The database obeys an order below the epoch that it has recorded.
    OrderEpoch,
    /// The surviving site goes on applying the lost one's changes.
    StopApplying,
    /// A new primary goes on where the slot of the old one stands.
    TrailingSlot,
    /// A stream goes on at a server that has lost commits.
    History,
    /// A refill is published like the transaction of a client.
    RefillOrigin,
    /// The export leaves out the first transactions that the other site lacks.
    ExportPosition,
    /// A beat names an instant that has not come yet.
    HeartbeatTime,
}

impl Mutant {
    /// All of them, with their names on the command line.
    pub const ALL: [(Self, &str); 11] = [
        (Self::Drain, "no-drain"),
        (Self::Barrier, "no-barrier"),
        (Self::LostBarrier, "no-barrier-at-open"),
        (Self::GatesAtStart, "no-gates-at-start"),
        (Self::OrderEpoch, "no-order-epoch"),
        (Self::StopApplying, "no-pledge"),
        (Self::TrailingSlot, "no-trailing-slot"),
        (Self::History, "no-history-check"),
        (Self::RefillOrigin, "refill-without-origin"),
        (Self::ExportPosition, "late-export"),
        (Self::HeartbeatTime, "early-beat"),
    ];
}

impl FromStr for Mutant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|(_, name)| *name == text);
        found.map(|(mutant, _)| mutant).ok_or_else(|| {
            format!("{text:?} is not one of {}", Self::ALL.map(|(_, name)| name).join(", "))
        })
    }
}

/// How a seed is run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Simulated milliseconds with faults.
    pub duration_ms: u64,
    /// A rule to leave out.
    pub mutant: Option<Mutant>,
    /// Print what happens.
    pub trace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { duration_ms: 60_000, mutant: None, trace: false }
    }
}

/// How often each thing happened, so that a run in which nothing happened is not taken for a good one.
pub type Stats = BTreeMap<&'static str, u64>;

/// What came of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Over all entries of the log: equal for equal seeds and options.
    pub hash: u64,
    /// Simulated milliseconds.
    pub sim_ms: u64,
    /// The first broken invariant.
    pub violation: Option<String>,
    /// What happened.
    pub stats: Stats,
}

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Outcome {
    world::World::new(seed, *options).run()
}
