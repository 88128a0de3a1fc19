//! regent-agent: the process that manages one database instance. `regent_core::agent::machine`
//! makes the decisions, and this crate performs the I/O.
//!
//! ```text
//!  coordinators, fencer,  ──> events ──> state machine ──> effects ──> coordinators (session, stream)
//!  probes, steps                              │                    ──> fencer ──> PostgreSQL
//!                                             ▼                    ──> steps ──> engine
//!                                    tasks, status, HTTP           ──> agent state file, log
//! ```
//! The agent may be restarted at any time, because the server keeps running under the fencer, and
//! the agent's durable promises are in the agent state file.

mod backups;
mod certificates;
mod children;
mod clone_progress;
mod cloning;
mod config;
mod cutover;
mod data_size;
mod declared;
mod delay;
mod effects;
mod engines;
mod events;
mod external_primary;
mod failed_starts;
mod fence_timing;
mod fencer_timeout;
#[cfg(test)]
mod formats_tests;
mod guard;
mod hang_up;
mod health;
mod host_rules;
mod http;
mod link;
mod local;
mod logins;
mod notices;
mod owner;
mod parent;
mod peer_logins;
mod peer_probe;
mod pod_fencer;
mod postgres;
mod postmaster;
mod prepare;
mod probes;
mod refusals;
mod rejoin;
mod relays;
mod reload;
mod repair;
mod report;
mod retention;
mod role_hook;
mod roster;
mod run;
mod runtime;
mod server;
mod service_settings;
mod settings;
mod site;
mod slots;
mod start;
mod start_error;
mod state_file;
mod status;
mod step_error;
mod steps;
mod stop_monitor;
mod stopping;
mod streams;
mod task_inputs;
mod tasks;
mod ticker;
mod verify;
mod volume;

pub use config::other::{AgentFile, NonPostgresConfig};
pub use config::{AgentConfig, AgentConfigError};
pub use engines::check as check_engine;
pub use parent::AgentSupervisor;
pub use postgres::adopt::{AdoptError, AdoptOptions, Adoption, adopt};
pub use postgres::backup::{
    BackupOutcome, back_up, backups, claim_archive, listing, test_backup_program,
};
pub use postgres::bootstrap::{BootstrapOutcome, init_if_new};
pub use postgres::check::check;
pub use postgres::init::{InitError, InitOptions, init, init_passfile};
pub use postgres::release::{ReleaseError, ReleaseOutcome, release};
pub use regent_engine::postgres::Ask;
pub use repair::admit;
pub use start::run;
pub use start_error::StartError;
pub use state_file::AgentStateFile;
