//! Runs a lab: a complete Regent cluster on the local machine, for manual trials, tests and fault
//! injection.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! `up` creates the certificates, configuration files and processes in one directory, and records
//! them in `<dir>/lab.json`. Later commands (`status`, `heal`, `down`) work from that file alone.
//! The lab never kills a process that it did not start, because [`process::Process`] identifies a
//! process by more than its pid.
//!
//! - [`cluster`]: creates, repairs and removes a lab.
//! - [`layout`] and [`config`]: the files on disk, and each coordinator's configuration.
//! - [`network`] and [`regions`]: links that can be cut, and the latency between regions.
//! - [`databases`]: PostgreSQL instances and their agents.
//! - [`writer`]: a test client that tracks which writes were acknowledged.
//! - [`simulated`]: simulated instances without a database, for testing routers and large fleets.
//! - [`observe`]: the current state of the lab.
//! - [`process`], [`ports`] and [`spawn`]: local processes and ports.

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
    HealReport, LabError, LabPlan, down, heal, restart_coordinator, signal_coordinator, up,
    up_with_databases, wait_ready,
};
pub use layout::{Lab, LabCoordinator, LabRaftProfile, MachineLauncher};
pub use observe::{LabCoordinatorConnections, LabStatus, inspect_coordinators, inspect_lab};
