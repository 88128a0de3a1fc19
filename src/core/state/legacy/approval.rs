//! The legacy positional encoding of a role change's approval request. A request without terms is
//! encoded exactly as in the original format.

use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::reason::Reason;
use crate::role::DataLoss;
use crate::state::role::approval_request::ApprovalTerms;
use crate::state::role::row::{Approval, ApprovalDecision};

#[derive(Serialize, Deserialize)]
#[serde(rename = "Approval")]
pub(in crate::state) struct StoredApproval {
    id: Revision,
    candidate: InstanceName,
    loss: DataLoss,
    without_out: StoredProofWaiver,
    question: Reason,
    answer: Option<ApprovalDecision>,
}

/// Encodes `without_out` (whether the fencing proof is waived) and the optional terms. The first
/// two variants have the same bytes as `false` and `true`.
#[derive(Serialize, Deserialize)]
enum StoredProofWaiver {
    Proven,
    Unproven,
    WithTerms { without_out: bool, terms: Box<ApprovalTerms> },
}

impl From<Approval> for StoredApproval {
    fn from(approval: Approval) -> Self {
        let Approval { id, candidate, loss, without_out, question, answer, terms } = approval;
        let without_out = match terms {
            Some(terms) => StoredProofWaiver::WithTerms { without_out, terms },
            None if without_out => StoredProofWaiver::Unproven,
            None => StoredProofWaiver::Proven,
        };
        Self { id, candidate, loss, without_out, question, answer }
    }
}

impl From<StoredApproval> for Approval {
    fn from(stored: StoredApproval) -> Self {
        let StoredApproval { id, candidate, loss, without_out, question, answer } = stored;
        let (without_out, terms) = match without_out {
            StoredProofWaiver::Proven => (false, None),
            StoredProofWaiver::Unproven => (true, None),
            StoredProofWaiver::WithTerms { without_out, terms } => (without_out, Some(terms)),
        };
        Self { id, candidate, loss, without_out, question, answer, terms }
    }
}
