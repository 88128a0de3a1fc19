//! Tests that run complete coordinators in one process, connected by real mTLS over loopback.
#![allow(clippy::unwrap_used)]

mod agents;
mod audit;
mod carried;
mod cluster;
mod dns;
mod failing_disk;
pub(crate) mod figures;
mod formats;
mod lives;
mod members;
mod poison;
pub(crate) mod rig;
mod routes;
mod services;
mod timing;
mod unfinished;
