//! The guarantees that Regent gave during a run, as stored in `promises.json`. They are the only
//! information that the checkers take from Regent.

use serde::{Deserialize, Serialize};

use crate::history::Epoch;

/// The bounds that were declared or shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Promises {
    /// How long a lease of a primary lasts.
    pub ttl_ms: u64,
    /// By how much the clocks of two clients may differ. It widens each operation at both ends.
    pub clock_error_ns: u64,
    /// The sum of all accounts of `bank`.
    pub bank_total: i64,
    /// The instances that the policy allows as primary. Empty: all.
    pub may_lead: Vec<String>,
    /// Clocks ran beyond the assumption A1. Overlaps of leases and late routes are then counted, and are
    /// no violation.
    pub beyond_clocks: bool,
    /// Each decision that the product showed, oldest first.
    pub grants: Vec<Grant>,
}

/// A decision that gave the right to write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    /// The service or the partition.
    pub scope: String,
    /// Its epoch.
    pub epoch: Epoch,
    /// The instances that may write under it: the new primary, or the instances of a partition's site.
    pub instances: Vec<String>,
    /// It was not granted before this time of the run.
    pub not_before_ns: u64,
    /// It was shown at this time of the run, with the claim that no earlier holder acknowledges any more.
    pub shown_ns: Option<u64>,
    /// The span of acknowledged writes that it may lose. `None`: it promises to lose nothing.
    pub loss_ms: Option<u64>,
}
