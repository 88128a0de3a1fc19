//! regent-agent: the sidecar of one instance. Its decisions are `regent_core::agent`; here they are
//! heard, done and told.
//!
//! ```text
//!            link (session, stream)     http (/primary, /replica, ...)
//!                    │                          ▲
//!  peer_probe ───> run ── core::agent::next ──> status
//!                  │   ▲
//!        steps ◄───┘   └── observe, probe, certify
//!          │ engine                │ engine
//!          └──> guard ──> fencer ──> PostgreSQL
//! ```
//! The agent may be restarted at any time: what runs goes on under the fencer, and what was
//! promised lies in `notes`.

mod backups;
mod beat;
mod certificates;
mod children;
mod config;
mod copying;
mod cutover;
mod declared;
mod delay;
mod failed_starts;
mod faults;
mod fences;
#[cfg(test)]
mod formats_tests;
mod groups;
mod guard;
mod hang_up;
mod health;
mod http;
mod lease;
mod leave;
mod link;
mod local;
mod logins;
mod news;
mod notes;
mod outbox;
mod peer_probe;
mod postgres;
mod prepare;
mod probes;
mod refusals;
mod repair;
mod report;
mod rights;
mod role_hook;
mod roster;
mod run;
mod senses;
mod service_settings;
mod settings;
mod silence;
mod site;
mod slots;
mod start;
mod start_error;
mod status;
mod steady;
mod steps;
mod stopping;
mod streams;
mod unnoted;
mod upkeep;

pub use config::{AgentConfig, ConfigError};
pub use notes::Notes;
pub use postgres::adopt::{AdoptError, AdoptOptions, Adoption, adopt};
pub use postgres::backup::{Taken, back_up, backups};
pub use postgres::check::check;
pub use postgres::init::{InitError, InitOptions, init};
pub use postgres::release::{Release, ReleaseError, release};
pub use regent_engine::postgres::Ask;
pub use repair::admit;
pub use start::run;
pub use start_error::StartError;
