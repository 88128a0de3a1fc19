//! Implements `regent driver check`, which tests a driver against the driver contract with three
//! servers on the loopback interface.
//!
//! It needs no coordinator or agent, and must not leave processes or files behind.

mod instance;
mod run;
mod scenario;

pub use instance::TestInstance;
pub use run::{CheckFailure, CheckOptions, ContractCheck, run};
