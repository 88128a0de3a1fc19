//! `regent-operator router`: copies the routes of the nodes into the EndpointSlices of `-rw` and `-ro`.
//!
//! It never picks an instance. It dials IP addresses only, and needs no operator. Two routers work at
//! once without an election, so the loss of one delays nothing.

mod deploy;
mod follow;
mod run;
mod slice;
#[cfg(test)]
mod tests;
mod view;

pub use deploy::{ROUTER, deploy, ensure_endpoint_slices, is_foreign_slice};
pub use run::{Args, run};
