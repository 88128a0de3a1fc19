//! What the leader proposes by itself. `decide(view, now) -> Decision`: commands for the log, and a
//! report that says why, and for what was not done, why not.
//!
//! A decision lost or made twice is harmless: `apply` judges every command again from the log alone
//! (C4), and what is kept between ticks a new leader rebuilds from the state. One thing `apply` cannot
//! judge, because it knows no clock: whether the time of a lease is over (C2). For that the decider
//! asks the node's clocks, and nothing else.

mod admissions;
pub mod alerts;
pub mod doctor;
pub mod drills;
pub mod expiry;
pub mod facts;
pub mod failsafe_routes;
pub mod forecast;
pub mod futile_failover;
mod health;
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
pub use facts::LeaderFacts;
pub use roles::RoleDecider;

/// What to propose, and why.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// In this order; each stands alone.
    pub commands: Vec<StateCommand>,
    /// For logs, and for the question why nothing happened.
    pub report: Vec<DecisionLine>,
    /// The services whose resting agents must report at once. The caller tells [`Facts::called`].
    pub services_to_wake: Vec<ServiceName>,
}

/// One line of a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecisionLine {
    /// Whether something was proposed because of this.
    pub acted: bool,
    /// A whole sentence.
    pub text: String,
}

impl Decision {
    fn propose(&mut self, command: StateCommand, text: String) {
        self.commands.push(command);
        self.explain(true, text);
    }

    fn explain(&mut self, acted: bool, text: String) {
        self.report.push(DecisionLine { acted, text });
    }
}

impl fmt::Display for DecisionLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
