//! Whether a schema can be written in two sites, and the statements that make it so (docs/partitions.md).
//!
//! [`Catalog::read`] asks the server, in one read-only transaction. [`check`] judges its answer.

mod catalog;
mod keys;
mod report;
mod rules;

pub use catalog::SchemaCatalog;
pub use report::{SchemaFinding, SchemaReport, TableKind};
pub(super) use rules::SEARCH_PATH_RULE;
pub use rules::{TableNameError, check};
