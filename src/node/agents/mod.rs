//! The coordinator's side of its connections to instance agents.
//!
//! ```text
//! apply ─► ServiceRows ──────────────────────► stream (one per agent): instructions, replies
//!                                                │ observations, disconnects
//!                                                ▼
//!          ObservationStore (leader) ◄─ batches ─ Relay (on every coordinator with agents)
//! ```
//!
//! This module decides nothing: `apply` validates the agents' requests, instructions come from the
//! applied state, and observations go to the leader's memory. A lagging coordinator may send an
//! outdated instruction, which the agent refuses under the stale command rule (S4).

pub mod arrivals;
pub mod checks;
pub mod observations;
mod pending_queries;
pub mod relay;
pub mod report;
pub mod service_rows;
pub mod stream;
#[cfg(test)]
pub(crate) mod tests;

pub use checks::AgentQueryRegistry;
pub use observations::ObservationStore;
pub use regent_core::agent::instruct;
pub use relay::AgentReportRelay;
pub use report::DecisionReports;
pub use service_rows::ServiceRowSubscriptions;
