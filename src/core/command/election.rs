//! Commands about one election.

use serde::{Deserialize, Serialize};

use super::Expect;
use crate::id::{Epoch, Locality, Nonce, SessionId};
use crate::state::version::FIRST_FEATURE_LEVEL;

/// One election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ElectionCommand {
    /// Asks for the leadership of an election, or for a place in its queue.
    Campaign { session: SessionId, nonce: Nonce, priority: i32, locality: Locality, value: Vec<u8> },
    /// Gives up the leadership or the place in the queue, whichever the session has. A leader
    /// names its epoch instead: [`Self::ResignEpoch`].
    Resign { session: SessionId, nonce: Nonce },
    /// The holder publishes a value under its epoch.
    Proclaim { session: SessionId, epoch: Epoch, value: Vec<u8> },
    /// Sets where the leader of an election should rather be.
    Put { preferred: Locality, expect: Expect },
    /// Removes an election without a leader and without a queue.
    Delete { expect: Expect },
    /// Gives up the leadership under `epoch` and nothing else: one that was delayed on its way ends
    /// no later lease of the session that the holder believes in (S5).
    ResignEpoch { session: SessionId, nonce: Nonce, epoch: Epoch },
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

    pub(super) fn attempt(&self) -> &'static str {
        match self {
            Self::Campaign { .. } => "election.campaign",
            Self::Resign { .. } | Self::ResignEpoch { .. } => "election.resign",
            Self::Proclaim { .. } => "election.proclaim",
            Self::Put { .. } => "election.put",
            Self::Delete { .. } => "election.delete",
        }
    }
}
