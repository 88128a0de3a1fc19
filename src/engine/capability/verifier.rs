//! The comparison of a primary with its copies.

use async_trait::async_trait;
use regent_core::verify::{VerifyEffort, VerifyFindings};

use super::ProgressCallback;
use crate::error::SqlError;
use crate::orders::SourceServer;

/// The copies of a primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyTargets {
    /// The standbys of its service.
    Standbys {
        /// The primary's own name.
        primary: String,
        /// Each standby with its name.
        standbys: Vec<(String, SourceServer)>,
        /// The parameters that may differ between the instances.
        own_parameters: Vec<String>,
    },
    /// The other site of its pair.
    Site {
        /// The names of its own site and of the other one.
        names: [String; 2],
        /// The other site's primary.
        other: SourceServer,
        /// The pair's database.
        database: String,
    },
}

/// The result of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComparisonOutcome {
    /// The part that may go into the log.
    pub findings: VerifyFindings,
    /// For each listed difference, the first keys of its rows. They are data of the application.
    pub keys: Vec<Vec<String>>,
}

/// Compares a primary with its copies, while clients write.
#[async_trait]
pub trait Verifier: Send + Sync {
    /// Runs one comparison. A part that cannot be read is an omission, and no error.
    ///
    /// # Errors
    /// When the primary itself does not answer.
    async fn verify(
        &self,
        against: &VerifyTargets,
        effort: VerifyEffort,
        progress: ProgressCallback<'_>,
    ) -> Result<ComparisonOutcome, SqlError>;
}
