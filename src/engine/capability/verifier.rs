//! The capability to verify that a primary's copies contain the same data as the primary.

use async_trait::async_trait;
use regent_core::verify::{VerifyEffort, VerifyFindings};

use super::ProgressCallback;
use crate::error::SqlError;
use crate::orders::CopySourceServer;

/// The copies with which a primary is compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyTargets {
    /// The standbys of the primary's service.
    Standbys {
        /// The primary's own name.
        primary: String,
        /// Each standby with its name.
        standbys: Vec<(String, CopySourceServer)>,
        /// The parameters that may differ between the instances.
        own_parameters: Vec<String>,
    },
    /// The other half (site) of the primary's active-active pair.
    Site {
        /// The names of the primary's site and of the other site.
        names: [String; 2],
        /// The other site's primary.
        other: CopySourceServer,
        /// The pair's database.
        database: String,
    },
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComparisonOutcome {
    /// The findings, which may be stored in the Raft log.
    pub findings: VerifyFindings,
    /// For each listed difference, the keys of the first affected rows. They are application data,
    /// so they stay out of the Raft log.
    pub keys: Vec<Vec<String>>,
}

/// Compares a primary with its copies, while clients write.
#[async_trait]
pub trait DataVerifier: Send + Sync {
    /// Runs one comparison. A part that cannot be read is reported as an omission instead of an
    /// error.
    ///
    /// # Errors
    /// The primary itself does not respond.
    async fn verify(
        &self,
        against: &VerifyTargets,
        effort: VerifyEffort,
        progress: ProgressCallback<'_>,
    ) -> Result<ComparisonOutcome, SqlError>;
}
