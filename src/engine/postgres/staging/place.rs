//! Where a staged copy lies, and the programs that run on it.

use crate::postgres::options::Options;
use crate::postgres::programs::Programs;

/// A cluster beside the data directory, with the programs of its version.
pub(crate) struct Copy {
    pub(crate) options: Options,
    pub(crate) programs: Programs,
}
