//! Commands that vote on an approval request or replace it, whichever operation the request belongs
//! to.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::reason::Reason;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::APPROVALS_LEVEL;

/// A command on one approval request of a service or an active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ApprovalCommand {
    /// Records one approver's vote.
    #[n(0)]
    Vote {
        /// The id of the approval request.
        #[n(0)]
        approval: Revision,
        /// The approver's decision.
        #[n(1)]
        say: VoteChoice,
        #[n(2)]
        reason: Reason,
    },
    /// The Raft leader replaces a cutover's approval request that has expired, or whose approval
    /// rules have changed.
    #[n(1)]
    AskAgain {
        /// The id of the request to replace.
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
