//! The row of a service that follows an outside primary. `outside` changes it.

use minicbor::{Decode, Encode};

use super::row::Approval;
use crate::id::Revision;
use crate::reason::Reason;
use crate::role::outside::{OutsideOrder, SourceEnd};
use crate::spec::Approvals;
use crate::time::WallMs;

/// The row of a service that follows an outside primary, or has done so.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Outside {
    /// See [`OutsideOrder::tag`].
    #[n(0)]
    pub tag: u64,
    /// The newest approval request.
    #[n(1)]
    pub request: Option<Request>,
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
pub struct Request {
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

impl Outside {
    /// Its part of an instruction.
    pub fn order(&self) -> OutsideOrder {
        OutsideOrder { tag: self.tag, begun: self.begun, is_taken: self.is_taken }
    }

    /// The request that still counts, and whose yes would allow this end (O4).
    pub fn request_for(
        &self,
        end: Option<&SourceEnd>,
        rules: &Approvals,
        now: WallMs,
    ) -> Option<&Approval> {
        let asked = &self.request.as_ref()?.approval;
        let shown = asked.terms.as_ref()?.least;
        let allows = end.is_none_or(|end| {
            end.is_whole() || shown.is_some_and(|it| end.holds.in_source() >= it.in_source())
        });
        (allows && !asked.is_denied() && asked.why_stale(rules, now).is_none()).then_some(asked)
    }

    /// A request that shows a loss belongs to one end of the source.
    pub(super) fn forget_loss(&mut self) {
        self.request.take_if(|it| it.approval.terms.as_ref().is_some_and(|it| it.least.is_some()));
    }
}
