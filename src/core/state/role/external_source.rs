//! The row of a service that follows an outside primary. `outside` changes it.

use minicbor::{Decode, Encode};

use super::row::Approval;
use crate::id::Revision;
use crate::reason::Reason;
use crate::role::outside::{ExternalSourceDirective, SourceFinalState};
use crate::spec::ApprovalPolicy;
use crate::time::WallMs;

/// The row of a service that follows an outside primary, or has done so.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ExternalPrimaryState {
    /// See [`OutsideOrder::tag`].
    #[n(0)]
    pub tag: u64,
    /// The newest approval request.
    #[n(1)]
    pub request: Option<ExternalTakeoverRequest>,
    /// The takeover that is under way.
    #[n(2)]
    pub begun: Option<Revision>,
    /// The newest takeover that was refused or denied, and why.
    #[n(3)]
    pub refused: Option<(Revision, Reason)>,
    /// The role was granted.
    #[n(4)]
    pub is_taken: bool,
}

/// The approval request of a takeover.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExternalTakeoverRequest {
    /// The operator who asked for the takeover.
    #[n(0)]
    pub by: String,
    /// Why.
    #[n(1)]
    pub reason: Reason,
    /// The question and its votes.
    #[n(2)]
    pub approval: Approval,
}

impl ExternalPrimaryState {
    /// Its part of an instruction.
    pub fn agent_instruction(&self) -> ExternalSourceDirective {
        ExternalSourceDirective {
            tag: self.tag,
            takeover_revision: self.begun,
            has_taken_over: self.is_taken,
        }
    }

    /// The request that still counts, and whose yes would allow this end (O4).
    pub fn valid_request_for(
        &self,
        end: Option<&SourceFinalState>,
        rules: &ApprovalPolicy,
        now: WallMs,
    ) -> Option<&Approval> {
        let asked = &self.request.as_ref()?.approval;
        let shown = asked.terms.as_ref()?.least;
        let allows = end.is_none_or(|end| {
            end.is_lossless()
                || shown.is_some_and(|it| end.holds.external_sort_key() >= it.external_sort_key())
        });
        (allows && !asked.is_denied() && asked.stale_reason(rules, now).is_none()).then_some(asked)
    }

    /// A request that shows a loss belongs to one end of the source.
    pub(super) fn discard_lossy_request(&mut self) {
        self.request.take_if(|it| it.approval.terms.as_ref().is_some_and(|it| it.least.is_some()));
    }
}
