//! Where a staged copy lies, and the programs that run on it.

use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::Programs;

/// A cluster beside the data directory, with the programs of its version.
pub(crate) struct StagedCopy {
    pub(crate) options: PostgresOptions,
    pub(crate) programs: Programs,
}
