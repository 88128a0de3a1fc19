//! Whether a schema can be written in two sites, and the statements that make it so (docs/partitions.md).
//!
//! [`Catalog::read`] asks the server, in one read-only transaction. [`check`] judges its answer.

mod catalog;
mod keys;
mod report;
mod rules;

pub use catalog::Catalog;
pub use report::{Finding, Kind, Report};
pub(super) use rules::SEARCH_PATH;
pub use rules::{NameError, check};
