//! The receipt: what the fencer leaves on disk about an end. A later agent can read it though the
//! fencer is gone (protocol.md E2). It is written whole and fsynced before any agent is told of it.

use std::path::Path;

use regent_core::id::{Epoch, Nonce, RenewalNumber};
use regent_core::mutant::{Mutant, leaves_out};
use regent_core::time::ClockReading;
use serde::{Deserialize, Serialize};

use crate::two_slot;
use crate::wire::{Containment, StopMode};

/// Name of the file in the state directory.
pub const STOP_RECORD_FILE: &str = "receipt";

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramExit {
    /// It ended by itself, with this code.
    Code(i32),
    /// This signal ended it.
    Signal(i32),
}

/// Why everything was ended. When several apply, the deadline wins, since it latches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationReason {
    /// The deadline was reached.
    Deadline,
    /// The agent asked.
    Stop(StopMode),
    /// The program ended by itself.
    PostmasterExit,
    /// The agent ended the namespace through the init's pidfd, and wrote this itself. In a container
    /// the next fencer writes it.
    NamespaceKilled,
}

/// What "nothing runs" rests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminationProof {
    /// Pid 1 saw that its PID namespace has no other process, or the end of that pid 1 was seen.
    Namespace,
    /// No child and no descendant was found, but a namespace would have been sure.
    Weak,
    /// A process could not be killed in time, so the init ended itself. The receipt is true once
    /// the end of that init has been seen ([`crate::client::await_end`]).
    EndOfInit,
}

/// One end of everything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRecord {
    /// Rises by one with each receipt of this state directory; starts at one.
    pub sequence: u64,
    /// Boot of the machine the instants belong to.
    pub boot_id: String,
    /// The run of the fencer.
    pub fencer: Nonce,
    /// Highest epoch it was armed with.
    pub epoch: Epoch,
    /// Highest number in it.
    pub number: RenewalNumber,
    /// Why.
    pub reason: TerminationReason,
    /// How the program ended; `None` if none ran, or if its end was not seen.
    pub exit: Option<ProgramExit>,
    /// What the fencer's own end was worth.
    pub protection: Containment,
    /// What this receipt rests on.
    pub proof: TerminationProof,
    /// When the program was started; `None` if none ran.
    pub started_at: Option<ClockReading>,
    /// When the killing began.
    pub killed_at: ClockReading,
    /// When nothing was left.
    pub ended_at: ClockReading,
}

impl StopRecord {
    /// Whether it proves that nothing is left, to an agent on the machine whose boot this is. What was
    /// seen in another boot is of another run than the last, or of another machine whose disk this is an
    /// image of, and that one may run on.
    pub fn proves_termination(&self, boot_id: &str) -> bool {
        let here = self.boot_id == boot_id || leaves_out(Mutant::ProofOfThisBoot);
        self.proof == TerminationProof::Namespace && here
    }
}

/// Why a receipt could not be read.
#[derive(Debug, thiserror::Error)]
pub enum StopRecordError {
    /// The file is there but cannot be read.
    #[error(
        "cannot read the record of the last server stop (the file `receipt` in the state \
         directory)"
    )]
    Read(#[source] std::io::Error),
    /// It is not a receipt.
    #[error(
        "the record of the last server stop (the file `receipt` in the state directory) is \
         damaged"
    )]
    Damaged(#[source] serde_json::Error),
}

/// The last receipt below `state_dir`; `None` if there never was one.
///
/// # Errors
/// [`ReceiptError`]: a receipt is there and says nothing, so nothing is known.
pub fn read_stop_record(state_dir: &Path) -> Result<Option<StopRecord>, StopRecordError> {
    let found = two_slot::read(state_dir, STOP_RECORD_FILE).map_err(StopRecordError::Read)?;
    found.map(|bytes| serde_json::from_slice(&bytes).map_err(StopRecordError::Damaged)).transpose()
}

/// Puts `receipt` on disk.
pub(crate) fn write(state_dir: &Path, receipt: &StopRecord) -> std::io::Result<()> {
    two_slot::write(state_dir, STOP_RECORD_FILE, &crate::wire::encode_line(receipt))
}
