//! regent-verbs: the verbs that only ask the cluster. `regent-cli` re-exports them.
//!
//! This crate never uses node, agent or engine, so that a change of those does not compile it again.

pub mod command;
pub mod declare;
pub mod follow;
pub mod instant;
pub mod level;

use regent_cli_base::{audit, connect, context, duration, error, private_file, render};
