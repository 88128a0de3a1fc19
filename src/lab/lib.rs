//! regent-lab: a whole cluster on this machine, for people, tests and fault injection alike.
//!
//! `up` makes certificates, configurations and processes in one directory; everything about them
//! is in `<dir>/lab.json`, so that any later call (`status`, `heal`, `down`), by any process, works
//! from that file alone. The lab never ends a process it did not start: [`process::Process`] names
//! a process for ever, not only by its pid.
//!
//! - [`cluster`]: up, heal, down. [`layout`]: what is kept on disk. [`config`]: a node's file.
//! - [`network`]: links between its machines that can be cut. [`regions`]: how far these are apart.
//! - [`databases`]: PostgreSQL instances with their agents. [`writer`]: a client that writes into
//!   them and knows which rows were acknowledged.
//! - [`played`]: instances without a database, for routers and for fleets.
//! - [`observe`]: what is running now. [`process`], [`ports`], [`spawn`]: of this machine.

pub mod cluster;
pub mod config;
pub mod databases;
pub mod layout;
pub mod network;
pub mod observe;
pub mod ports;
pub mod process;
pub mod regions;
pub mod simulated;
pub mod spawn;
pub mod writer;

pub use cluster::{
    HealReport, LabError, LabPlan, down, heal, restart, signal, up, up_with_databases, wait_ready,
};
pub use layout::{Lab, LabNode, Launcher, Profile};
pub use observe::{Connections, LabStatus, inspect_coordinators, inspect_lab};
