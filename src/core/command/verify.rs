//! Commands of a verification.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::Revision;
use crate::reason::Reason;
use crate::verify::{VerifyEffort, VerifyProgress};

/// The verification of one service or pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum VerifyCommand {
    /// An operator asks for one, or the leader does so by the policy.
    #[n(0)]
    Begin {
        #[n(0)]
        effort: VerifyEffort,
        #[n(1)]
        reason: Reason,
    },
    /// The primary's agent reports how far it is.
    #[n(1)]
    Report {
        #[n(0)]
        id: Revision,
        #[n(1)]
        headway: Box<VerifyProgress>,
    },
    /// An operator or the leader aborts it.
    #[n(2)]
    Abort {
        #[n(0)]
        id: Revision,
        #[n(1)]
        reason: Reason,
    },
}

impl VerifyCommand {
    pub(super) fn audit_action(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "verify.begin",
            Self::Report { .. } => "verify.report",
            Self::Abort { .. } => "verify.abort",
        }
    }
}
