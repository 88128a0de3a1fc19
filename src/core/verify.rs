//! A verification compares the data of a primary with that of its standbys, or the two sites of a pair. This
//! file has what the nodes order and what the primary's agent reports.
//!
//! Nothing here may hold the key or a value of a row, because findings go into the log. No role change waits
//! for a verification, and no safety rule rests on one.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Revision, ServiceName};

/// The most differences that a report lists, and the most omissions. Both lists fit into an agent's message.
pub const MAX_LISTED: usize = 32;
/// The longest name or sentence in such a list.
pub const MAX_FINDING_TEXT_BYTES: usize = 256;
/// The most keys that a report names of one difference.
pub const MAX_KEYS: usize = 10;
/// The beginning of the cause of an omission of busy rows. Nodes recognise it, so it must stay.
pub const BUSY_ROWS_PREFIX: &str = "clients wrote rows during each attempt to compare them";

/// How a verification reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct VerifyEffort {
    /// It also checks tables and indexes with `amcheck`.
    #[n(0)]
    pub is_deep: bool,
    /// The most mebibytes a second that it reads from each server; 0: no limit.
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
    /// The instance or the site that differs from the primary, or has the damage.
    #[n(0)]
    pub at: String,
    /// The part of the database.
    #[n(1)]
    pub aspect: DatabaseAspect,
    /// The object, with its database.
    #[n(2)]
    pub object: String,
    /// How it differs.
    #[n(3)]
    pub detail: String,
}

/// A part that was not compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Omission {
    /// The instance or the site.
    #[n(0)]
    pub at: String,
    /// The object or the database; empty: the whole server.
    #[n(1)]
    pub object: String,
    /// The cause, and the way out where there is one.
    #[n(2)]
    pub why: String,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct VerifyFindings {
    /// The tables that were compared.
    #[n(0)]
    pub table_count: u64,
    /// The primary's rows in these tables.
    #[n(1)]
    pub row_count: u64,
    /// The first differences, in the order of their aspects.
    #[n(2)]
    pub differences: Vec<Difference>,
    /// All differences, also those beyond the list.
    #[n(3)]
    pub difference_count: u64,
    /// The first omissions.
    #[n(4)]
    pub omissions: Vec<Omission>,
    /// All omissions, also those beyond the list.
    #[n(5)]
    pub omission_count: u64,
    /// The rows that clients changed during each attempt to compare them. Their tables are omissions.
    #[n(6)]
    pub busy_row_count: u64,
    /// The delayed standbys. They are behind on purpose, so they are neither compared nor omissions.
    #[n(7)]
    pub delayed: Vec<String>,
}

impl VerifyFindings {
    /// Whether this verification has looked at the place of an earlier difference.
    pub fn covers(&self, earlier: &Difference, effort: VerifyEffort) -> bool {
        let hides = |it: &Omission| it.at == earlier.at && earlier.object.starts_with(&it.object);
        (effort.is_deep || earlier.aspect != DatabaseAspect::Damage)
            && self.omission_count == self.omissions.len() as u64
            && !self.omissions.iter().any(hides)
            && !self.delayed.contains(&earlier.at)
    }

    /// Whether this verification has found the place of an earlier difference equal. `source` names the
    /// server with which it compared the others.
    pub fn rules_out(&self, earlier: &Difference, effort: VerifyEffort, source: &str) -> bool {
        // A copy that has become the source may still differ from each server that is left out.
        let is_source = earlier.at == source && earlier.aspect != DatabaseAspect::Damage;
        let hides = |it: &Omission| is_source && earlier.object.starts_with(&it.object);
        self.covers(earlier, effort)
            && self.difference_count <= self.differences.len() as u64
            && !self.omissions.iter().any(hides)
    }

    /// An agent of 0.2.0 counts busy rows, and names no table. They become an omission beyond the list, which
    /// keeps each known difference.
    #[must_use]
    pub fn with_busy_rows_omitted(mut self) -> Self {
        let are_left_out = self.omission_count > self.omissions.len() as u64
            || self.omissions.iter().any(|it| it.why.starts_with(BUSY_ROWS_PREFIX));
        if self.busy_row_count > 0 && !are_left_out {
            self.omission_count += 1;
        }
        self
    }
}

/// What the primary's agent is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyOrder {
    /// The revision that began the verification.
    pub id: Revision,
    /// The agent's own service, or the pair of which that service is the first site.
    pub subject: ServiceName,
    /// How it reads.
    pub effort: VerifyEffort,
    /// The parameters that the declaration gives to single instances. They may differ.
    pub per_instance_parameters: Vec<String>,
    /// The second site of the pair; empty: the subject is a service.
    pub other_site: String,
}

/// How far a verification is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum VerifyProgress {
    /// It goes on.
    #[n(0)]
    Progress(#[n(0)] String),
    /// It is done.
    #[n(1)]
    Done(#[n(0)] VerifyFindings),
    /// It cannot go on, for this reason.
    #[n(2)]
    Failed(#[n(0)] String),
}

/// What the primary's agent reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyReport {
    /// The verification.
    pub id: Revision,
    /// As in its order.
    pub subject: ServiceName,
    /// How far it is.
    pub progress: VerifyProgress,
}
