//! regent-agent: the process that manages one database instance. `regent_core::agent::machine`
//! makes the decisions, and this crate performs the I/O.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! ```text
//!  coordinators, fencer,  ──> events ──> state machine ──> effects ──> coordinators (session, stream)
//!  probes, steps                              │                    ──> fencer ──> PostgreSQL
//!                                             ▼                    ──> steps ──> engine
//!                                    tasks, status, HTTP           ──> agent state file, log
//! ```
//! The agent may be restarted at any time, because the server keeps running under the fencer, and
//! the agent's durable promises are in the agent state file.

mod config;
mod engines;
#[cfg(test)]
mod formats_tests;
mod guard;
mod http;
mod link;
mod local;
mod parent;
mod peer_probe;
mod postgres;
mod report;
mod role_hook;
mod roster;
mod runtime;
mod server;
mod start;
mod start_error;
mod state;
mod status;
mod step_error;
mod ticker;

pub use config::other::{AnyAgentConfig, NonPostgresConfig};
pub use config::{AgentConfig, AgentConfigError};
pub use engines::check as check_engine;
pub use parent::AgentSupervisor;
pub use postgres::adopt::{AdoptError, AdoptOptions, Adoption, adopt};
pub use postgres::backup::{
    BackupOutcome, back_up, claim_archive, list_backups, test_backup_program,
};
pub use postgres::bootstrap::{BootstrapOutcome, init_if_new};
pub use postgres::check::check;
pub use postgres::init::{InitError, InitOptions, init, init_passfile};
pub use postgres::release::{ReleaseError, ReleaseOutcome, release};
pub use postgres::repair::allow_superuser_login;
pub use regent_engine::postgres::Ask;
pub use start::run;
pub use start_error::StartError;
pub use state::file::AgentStateFile;
