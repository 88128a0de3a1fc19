//! Tests that run real driver processes. They need `python3` and `redis-server`, and also use
//! `valkey-server` if it is on `PATH`.

#![allow(clippy::unwrap_used)]

mod check;
mod rig;
mod supervision;
mod valkey;
