//! The start of an agent, and what the log must know of it before anything of its instance runs
//! (protocol.md B as docs/adr/0010 corrects it).

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::order::DirectiveNumber;
use super::position::Position;
use crate::id::{Epoch, Nonce, SessionId};

/// What an agent says when it comes up, and again with each new session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AgentStart {
    /// Its session, opened by the same principal.
    #[n(0)]
    pub session: SessionId,
    /// This start of the agent; fsynced before it is first said.
    #[n(1)]
    pub nonce: Nonce,
    /// Counter of its last accepted start; 0: none ever.
    #[n(2)]
    pub boot: u64,
    /// The disk that the counter lies on.
    #[n(3)]
    pub disk: u64,
    /// Highest directive it has obeyed or refused others for.
    #[n(4)]
    pub seen: DirectiveNumber,
    /// The database's own identity; `None`: there is no data directory yet.
    #[n(5)]
    pub data: Option<DataIdentity>,
    /// The means of the fencer.
    #[n(6)]
    pub fencer: FencerGuarantee,
    /// Which run of the fencer: it takes orders of this start of the agent and of no earlier one.
    /// 0: not known.
    #[n(7)]
    pub run: Nonce,
}

/// What a data directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DataIdentity {
    /// PostgreSQL's system identifier: equal for all instances of a service.
    #[n(0)]
    pub system: u64,
    /// New at each clone or rewind.
    #[n(1)]
    pub generation: u64,
    /// Highest epoch persisted by the agent or found in the WAL.
    #[n(2)]
    pub epoch: Epoch,
    /// Flushed end; `None`: it is not known, which is not the same as the very beginning.
    #[n(3)]
    pub position: Option<Position>,
    /// Whether it lies or runs out of recovery: a primary, or what was one.
    #[n(4)]
    pub out_of_recovery: bool,
}

/// Whether PostgreSQL can outlive its fencer (E1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum FencerGuarantee {
    /// It cannot: the kernel ends it with the namespace or the cgroup.
    #[n(0)]
    Armed,
    /// It could: a lapse of the lease proves nothing without an approval.
    #[default]
    #[n(1)]
    Weak,
}

worded!(FencerGuarantee { Armed = "armed", Weak = "weak" });
