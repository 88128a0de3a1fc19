//! The kind `Coordinator`. A [`pass`] runs [`gather`], [`plan`], [`act`] and [`status`].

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
