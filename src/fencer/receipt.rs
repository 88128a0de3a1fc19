//! The stop record: a file in which the fencer records that all managed processes have exited, and
//! why.
//!
//! The record outlives the fencer, so that a later agent can learn how the server stopped, as the
//! agent takeover rule (E2) requires. Under the durable fencer record rule (F3), the record is
//! written completely and fsynced before any agent is notified. Otherwise an agent could act on a
//! stop of which no evidence remains after a crash.

use std::path::Path;

use regent_core::id::{Epoch, Nonce, RenewalNumber};
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::time::ClockReading;
use serde::{Deserialize, Serialize};

use crate::two_slot;
use crate::wire::{ProcessContainment, StopMode};

/// Name of the file in the state directory that holds the last stop record.
pub const STOP_RECORD_FILE: &str = "receipt";

/// The exit code or fatal signal of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramExit {
    /// The process exited with this exit code.
    Code(i32),
    /// The process was killed by the signal with this number.
    Signal(i32),
}

/// The reason why all managed processes were terminated. If several reasons apply, `Deadline` takes
/// precedence, because a restarted fencer must know that the lease expired and cannot be used
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationReason {
    /// The lease deadline expired.
    Deadline,
    /// A stop was requested with this mode, normally by the agent.
    Stop(StopMode),
    /// The managed program exited without a stop request.
    PostmasterExit,
    /// The fencer itself was killed or died, so another process wrote this record. On a host, the
    /// agent writes it, for example after killing the namespace through the pidfd of PID 1. In a
    /// container, the next fencer writes it.
    NamespaceKilled,
}

/// The evidence for a stop record's claim that no managed process is still running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationProof {
    /// Conclusive evidence: PID 1 found no other process in its PID namespace, or PID 1 is known to
    /// have exited, which kills the whole namespace.
    Namespace,
    /// Inconclusive evidence. Either there was no PID namespace and a search merely found no
    /// remaining descendants, or a fencer in a container could not prove that its predecessor has
    /// exited.
    Weak,
    /// A process could not be killed in time, so the fencer's init process (PID 1) exited to make
    /// the kernel destroy the namespace. The record is valid only after that exit has been observed
    /// with `client::await_fencer_exit`.
    EndOfInit,
}

/// A durable record that all processes started by the fencer have exited, with the reason, the
/// evidence and the timing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRecord {
    /// Sequence number of this record in its state directory. It starts at 1 and increases by 1
    /// with each record.
    pub sequence: u64,
    /// The kernel's boot id. The clock readings in this record are meaningful only within that
    /// boot.
    pub boot_id: String,
    /// Random identifier of the fencer process that this record is about.
    pub fencer: Nonce,
    /// The highest lease epoch that the fencer is known to have accepted.
    pub epoch: Epoch,
    /// The highest renewal number that the fencer is known to have accepted in `epoch`.
    pub number: RenewalNumber,
    /// The reason why the processes were terminated.
    pub reason: TerminationReason,
    /// Exit status of the managed program. `None` if no program was running or its exit was not
    /// observed.
    pub exit: Option<ProgramExit>,
    /// Whether the managed processes were guaranteed to die with the fencer.
    pub protection: ProcessContainment,
    /// The evidence that no managed process is still running.
    pub proof: TerminationProof,
    /// The time at which the managed program was started. `None` if no program was running or the
    /// time is unknown.
    pub started_at: Option<ClockReading>,
    /// The time at which killing the managed processes began.
    pub killed_at: ClockReading,
    /// The time at which no managed process was found to remain.
    pub ended_at: ClockReading,
}

impl StopRecord {
    /// True if this record proves to an agent running in the boot `boot_id` that no managed process
    /// remains.
    ///
    /// A record from another boot proves nothing. It may describe an earlier run of the server, or
    /// this disk may be an image of another machine on which the server is still running.
    pub fn proves_termination(&self, boot_id: &str) -> bool {
        let here = self.boot_id == boot_id || is_rule_disabled(Mutant::ProofOfThisBoot);
        self.proof == TerminationProof::Namespace && here
    }
}

/// The reason why the last stop record could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum StopRecordError {
    /// The file exists but cannot be read, or both copies of the record in it are damaged.
    #[error(
        "cannot read the record of the last server stop (the file `receipt` in the state \
         directory)"
    )]
    Read(#[source] std::io::Error),
    /// The content of the file cannot be parsed as a stop record.
    #[error(
        "the record of the last server stop (the file `receipt` in the state directory) is \
         damaged"
    )]
    Damaged(#[source] serde_json::Error),
}

/// Reads the last stop record from `state_dir`. Returns `None` if no record has been written there.
///
/// # Errors
/// Fails if the file exists but is unreadable or damaged. The caller then cannot know how the last
/// server stopped.
pub fn read_stop_record(state_dir: &Path) -> Result<Option<StopRecord>, StopRecordError> {
    let found = two_slot::read(state_dir, STOP_RECORD_FILE).map_err(StopRecordError::Read)?;
    found.map(|bytes| serde_json::from_slice(&bytes).map_err(StopRecordError::Damaged)).transpose()
}

/// Replaces the stop record in `state_dir`, and returns once the new record is flushed to disk.
pub(crate) fn write(state_dir: &Path, receipt: &StopRecord) -> std::io::Result<()> {
    two_slot::write(state_dir, STOP_RECORD_FILE, &crate::wire::encode_line(receipt))
}
