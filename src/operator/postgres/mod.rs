//! The kind `Postgres`.
//!
//! One reconciliation reads the `record`, makes the objects that it describes (`provision`), gathers
//! `facts`, and does the one step that `plan` chooses. Most steps only change the record.
//! `declaration`, `facts`, `manifests`, `plan`, `pod`, `policy`, `status` and `trial` are pure.

mod declaration;
mod deletion;
mod drills;
mod facts;
mod manifests;
mod memory;
mod mounted;
mod passwords;
mod plan;
mod pod;
mod policy;
mod poll;
mod pooler;
mod probe;
mod provision;
mod reconcile;
mod record;
pub mod resource;
mod service_check;
mod status;
mod steps;
#[cfg(test)]
mod tests;
mod trial;

pub use memory::ReconcileStates;
pub use reconcile::reconcile;
