//! Commands about one election.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::Expect;
use crate::id::{Epoch, Locality, Nonce, SessionId};
use crate::state::version::FIRST_FEATURE_LEVEL;

/// One election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ElectionCommand {
    /// Asks for the leadership of an election, or for a place in its queue.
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
    /// Gives up the leadership or the place in the queue, whichever the session has. A leader
    /// names its epoch instead: [`Self::ResignEpoch`].
    #[n(1)]
    Resign {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        nonce: Nonce,
    },
    /// The holder publishes a value under its epoch.
    #[n(2)]
    Proclaim {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        epoch: Epoch,
        #[cbor(n(2), with = "minicbor::bytes")]
        value: Vec<u8>,
    },
    /// Sets where the leader of an election should rather be.
    #[n(3)]
    Put {
        #[n(0)]
        preferred: Locality,
        #[n(1)]
        expect: Expect,
    },
    /// Removes an election without a leader and without a queue.
    #[n(4)]
    Delete {
        #[n(0)]
        expect: Expect,
    },
    /// Gives up the leadership under `epoch` and nothing else: one that was delayed on its way ends
    /// no later lease of the session that the holder believes in (S5).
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
