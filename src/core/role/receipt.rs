//! Fence acknowledgements: an instance's statement, during a failover or switchover, that it has
//! stopped or has detached from the old primary.
//!
//! The coordinators use these statements to prove that the old primary can no longer commit, and
//! that the candidate has all acknowledged WAL. Under the durable fence acknowledgement rule (D1),
//! the agent fsyncs each one before sending it. Otherwise a standby could restart, forget its
//! promise and reconnect, and the old primary could complete a commit that the new primary lacks.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::position::Position;
use crate::id::{InstanceName, Nonce, Revision};
use crate::reason::fields_as_text;

/// What an instance states in a fence acknowledgement. For the same fence, a later variant is a
/// stronger statement than an earlier one.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum FenceAckKind {
    /// The standby has no WAL receiver and no upstream configured on disk, so it acknowledges no
    /// commits for any primary.
    #[n(0)]
    Detached,
    /// The standby has detached, and has flushed and replayed all WAL that it received, so its
    /// position is final.
    #[n(1)]
    Recruited,
    /// No process is running on the data directory, which is configured to reject clients.
    #[n(2)]
    Stopped,
    /// The primary shut down cleanly for a switchover. Its position is the end of the shutdown
    /// checkpoint record.
    #[n(3)]
    Resigned,
}

worded!(FenceAckKind {
    Detached = "detached",
    Recruited = "recruited",
    Stopped = "stopped",
    Resigned = "resigned",
});

fields_as_text!(FenceAckKind);

/// A fence acknowledgement: an instance's durable statement that it has stopped, or has detached
/// from the old primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Receipt {
    /// The instance that makes the statement.
    #[n(0)]
    pub instance: InstanceName,
    /// Identifies the fence (of a failover or switchover) that is being acknowledged.
    #[n(1)]
    pub fence: Revision,
    /// What the instance states: that it has detached, replayed its WAL, stopped or shut down
    /// cleanly.
    #[n(2)]
    pub proof: FenceAckKind,
    /// The end of the instance's flushed WAL. `None` if it is unknown, as for an instance that is
    /// down.
    #[n(3)]
    pub position: Option<Position>,
    /// The start counter of the agent that sent this acknowledgement. Together with `nonce`, it
    /// must match the agent start that the Raft log has accepted, or the acknowledgement does not
    /// count. See the start counter rule (B3) and docs/adr/0010.
    #[n(4)]
    pub boot: u64,
    /// The random id of the agent start in which this acknowledgement was sent.
    #[n(5)]
    pub nonce: Nonce,
    /// The generation of the data directory, which changes at each clone or rewind. Positions from
    /// different generations are not compared.
    #[n(6)]
    pub generation: u64,
    /// For `Stopped` and `Resigned`: true if the kernel confirmed, through the PID namespace or the
    /// cgroup, that every process has exited. False if the fencer only searched for processes.
    #[n(7)]
    pub is_proven: bool,
}
