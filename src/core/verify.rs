//! The instructions and reports of a verification, which compares the data of a primary with that
//! of its standbys, or the data of the two halves (sites) of an active-active pair.
//!
//! These types must never contain a row's key or values, because findings are stored in the Raft
//! log. No role change waits for a verification, and no safety rule depends on one.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};

/// Maximum number of differences that a report lists, and likewise of omissions. Both lists then
/// fit into an agent's message.
pub const MAX_LISTED_FINDINGS: usize = 32;
/// Maximum length of a name or sentence in a listed difference or omission.
pub const MAX_FINDING_TEXT_BYTES: usize = 256;
/// Maximum number of keys reported for one difference.
pub const MAX_KEYS_PER_DIFFERENCE: usize = 10;
/// The prefix of an omission's reason when rows kept changing during the comparison. Coordinators
/// match this text, so it must not change.
pub const BUSY_ROWS_REASON_PREFIX: &str = "clients wrote rows during each attempt to compare them";

/// How thoroughly and how fast a verification reads the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct VerifyEffort {
    /// True if tables and indexes are also checked with `amcheck`.
    #[n(0)]
    pub is_deep: bool,
    /// Maximum read rate per server in MiB/s, or 0 for no limit.
    #[n(1)]
    pub max_mib_s: u32,
}

/// The part of a database in which a difference lies.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum DatabaseAspect {
    /// The rows of a table.
    #[n(0)]
    Rows,
    /// A damaged table or index on one server.
    #[n(1)]
    Damage,
    /// The definition of an object.
    #[n(2)]
    Schema,
    /// A role, or its memberships.
    #[n(3)]
    Roles,
    /// The owner of an object, or the privileges on it.
    #[n(4)]
    Rights,
    /// A setting of the server, a database or a role.
    #[n(5)]
    Settings,
    /// The definition or the value of a sequence.
    #[n(6)]
    Sequences,
    /// Large objects.
    #[n(7)]
    LargeObjects,
}

worded!(DatabaseAspect {
    Rows = "rows",
    Damage = "damage",
    Schema = "schema",
    Roles = "roles",
    Rights = "rights",
    Settings = "settings",
    Sequences = "sequences",
    LargeObjects = "large_objects",
});

/// One object that is not the same on two servers, or is damaged on one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Difference {
    /// The instance, or half of an active-active pair, that differs from the primary or is damaged.
    #[n(0)]
    pub at: String,
    #[n(1)]
    pub aspect: DatabaseAspect,
    /// The name of the object, including its database.
    #[n(2)]
    pub object: String,
    /// How the object differs.
    #[n(3)]
    pub detail: String,
}

/// A part of the data that a verification could not compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct VerificationOmission {
    /// The instance, or half of an active-active pair, on which the data was skipped.
    #[n(0)]
    pub at: String,
    /// The skipped object or database. Empty if the whole server was skipped.
    #[n(1)]
    pub object: String,
    /// Why the data was skipped, and the fix if there is one.
    #[n(2)]
    pub why: String,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct VerifyFindings {
    /// Number of tables that were compared.
    #[n(0)]
    pub table_count: u64,
    /// Number of rows that the primary has in the compared tables.
    #[n(1)]
    pub row_count: u64,
    /// The first differences, sorted by aspect.
    #[n(2)]
    pub differences: Vec<Difference>,
    /// Total number of differences, including those not listed.
    #[n(3)]
    pub difference_count: u64,
    /// The first of the parts that could not be compared.
    #[n(4)]
    pub omissions: Vec<VerificationOmission>,
    /// Total number of omissions, including those not listed.
    #[n(5)]
    pub omission_count: u64,
    /// Number of rows that clients changed during every attempt to compare them. Their tables are
    /// reported as omissions.
    #[n(6)]
    pub busy_row_count: u64,
    /// The delayed standbys. They are behind on purpose, so they are neither compared nor omissions.
    #[n(7)]
    pub delayed: Vec<String>,
}

impl VerifyFindings {
    /// True if this verification examined the object in which an earlier one found a difference.
    pub fn examined_object_of(&self, earlier: &Difference, effort: VerifyEffort) -> bool {
        let hides = |it: &VerificationOmission| {
            it.at == earlier.at && earlier.object.starts_with(&it.object)
        };
        (effort.is_deep || earlier.aspect != DatabaseAspect::Damage)
            && self.omission_count == self.omissions.len() as u64
            && !self.omissions.iter().any(hides)
            && !self.delayed.contains(&earlier.at)
    }

    /// True if this verification examined the object of an earlier difference thoroughly enough to
    /// rule the difference out. `source` is the server with which it compared the others.
    pub fn rules_out_difference(
        &self,
        earlier: &Difference,
        effort: VerifyEffort,
        source: &str,
    ) -> bool {
        // A copy that has become the source may still differ from each server that is left out.
        let is_source = earlier.at == source && earlier.aspect != DatabaseAspect::Damage;
        let hides = |it: &VerificationOmission| is_source && earlier.object.starts_with(&it.object);
        self.examined_object_of(earlier, effort)
            && self.difference_count <= self.differences.len() as u64
            && !self.omissions.iter().any(hides)
    }

    /// Adds an unlisted omission for rows that kept changing, if no omission accounts for them.
    /// Agents of version 0.2.0 count such rows without naming their tables. The unlisted omission
    /// prevents known differences from being cleared.
    #[must_use]
    pub fn with_busy_rows_omitted(mut self) -> Self {
        let are_left_out = self.omission_count > self.omissions.len() as u64
            || self.omissions.iter().any(|it| it.why.starts_with(BUSY_ROWS_REASON_PREFIX));
        if self.busy_row_count > 0 && !are_left_out {
            self.omission_count += 1;
        }
        self
    }
}

/// The instruction to the primary's agent to run a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyInstruction {
    /// The revision that began the verification.
    pub id: Revision,
    /// The agent's own service, or the active-active pair of which that service is the first half.
    pub subject: ServiceName,
    pub effort: VerifyEffort,
    /// The PostgreSQL parameters that the declaration sets per instance, and that may therefore
    /// differ.
    pub per_instance_parameters: Vec<String>,
    /// The second half of the active-active pair. Empty if the subject is a single service.
    pub other_site: String,
}

/// The progress or result of a verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum VerifyProgress {
    /// The verification is still running. The text describes its progress.
    #[n(0)]
    Progress(#[n(0)] String),
    #[n(1)]
    Done(#[n(0)] VerifyFindings),
    /// The verification has failed for this reason.
    #[n(2)]
    Failed(#[n(0)] String),
}

/// A report on a verification from the primary's agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyReport {
    /// The revision that began the verification.
    pub id: Revision,
    /// The service or active-active pair that is being verified.
    pub subject: ServiceName,
    pub progress: VerifyProgress,
}
