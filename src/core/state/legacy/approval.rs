//! The approval request of a role change: one without terms has the bytes of the first format.

use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::reason::Reason;
use crate::role::Loss;
use crate::state::role::question::Terms;
use crate::state::role::row::{Answer, Approval};

#[derive(Serialize, Deserialize)]
#[serde(rename = "Approval")]
pub(in crate::state) struct StoredApproval {
    id: Revision,
    candidate: InstanceName,
    loss: Loss,
    without_out: StoredOut,
    question: Reason,
    answer: Option<Answer>,
}

/// The first two variants have the bytes of `false` and `true`.
#[derive(Serialize, Deserialize)]
enum StoredOut {
    Proven,
    Unproven,
    WithTerms { without_out: bool, terms: Box<Terms> },
}

impl From<Approval> for StoredApproval {
    fn from(approval: Approval) -> Self {
        let Approval { id, candidate, loss, without_out, question, answer, terms } = approval;
        let without_out = match terms {
            Some(terms) => StoredOut::WithTerms { without_out, terms },
            None if without_out => StoredOut::Unproven,
            None => StoredOut::Proven,
        };
        Self { id, candidate, loss, without_out, question, answer }
    }
}

impl From<StoredApproval> for Approval {
    fn from(stored: StoredApproval) -> Self {
        let StoredApproval { id, candidate, loss, without_out, question, answer } = stored;
        let (without_out, terms) = match without_out {
            StoredOut::Proven => (false, None),
            StoredOut::Unproven => (true, None),
            StoredOut::WithTerms { without_out, terms } => (without_out, Some(terms)),
        };
        Self { id, candidate, loss, without_out, question, answer, terms }
    }
}
