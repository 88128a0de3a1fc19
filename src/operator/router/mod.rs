//! `regent-operator router` copies the routes that the coordinators publish (the current primary
//! and readable standbys) into the EndpointSlices of the `-rw` and `-ro` Services.
//!
//! The router never chooses an instance itself. It connects only to IP addresses, and works while
//! the operator is down. Two routers run at once without an election, so losing one causes no
//! delay.

mod deploy;
mod follow;
mod run;
mod slice;
#[cfg(test)]
mod tests;
mod view;

pub use deploy::{ROUTER_COMPONENT, deploy, ensure_endpoint_slices, is_foreign_slice};
pub use run::{RouterRunArgs, run};
