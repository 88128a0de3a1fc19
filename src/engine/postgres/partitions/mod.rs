//! Checks whether a schema is safe to write at both sites (halves) of an active-active pair, and
//! generates the SQL that makes it so (docs/partitions.md).
//!
//! `SchemaCatalog::read` reads the schema in one read-only transaction, and `check` validates it.

mod catalog;
mod keys;
mod report;
mod rules;

pub use catalog::SchemaCatalog;
pub use report::{SchemaFinding, SchemaReport, TableWriteOwnership};
pub(super) use rules::SEARCH_PATH_RULE;
pub use rules::{TableNameError, check};
