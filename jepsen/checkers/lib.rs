//! regent-checkers: recorded histories in, a verdict out.
//!
//! No checker reads a socket or the product's state, and this crate uses no crate of Regent. The same
//! files give the same verdict on every machine. Only a search that runs out of time differs: it is a gap.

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
