//! Defines the location of a staged copy and the PostgreSQL programs that run on it.

use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

/// A staged cluster next to the data directory, with the PostgreSQL programs of its version.
pub(crate) struct StagedCopy {
    pub(crate) options: PostgresOptions,
    pub(crate) programs: PostgresPrograms,
}
