//! The result types of a checker: the outcome of a check and its individual findings.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::Workload;

/// The result of one workload's checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Which one.
    pub workload: Workload,
    /// The promises that the history breaks. Of each rule only the first few are kept.
    pub findings: Vec<Finding>,
    /// Why the history proves too little, such as a search that ran out of time, or a planted error that the
    /// checker missed.
    pub gaps: Vec<String>,
    /// What was checked, such as `acknowledged` and `role_change_outages`.
    pub counts: BTreeMap<String, u64>,
}

/// One broken promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The rule's name, such as `epoch-order`.
    pub rule: String,
    /// What happened, in one or two sentences.
    pub text: String,
    /// When it became certain, in nanoseconds of the run.
    pub time: u64,
    /// The indexes of the few lines that prove it.
    pub lines: Vec<u64>,
}
