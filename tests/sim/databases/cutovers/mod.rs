//! The profile `cutovers`: restores, major upgrades and the way back, under faults (protocol.md R).
//!
//! | file | what it has |
//! |---|---|
//! | `people` | operators and approvers, and faults that are timed to a stage |
//! | `agent` | the agent's loop: orders, the halt, reports |
//! | `worker` | the stages, over a model of the directories |
//! | `judge` | the invariants |
//!
//! The table, the leader's decisions, the order of each instance and the agent's `next` are real. The loop
//! and the worker of `src/agent/cutover` are written again. The archive and `pg_upgrade` are models.

mod agent;
mod judge;
mod people;
#[cfg(test)]
mod tests;
mod worker;

pub use agent::{ASK, Part, Rule};
pub use judge::{Counts, Cutovers};
pub use worker::{Aside, Origin};
