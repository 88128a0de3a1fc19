//! The link between the agent's loop and the worker of cutovers (protocol.md R). The machine takes the order
//! and halts the instance. [`work`] does the stages beside the loop.

pub(crate) mod work;

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::HaltLevel;
use regent_core::agent::machine::AgentEvent;
use regent_core::agent::messages::Instruction;
use regent_core::cutover::{CutoverOrder, CutoverPhase, CutoverPhaseStatus};
use regent_core::id::Revision;
use regent_core::role::observe::ServerRunState;
use regent_engine::{KnownDifferences, SourceServer};
use tokio::sync::watch;

use crate::start_error::StartError;

/// What the worker needs to know.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CutoverInput {
    /// A node has spoken.
    pub has_instruction: bool,
    pub order: Option<CutoverOrder>,
    /// The builder's copy, and the delayed standby.
    pub builder: Option<SourceServer>,
    pub delayed: Option<SourceServer>,
    /// The builder's own server, unless this instance is the builder.
    pub builders_server: Option<SourceServer>,
    /// What verifications have found.
    pub differences: KnownDifferences,
    /// The halt that is in force.
    pub halted: HaltLevel,
    /// What the instance's server is, if it serves or streams.
    pub serves_as: Option<ServerRunState>,
}

/// What an instruction says about the findings of verifications.
pub(crate) fn differences(instruction: &Instruction) -> KnownDifferences {
    KnownDifferences {
        are_known: instruction.has_differences,
        backups_suspect_until: instruction.backups_suspect_until,
    }
}

/// What the worker has to say.
#[derive(Debug, Default)]
pub(crate) struct CutoverWorkerOutcome {
    pub report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    /// The logical upgrade whose copy needs the primary no more.
    pub drained_upgrade: Revision,
    /// The data directory is another one than the agent has started with.
    pub has_swapped: bool,
}

/// The loop's side.
pub(crate) struct CutoverHandle {
    pub input: watch::Sender<CutoverInput>,
    pub outcome: Arc<Mutex<CutoverWorkerOutcome>>,
}

impl CutoverHandle {
    /// The worker's news. After a swap the agent must start again.
    pub fn latest_event(&self) -> Result<AgentEvent, StartError> {
        let outcome = self.outcome.lock();
        match outcome.has_swapped {
            true => Err(StartError::DataReplaced),
            false => Ok(AgentEvent::CutoverWorked {
                drained: outcome.drained_upgrade,
                report: outcome.report.clone(),
            }),
        }
    }
}
