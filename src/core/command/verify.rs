//! Commands for a verification, which compares the data of a service's instances.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::reason::Reason;
use crate::verify::{VerifyEffort, VerifyProgress};

/// A command for the data verification of one service or active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DataVerificationCommand {
    /// Starts a verification, at an operator's request or on the policy's schedule.
    #[n(0)]
    Begin {
        #[n(0)]
        effort: VerifyEffort,
        #[n(1)]
        reason: Reason,
    },
    /// The primary's agent reports the verification's progress or result.
    #[n(1)]
    Report {
        #[n(0)]
        id: Revision,
        #[n(1)]
        headway: Box<VerifyProgress>,
    },
    /// An operator or the Raft leader aborts the verification.
    #[n(2)]
    Abort {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
}

impl DataVerificationCommand {
    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "verify.begin",
            Self::Report { .. } => "verify.report",
            Self::Abort { .. } => "verify.abort",
        }
    }
}
