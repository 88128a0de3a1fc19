//! Whole nodes in one process, over real mTLS on loopback.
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

// These are included by path, because a new dependency in the manifest would change the output of
// `scripts/code-hash`, which identifies the code of published test results.
#[path = "../../../tests/support/files.rs"]
mod files;
#[path = "../../../tests/support/port.rs"]
mod port;
