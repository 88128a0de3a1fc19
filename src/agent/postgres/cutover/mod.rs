//! Connects the agent's main loop with the cutover worker. A cutover replaces a service's data, for
//! a restore or a major upgrade. The state machine accepts the command and halts the instance, and
//! [`work`] runs each phase in the background.

pub(crate) mod work;

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::agent::HaltLevel;
use regent_core::agent::machine::AgentEvent;
use regent_core::agent::messages::Instruction;
use regent_core::cutover::{CutoverOrder, CutoverPhase, CutoverPhaseStatus};
use regent_core::id::Revision;
use regent_core::role::observe::ServerRunState;
use regent_engine::{CopySourceServer, KnownDataDifferences};
use tokio::sync::watch;

use crate::start_error::StartError;

/// The main loop's input to the cutover worker.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CutoverInput {
    /// True once the agent has received an instruction from a coordinator.
    pub has_instruction: bool,
    pub order: Option<CutoverOrder>,
    /// Address of the staged copy on the builder, which is the instance that builds the new data.
    pub builder: Option<CopySourceServer>,
    pub delayed: Option<CopySourceServer>,
    /// Address of the builder's regular server. `None` if this instance is the builder.
    pub builders_server: Option<CopySourceServer>,
    /// The data differences that verifications have found.
    pub differences: KnownDataDifferences,
    /// How far the instance is currently halted for the cutover.
    pub halted: HaltLevel,
    /// The server's role, if it is serving or streaming.
    pub serves_as: Option<ServerRunState>,
}

/// Extracts the findings of data verifications from an instruction.
pub(crate) fn differences(instruction: &Instruction) -> KnownDataDifferences {
    KnownDataDifferences {
        are_known: instruction.has_differences,
        backups_suspect_until: instruction.backups_suspect_until,
    }
}

/// The cutover worker's latest results, which the main loop reads.
#[derive(Debug, Default)]
pub(crate) struct CutoverWorkerOutcome {
    pub report: Option<(Revision, CutoverPhase, CutoverPhaseStatus)>,
    /// The id of the logical upgrade whose staged copy no longer needs the primary.
    pub drained_upgrade: Revision,
    /// True if the data directory has been replaced since the agent started.
    pub has_swapped: bool,
}

/// The main loop's handle to the cutover worker.
pub(crate) struct CutoverHandle {
    pub input: watch::Sender<CutoverInput>,
    pub outcome: Arc<Mutex<CutoverWorkerOutcome>>,
}

impl CutoverHandle {
    /// Converts the worker's latest results to an event. After a data swap it returns an error,
    /// because the agent must restart.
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
