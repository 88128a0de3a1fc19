//! The PostgreSQL failover simulator (depth 3), which runs Regent's real decision logic against
//! models of the systems that it controls.
//!
//! ```text
//! clients ──> postgres ◄── steps ◄── agent ── core::agent::machine
//!                ▲  │ WAL              │ streams, renewals
//!       fencer ──┘  ▼                  ▼
//!                postgres          coordinators ── core::state, core::decide
//!                         check: observes all of this from outside
//! ```
//!
//! - Real code: `State::apply` with its role handlers, the Raft leader's `decide::{Roles, Expiry}`,
//!   the clocks, the instructions to agents, the agent's state machine and loop, and the fencer's
//!   deadline rules.
//! - Modelled: PostgreSQL (with WAL and synchronous replication) and the steps that act on it,
//!   fencer processes, hosts, the kernel, the Raft log, the network, and both ends of an agent's
//!   stream.

mod agent;
mod aims;
mod background_probes;
mod campaign;
mod check;
mod cli;
mod clients;
mod coordinators;
mod cutovers;
mod directed;
#[cfg(test)]
mod encodings;
mod faults;
#[cfg(test)]
mod foresight;
mod forks;
#[cfg(test)]
mod futile;
mod hook;
mod host;
mod link;
mod maintenance;
mod names;
mod net;
mod operators;
mod order;
mod pages;
mod plan;
mod postgres;
#[cfg(test)]
mod predictions;
mod prepare;
mod proofs;
mod readers;
mod regions;
mod replaced;
#[cfg(test)]
mod rest;
mod routes;
mod routine_maintenance;
mod steps;
mod streams;
mod summary;
#[cfg(test)]
mod tests;
mod twins;
mod wal;
mod world;

use std::fmt;
use std::str::FromStr;

use regent_core::mutant::Mutant;
use regent_core::spec::ReplicationMode;

pub use crate::agents::Class;
pub use aims::Aim;
pub use campaign::{Campaign, Floors};
pub use cli::run_many;
pub use cutovers::Rule;

/// After the last fault an instance must serve within this time, in simulated milliseconds.
pub const LIVENESS_MS: u64 = 90_000;

/// What breaks often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Everything.
    Mixed,
    /// Only primaries that die.
    Quiet,
    /// The network.
    Cuts,
    /// Processes, power and disks.
    Crashes,
    /// Role changes that people ask for.
    Switchovers,
    /// What stands still.
    Clocks,
    /// Long leases under clocks at the bounds of A1.
    Rates,
    /// Standbys that are detached and come back some other way.
    Detaches,
    /// Standbys that come back while their primary's sync set changes.
    Flaps,
    /// A primary and a standby that serve on, cut from all others.
    Splits,
    /// Pauses by people, while the primary is alone.
    Pauses,
    /// The same while a cluster is not at the newest feature level yet, and while it is raised.
    Upgrades,
    /// Instances that are granted the role and end before they act on it.
    Heirs,
    /// Losses that people approve, and a candidate that ends before it has covered anything.
    Approvals,
    /// Hosts that are cloned as they run.
    Twins,
    /// Fencers without a namespace, which a process may outlive.
    Weak,
    /// A leader that proposes what no rule has decided.
    Rogue,
    /// Hosts that are lost for good, and replaced.
    Lost,
    /// Two regions with a hold limit: one is cut off whole, or evacuated.
    Regions,
    /// One role change after another, each aimed at one kind of proof.
    Proofs,
    /// Restores, major upgrades, and the way back.
    Cutovers,
    /// Restarts, reinits, and new names of streams.
    RoutineMaintenance,
    /// Agents that are stopped or restarted under a fencer that keeps running.
    Maintenance,
    /// A primary that holds while it is cut off from the coordinators only, and is then replaced.
    HeldRoutes,
}

impl Profile {
    /// Every one, with its name on the command line.
    pub const ALL: [(Self, &'static str); 24] = [
        (Self::Mixed, "mixed"),
        (Self::Quiet, "quiet"),
        (Self::Cuts, "cuts"),
        (Self::Crashes, "crashes"),
        (Self::Switchovers, "switchovers"),
        (Self::Clocks, "clocks"),
        (Self::Rates, "rates"),
        (Self::Detaches, "detaches"),
        (Self::Flaps, "flaps"),
        (Self::Splits, "splits"),
        (Self::Pauses, "pauses"),
        (Self::Upgrades, "upgrades"),
        (Self::Heirs, "heirs"),
        (Self::Approvals, "approvals"),
        (Self::Twins, "twins"),
        (Self::Weak, "weak"),
        (Self::Rogue, "rogue"),
        (Self::Lost, "lost"),
        (Self::Regions, "regions"),
        (Self::Proofs, "proofs"),
        (Self::Cutovers, "cutovers"),
        (Self::RoutineMaintenance, "upkeep"),
        (Self::Maintenance, "maintenance"),
        (Self::HeldRoutes, "held-routes"),
    ];
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = Self::ALL.iter().find(|(profile, _)| profile == self);
        f.write_str(named.map_or("", |(_, name)| name))
    }
}

impl FromStr for Profile {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let named = Self::ALL.iter().find(|(_, name)| *name == text);
        named.map(|(profile, _)| *profile).ok_or_else(|| {
            format!("{text:?} is not one of {}", Self::ALL.map(|(_, name)| name).join(", "))
        })
    }
}

/// What to simulate.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// For how long things break, in simulated milliseconds.
    pub duration_ms: u64,
    /// Which assumptions about clocks hold.
    pub class: Class,
    /// What breaks often.
    pub profile: Profile,
    /// In the profile `proofs`: only this aim; else the seed chooses.
    pub aim: Option<Aim>,
    /// Only this mode; else the seed chooses.
    pub mode: Option<ReplicationMode>,
    /// Whether an instance must serve in the end (S13).
    pub liveness: bool,
    /// Whether agents are asked which instance is primary (S8).
    pub pages: bool,
    /// A rule to leave out.
    pub mutant: Option<Mutant>,
    /// A rule of the agent in a cutover to leave out.
    pub omitted: Option<Rule>,
    /// Print what happens.
    pub trace: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            duration_ms: 60_000,
            class: Class::Within,
            profile: Profile::Mixed,
            aim: None,
            mode: None,
            liveness: true,
            pages: true,
            mutant: None,
            omitted: None,
            trace: false,
        }
    }
}

/// What happened, so that a run in which nothing happened is not taken for a good one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Events handled.
    pub events: u64,
    /// Entries committed.
    pub entries: u64,
    /// Leaders after the first.
    pub leaders: u64,
    /// Things that broke.
    pub faults: u64,
    /// Writes that clients were told are done.
    pub acked: u64,
    /// Epochs granted.
    pub grants: u64,
    /// Grants under a fence whose holder then acknowledged a write.
    pub role_changes: proofs::RoleChanges,
    /// Promotions, and starts as a primary.
    pub primaries: u64,
    /// Times that clients were let in.
    pub opened: u64,
    /// Certificates (K).
    pub certificates: u64,
    /// Deadlines that a fencer kept.
    pub fired: u64,
    /// Directives refused as too old (S4).
    pub stale: u64,
    /// Rewinds and clones.
    pub rebuilt: u64,
    /// Disks that went back in time.
    pub went_back: u64,
    /// Writes lost within the bound (lease mode).
    pub lost: u64,
    /// Writes lost by an approval.
    pub excused: u64,
    /// Runs that ended with a question to people.
    pub asked: u64,
    /// Two primaries at a time, beyond A1, where that may be.
    pub overlaps: u64,
    /// Fencers that lost their deadline for a pause.
    pub paused: u64,
    /// Fencers that got a grace period.
    pub graces: u64,
    /// Health checks that named a primary whose agent had only its stored record.
    pub continued: u64,
    /// Switchovers that were announced.
    pub announced: u64,
    /// Grants to an instance that held the end of a resignation.
    pub resigned: u64,
    /// Switchovers that a failover took over.
    pub taken_over: u64,
    /// Recruits that were told to fetch.
    pub fetches: u64,
    /// Grants to one that had fetched.
    pub fetched: u64,
    /// Standbys that switched to a relay.
    pub relayed: u64,
    /// Changes of the policy that turned a hold, a hard RPO or relays off or on.
    pub toggled: u64,
    /// Servers of which a process outlived the fencer.
    pub outlived: u64,
    /// Runs in which a cloned host was taken for its instance.
    pub twins: u64,
    /// Grants after a hold had lapsed.
    pub holds_lapsed: u64,
    /// Own commits that waited for no standby.
    pub nudges: u64,
    /// Blocks for a hard RPO.
    pub blocks: u64,
    /// Grants that a move brought about.
    pub moved: u64,
    /// Reads of standbys.
    pub reads: u64,
    /// Times that readers did not go, so that all was ended before a promotion.
    pub stubborn: u64,
    /// Times that an agent named its instance the primary when it was asked.
    pub named: u64,
    /// Times that it did so while its loop stood still.
    pub held_up: u64,
    /// Times that a node was asked for the routes of a service with a lease.
    pub routed: u64,
    /// Times that the session of this lease was taken, and the node did not know that.
    pub routed_late: u64,
    /// Times that a node named a primary only because the leader had confirmed its hold.
    pub routed_held: u64,
    /// Planned fences that began where routers are waited for.
    pub drained: u64,
    /// Times that all of these routers had left.
    pub left: u64,
    /// New hosts in the place of lost ones.
    pub replaced: u64,
    /// What became of cutovers.
    pub cutovers: cutovers::Counts,
    /// What became of voluntary disruptions.
    pub routine_maintenance: routine_maintenance::Counts,
}

impl Stats {
    /// Adds another run's.
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.entries += other.entries;
        self.leaders += other.leaders;
        self.faults += other.faults;
        self.acked += other.acked;
        self.grants += other.grants;
        self.role_changes.add(&other.role_changes);
        self.primaries += other.primaries;
        self.opened += other.opened;
        self.certificates += other.certificates;
        self.fired += other.fired;
        self.stale += other.stale;
        self.rebuilt += other.rebuilt;
        self.went_back += other.went_back;
        self.lost += other.lost;
        self.excused += other.excused;
        self.asked += other.asked;
        self.overlaps += other.overlaps;
        self.paused += other.paused;
        self.graces += other.graces;
        self.continued += other.continued;
        self.announced += other.announced;
        self.resigned += other.resigned;
        self.taken_over += other.taken_over;
        self.fetches += other.fetches;
        self.fetched += other.fetched;
        self.relayed += other.relayed;
        self.toggled += other.toggled;
        self.outlived += other.outlived;
        self.twins += other.twins;
        self.nudges += other.nudges;
        self.blocks += other.blocks;
        self.holds_lapsed += other.holds_lapsed;
        self.moved += other.moved;
        self.reads += other.reads;
        self.stubborn += other.stubborn;
        self.named += other.named;
        self.held_up += other.held_up;
        self.routed += other.routed;
        self.routed_late += other.routed_late;
        self.routed_held += other.routed_held;
        self.drained += other.drained;
        self.left += other.left;
        self.replaced += other.replaced;
        self.cutovers.add(&other.cutovers);
        self.routine_maintenance.add(&other.routine_maintenance);
    }
}

/// What came of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Over every event and what it did: equal for equal seeds and options.
    pub hash: u64,
    /// Simulated milliseconds.
    pub sim_ms: u64,
    /// Broken invariants.
    pub violations: Vec<String>,
    /// What happened.
    pub stats: Stats,
}

/// Runs one seed.
pub fn run(seed: u64, options: &Options) -> Outcome {
    let omitted = (options.omitted == Some(Rule::OrdersRise)).then_some(Mutant::OrdersRise);
    regent_core::mutant::with_rule_disabled(options.mutant.or(omitted), || {
        world::World::new(seed, options).run()
    })
}
