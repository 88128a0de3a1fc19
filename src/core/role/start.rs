//! What an agent reports to the coordinators when it starts.
//!
//! Under the start validation rule (B4), the agent starts no server until the replicated state
//! machine has checked this report. A start counter that differs from the Raft log's reveals that
//! the disk was rolled back, so the instance may have lost commits that it acknowledged. See the
//! start counter rule (B3) and docs/adr/0010.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::order::DirectiveNumber;
use super::position::Position;
use crate::id::{Epoch, Nonce, SessionId};

/// The report that an agent sends to the coordinators when it starts, and again with each new
/// session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AgentStartReport {
    /// The agent's session, which must have been opened by the same authenticated identity.
    #[n(0)]
    pub session: SessionId,
    /// Random id of this start of the agent. It is fsynced to disk before it is first sent.
    #[n(1)]
    pub nonce: Nonce,
    /// The number of starts that the coordinators have accepted, as recorded on the agent's disk. 0
    /// if they have never accepted one.
    #[n(2)]
    pub boot: u64,
    /// Identifies the disk on which the start counter is stored.
    #[n(3)]
    pub disk: u64,
    /// The number of the newest desired role that the agent has accepted. The agent refuses lower
    /// numbers.
    #[n(4)]
    pub seen: DirectiveNumber,
    /// The identity of the instance's data. `None` if there is no data directory yet.
    #[n(5)]
    pub data: Option<DataDirectoryIdentity>,
    /// Whether the fencer can guarantee that the server dies with it.
    #[n(6)]
    pub fencer: FencerGuarantee,
    /// Identifies the run of the fencer process, which obeys this start of the agent and no earlier
    /// one. 0 if unknown.
    #[n(7)]
    pub run: Nonce,
}

/// Identifies the contents of a data directory, and how far its WAL extends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DataDirectoryIdentity {
    /// PostgreSQL's system identifier, which is the same for all instances of a service.
    #[n(0)]
    pub system: u64,
    /// The generation of the data directory, which changes at each clone or rewind.
    #[n(1)]
    pub generation: u64,
    /// The highest epoch that the agent has stored or found in the WAL.
    #[n(2)]
    pub epoch: Epoch,
    /// The end of the flushed WAL. `None` means that it is unknown, not that the WAL is empty.
    #[n(3)]
    pub position: Option<Position>,
    /// True if the server, running or stopped, is not in recovery. It is then a primary or a former
    /// primary.
    #[n(4)]
    pub out_of_recovery: bool,
}

/// Whether PostgreSQL is guaranteed to die with its fencer, under the process containment rule
/// (E1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum FencerGuarantee {
    /// PostgreSQL cannot outlive the fencer, because the kernel kills it together with the PID
    /// namespace or the cgroup.
    #[n(0)]
    Armed,
    /// PostgreSQL could outlive the fencer. Lease expiry then does not prove that it has stopped,
    /// so an approval must take the place of that proof.
    #[default]
    #[n(1)]
    Weak,
}

worded!(FencerGuarantee { Armed = "armed", Weak = "weak" });
