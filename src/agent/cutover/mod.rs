//! The link between the agent's loop and the worker of cutovers (protocol.md R). The machine takes the order
//! and halts the instance. [`work`] does the stages beside the loop.

pub(crate) mod work;

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::Halt;
use regent_core::agent::machine::Event;
use regent_core::agent::messages::Instruction;
use regent_core::cutover::{CutoverOrder, Said, Stage};
use regent_core::id::Revision;
use regent_core::role::observe::Run;
use regent_engine::{Differences, Source};
use tokio::sync::watch;

use crate::start_error::StartError;

/// What the worker needs to know.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Situation {
    /// A node has spoken.
    pub is_told: bool,
    pub order: Option<CutoverOrder>,
    /// The builder's copy, and the delayed standby.
    pub builder: Option<Source>,
    pub delayed: Option<Source>,
    /// The builder's own server, unless this instance is the builder.
    pub builders_server: Option<Source>,
    /// What verifications have found.
    pub differences: Differences,
    /// The halt that is in force.
    pub halted: Halt,
    /// What the instance's server is, if it serves or streams.
    pub serves_as: Option<Run>,
}

/// What an instruction says about the findings of verifications.
pub(crate) fn differences(told: &Instruction) -> Differences {
    Differences {
        are_known: told.has_differences,
        backups_suspect_until: told.backups_suspect_until,
    }
}

/// What the worker has to say.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub report: Option<(Revision, Stage, Said)>,
    /// The logical upgrade whose copy needs the primary no more.
    pub drained: Revision,
    /// The data directory is another one than the agent has started with.
    pub has_swapped: bool,
}

/// The loop's side.
pub(crate) struct Cutovers {
    pub situation: watch::Sender<Situation>,
    pub outcome: Arc<Mutex<Outcome>>,
}

impl Cutovers {
    /// The worker's news. After a swap the agent must start again.
    pub fn news(&self) -> Result<Event, StartError> {
        let outcome = self.outcome.lock();
        match outcome.has_swapped {
            true => Err(StartError::DataReplaced),
            false => Ok(Event::CutoverWorked {
                drained: outcome.drained,
                report: outcome.report.clone(),
            }),
        }
    }
}
