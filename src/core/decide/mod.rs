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
pub mod forecast;
mod health;
pub mod held_routes;
mod losses;
pub mod moves;
pub mod outages;
pub mod pairs;
pub mod pointless;
mod replay;
pub mod roles;
pub mod schedule;
mod streams;
pub mod summary;
pub mod verify;
mod view;
pub mod voters;

use std::fmt;

use crate::command::Command;
use crate::id::ServiceName;

pub use expiry::Expiry;
pub use facts::Facts;
pub use roles::Roles;

/// What to propose, and why.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// In this order; each stands alone.
    pub commands: Vec<Command>,
    /// For logs, and for the question why nothing happened.
    pub report: Vec<Line>,
    /// The services whose resting agents must report at once. The caller tells [`Facts::called`].
    pub calls: Vec<ServiceName>,
}

/// One line of a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// Whether something was proposed because of this.
    pub acted: bool,
    /// A whole sentence.
    pub text: String,
}

impl Decision {
    fn propose(&mut self, command: Command, text: String) {
        self.commands.push(command);
        self.say(true, text);
    }

    fn say(&mut self, acted: bool, text: String) {
        self.report.push(Line { acted, text });
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
