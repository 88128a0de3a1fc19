//! regent-checkers: recorded histories in, a verdict out.
//!
//! No checker reads a clock, a socket or the product's state, and this crate uses no crate of Regent. The same
//! files give the same verdict on every machine.

pub mod history;
pub mod promises;
pub mod verdict;

pub use history::{Epoch, Kind, Op, Workload};
pub use promises::Promises;
pub use verdict::{Check, Finding};
