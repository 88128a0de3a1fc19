//! Receipts: what an instance has proved about itself under a fence; each is a pledge (protocol.md
//! D), fsynced by the agent before it is sent.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::position::Position;
use crate::id::{InstanceName, Nonce, Revision};
use crate::reason::fields_as_text;

/// What a receipt says. A later one of the list says more about the same fence.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum FenceAckKind {
    /// No upstream on disk, no walreceiver: it acknowledges nothing for any primary.
    #[n(0)]
    Detached,
    /// And everything it has received is flushed and replayed: its position stands.
    #[n(1)]
    Recruited,
    /// No process of the data directory, closed on disk.
    #[n(2)]
    Stopped,
    /// Stopped in order by a switchover; the position is the end of the shutdown record.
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

/// One receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Receipt {
    /// Whose.
    #[n(0)]
    pub instance: InstanceName,
    /// For which fence.
    #[n(1)]
    pub fence: Revision,
    /// What it proves.
    #[n(2)]
    pub proof: FenceAckKind,
    /// How far its flushed WAL reaches. Not known of an instance that is down.
    #[n(3)]
    pub position: Option<Position>,
    /// The start in which it was sent: boot counter and nonce that the log accepted (B, as
    /// docs/adr/0010 corrects it). A receipt of another start does not count.
    #[n(4)]
    pub boot: u64,
    /// The nonce of that start.
    #[n(5)]
    pub nonce: Nonce,
    /// Data generation: positions of two generations are not compared.
    #[n(6)]
    pub generation: u64,
    /// For `Stopped` and `Resigned`: whether the end of every process was seen by namespace or
    /// cgroup, and not only looked for.
    #[n(7)]
    pub is_proven: bool,
}
