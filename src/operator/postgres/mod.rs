//! Reconciles the `Postgres` custom resource.
//!
//! Each reconciliation reads the operator's stored `record`, creates the objects that the record
//! describes (`provision`), gathers `facts`, and executes the single step that `plan` chooses. Most
//! steps only change the record. The modules `advice`, `declaration`, `facts`, `manifests`, `plan`,
//! `pod`, `policy`, `status` and `trial` perform no I/O.

mod admission;
mod advice;
mod declaration;
mod deletion;
mod drills;
mod facts;
mod final_archive;
mod first_start;
mod manifests;
mod memory;
mod mounted;
mod passwords;
mod plan;
mod pod;
mod policy;
mod poll;
mod pooler;
mod privileges;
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
