//! The simulation profile `cutovers`, which runs restores, major upgrades and their rollbacks under
//! faults (protocol.md, section R). The cutover table, the Raft leader's decisions, the commands
//! for each instance and the agent's loop are real code. The worker in `src/agent/cutover`, the
//! archive and `pg_upgrade` are modelled.
//!
//! | file | contents |
//! |---|---|
//! | `operators` | operators, approvers, and faults timed to a particular phase |
//! | `worker` | the phases, running on a model of the directories |
//! | `judge` | the invariants |

mod judge;
mod operators;
#[cfg(test)]
mod tests;
mod worker;

pub use judge::{Counts, Cutovers};
pub use worker::{Aside, Origin, Part, Rule};
