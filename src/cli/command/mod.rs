//! The implementations of the `regent` commands, one module per command.

pub mod agent;
mod agent_backup;
pub mod backup;
pub mod completions;
mod config_checks;
pub mod console;
pub mod deploy;
pub mod drill;
pub mod driver;
pub mod internal;
pub mod members;
pub mod partitions;
pub mod recover;
pub mod restore;
pub mod server;

pub use regent_lab_cli::{bench, demo, lab, selftest};
pub use regent_verbs::command::*;
