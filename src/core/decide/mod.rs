//! The decisions that the Raft leader makes automatically. Each decider maps a view of the cluster
//! to a `LeaderDecision`: commands to propose, and a report that explains why it acted or did not.
//!
//! A lost or duplicated decision is harmless, because `apply` validates every command again from
//! the replicated state alone, and a new leader rebuilds the deciders' memory from that state; see
//! for example the logged lease expiry rule (C4). The exception is whether a lease's time has
//! elapsed, because `apply` has no clock. For that the decider relies only on this coordinator's
//! lease timers; see the late coordinator expiry rule (C2).

mod admissions;
pub mod alerts;
mod catalog;
pub mod doctor;
pub mod drills;
pub mod expiry;
pub mod facts;
pub mod failsafe_routes;
pub mod feature_level;
pub mod forecast;
pub mod futile_failover;
mod health;
mod logical_slots;
mod losses;
pub mod moves;
pub mod outages;
pub mod pairs;
mod replay;
pub mod roles;
pub mod schedule;
mod streams;
pub mod summary;
pub mod verify;
mod view;
pub mod voters;

use std::fmt;

use crate::command::StateCommand;
use crate::id::ServiceName;

pub use expiry::ExpiryDecider;
pub use facts::LeaderObservations;
pub use roles::RoleDecider;

/// The commands that the Raft leader should propose, with explanations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeaderDecision {
    /// The commands to propose, in this order. Each is independent of the others.
    pub commands: Vec<StateCommand>,
    /// Explanations for the log output, including why no action was taken.
    pub report: Vec<DecisionExplanation>,
    /// The services whose idle agents must be asked to report immediately. The caller records each
    /// request with [`LeaderObservations::record_wake_call`].
    pub services_to_wake: Vec<ServiceName>,
}

/// One explanation in the report of a `LeaderDecision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecisionExplanation {
    /// True if this line explains a proposed command.
    pub acted: bool,
    /// The explanation, as a complete sentence.
    pub text: String,
}

impl LeaderDecision {
    fn propose(&mut self, command: StateCommand, text: String) {
        self.commands.push(command);
        self.explain(true, text);
    }

    fn explain(&mut self, acted: bool, text: String) {
        self.report.push(DecisionExplanation { acted, text });
    }
}

impl fmt::Display for DecisionExplanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
