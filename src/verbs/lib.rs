//! The CLI subcommands that only send requests to the coordinators. `regent-cli` re-exports them.
//!
//! This crate does not depend on the coordinator, agent or engine crates, so that changes to those
//! do not recompile it.

pub mod command;
pub mod declare;
pub mod follow;
pub mod instant;
pub mod level;

use regent_cli_base::{audit, connect, context, duration, error, private_file, render};
