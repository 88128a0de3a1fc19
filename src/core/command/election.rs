//! Commands for the leader elections that Regent offers to client applications.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::Expect;
use crate::id::{Epoch, Locality, Nonce, SessionId};
use crate::state::version::FIRST_FEATURE_LEVEL;

/// A command on one leader election among clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ElectionCommand {
    /// Requests the leadership of the election, or joins its queue if there is already a leader.
    #[n(0)]
    Campaign {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
        #[n(2)]
        priority: i32,
        #[n(3)]
        locality: Locality,
        #[cbor(n(4), with = "minicbor::bytes")]
        value: Vec<u8>,
    },
    /// Gives up the session's leadership or its place in the queue. A leader should use
    /// [`Self::ResignEpoch`] instead.
    #[n(1)]
    Resign {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
    },
    /// The election's leader publishes a value under its epoch.
    #[n(2)]
    Proclaim {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        epoch: Epoch,
        #[cbor(n(2), with = "minicbor::bytes")]
        value: Vec<u8>,
    },
    /// Sets the preferred locality of the election's leader.
    #[n(3)]
    Put {
        #[n(0)]
        preferred: Locality,
        #[n(1)]
        expect: Expect,
    },
    /// Removes an election that has no leader and no waiting candidates.
    #[n(4)]
    Delete {
        #[n(0)]
        expect: Expect,
    },
    /// Gives up the leadership only if it is still held under `epoch`. Otherwise a delayed request
    /// could end a later lease on which the holder relies (lease exclusivity rule, S5).
    #[n(5)]
    ResignEpoch {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
        #[n(2)]
        epoch: Epoch,
    },
}

impl ElectionCommand {
    pub(super) fn level(&self) -> u32 {
        match self {
            Self::Campaign { .. }
            | Self::Resign { .. }
            | Self::Proclaim { .. }
            | Self::Put { .. }
            | Self::Delete { .. }
            | Self::ResignEpoch { .. } => FIRST_FEATURE_LEVEL,
        }
    }

    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Campaign { .. } => "election.campaign",
            Self::Resign { .. } | Self::ResignEpoch { .. } => "election.resign",
            Self::Proclaim { .. } => "election.proclaim",
            Self::Put { .. } => "election.put",
            Self::Delete { .. } => "election.delete",
        }
    }
}
