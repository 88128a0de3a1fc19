//! The verbs, one file each.

pub mod agent;
mod agent_backup;
pub mod approvals;
pub mod audit;
pub mod backup;
pub mod completions;
pub mod database;
mod declaration;
pub mod deploy;
pub mod drill;
pub mod election;
pub mod evacuate;
pub mod explain;
mod explanation;
mod goal;
pub mod haproxy_sync;
pub mod instances;
pub mod internal;
pub mod members;
pub mod operations;
pub mod partitions;
pub mod pgbouncer_sync;
pub mod pki;
pub mod recover;
pub mod recovery;
pub mod restore;
pub mod role_change;
pub mod routes;
pub mod server;
pub mod services;
pub mod simulate;
pub mod status;
pub mod wait;
pub mod windows;
pub mod work;

pub use regent_lab_cli::{bench, demo, lab, selftest};
