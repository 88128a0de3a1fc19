//! regent-checkers computes a verdict from the recorded operation histories of a test run. It reads
//! neither sockets nor Regent's state and depends on no Regent crate, so the same files give the
//! same verdict on every machine. The only exception is a search that times out, which is reported
//! as a gap in the check.

mod append;
mod audit;
mod bank;
mod call;
mod election;
mod epochs;
pub mod export;
pub mod history;
#[cfg(test)]
mod known_tests;
pub mod ledger;
pub mod losses;
mod plant;
pub mod promises;
mod read;
mod routes;
mod run;
mod tally;
pub mod verdict;
mod watch;

pub use append::is_write;
pub use epochs::RoleChanges;
pub use history::{Epoch, Kind, Op, ReadError, Workload};
pub use promises::Promises;
pub use run::check_dir;
pub use verdict::{Check, Finding};
