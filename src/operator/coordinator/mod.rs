//! Reconciles the `Coordinator` resource, which describes a Raft cluster of coordinators. Each
//! reconciliation (`pass`) reads the current state (`gather`), chooses the next steps (`plan`),
//! executes them (`act`) and updates the resource's `status`.

mod act;
mod facts;
mod gather;
mod link;
pub mod manifests;
mod pass;
mod plan;
pub mod resource;
mod status;
#[cfg(test)]
mod tests;
mod users;

pub use link::{ClientCache, CoordinatorLink, connect};
pub use pass::reconcile;
pub use resource::Coordinator;
