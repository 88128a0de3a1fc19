//! Commands on approval requests of any kind.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::reason::Reason;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::APPROVALS_LEVEL;

/// A command on one approval request of a service or a pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ApprovalCommand {
    /// One approver's answer.
    #[n(0)]
    Vote {
        /// The request.
        #[n(0)]
        approval: Revision,
        /// The answer.
        #[n(1)]
        say: VoteChoice,
        /// Why.
        #[n(2)]
        reason: Reason,
    },
    /// The leader replaces the request of a cutover that has expired, or whose rules have changed.
    #[n(1)]
    AskAgain {
        /// The request that is void.
        #[n(0)]
        approval: Revision,
    },
}

impl ApprovalCommand {
    pub(super) const fn level(&self) -> u32 {
        match self {
            Self::Vote { .. } | Self::AskAgain { .. } => APPROVALS_LEVEL,
        }
    }

    pub(super) const fn audit_action(&self) -> &'static str {
        match self {
            Self::Vote { .. } => "approval.answer",
            Self::AskAgain { .. } => "approval.open",
        }
    }
}
