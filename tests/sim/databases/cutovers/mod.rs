//! The profile `cutovers`: restores, major upgrades and the way back, under faults (protocol.md R).
//!
//! | file | what it has |
//! |---|---|
//! | `people` | operators and approvers, and faults that are timed to a stage |
//! | `worker` | the stages, over a model of the directories |
//! | `judge` | the invariants |
//!
//! The table, the leader's decisions, the order of each instance and the agent's loop are real. The worker of
//! `src/agent/cutover`, the archive and `pg_upgrade` are models.

mod judge;
mod people;
#[cfg(test)]
mod tests;
mod worker;

pub use judge::{Counts, Cutovers};
pub use worker::{Aside, Origin, Part, Rule};
