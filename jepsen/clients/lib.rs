//! regent-clients contains the workloads of the fault injection suite and of `regent selftest`, one
//! per file. A client only records its requests and responses, and checks nothing. If it cannot
//! know whether an operation took effect, it records `info`.

pub mod append;
pub mod bank;
pub mod changes;
pub mod crew;
pub mod election;
pub mod journal;
pub mod lease;
pub mod resource;
pub mod routes;
pub mod sql;
pub mod valkey;

pub use crew::{Crew, Running};
pub use journal::{Clock, Journal};
