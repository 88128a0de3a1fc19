//! Instance agents, as one node sees them (protocol.md D).
//!
//! ```text
//! apply ─► ServiceRows ──────────────────────► Stream (one per agent): instructions, answers to asks
//!                                                │ observations, loss
//!                                                ▼
//!          ObservationStore (leader) ◄─ batches ─ Relay (every node with streams)
//! ```
//!
//! Nothing here decides: what an agent asks for is judged by `apply`, what it is told is the row of
//! the applied state, and what it sees goes into the leader's memory. A node that is behind tells an
//! old directive; the agent refuses whatever is below what it has obeyed (S4).

pub mod arrivals;
pub mod checks;
pub mod observations;
pub mod relay;
pub mod report;
pub mod service_rows;
pub mod stream;
#[cfg(test)]
pub(crate) mod tests;

pub use checks::SettingsChecks;
pub use observations::ObservationStore;
pub use regent_core::agent::instruct;
pub use relay::Relay;
pub use report::DecisionReports;
pub use service_rows::ServiceRows;
