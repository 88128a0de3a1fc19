//! `regent driver check`: tests a driver against the contract, with three servers on loopback.
//!
//! It needs no node and no agent, and must never leave a process or a file behind.

mod instance;
mod run;
mod scenario;

pub use instance::TestInstance;
pub use run::{CheckFailure, CheckOptions, ContractCheck, run};
