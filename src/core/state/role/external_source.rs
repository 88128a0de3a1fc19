//! The replicated record of a service that follows an external primary (one that Regent does not
//! manage), including the approval request for taking over from it. The `external_primary` module
//! contains the commands that change this record.

use minicbor::{Decode, Encode};

use super::row::Approval;
use crate::id::Revision;
use crate::reason::Reason;
use crate::role::outside::{ExternalPrimaryDirective, ExternalPrimaryFinalState};
use crate::spec::ApprovalPolicy;
use crate::time::WallMs;

/// The takeover state of a service that replicates from an external primary, or did so in the past.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ExternalPrimaryState {
    /// The identifier that the takeover writes into the database, to tell this service's epochs
    /// from those of another cluster. See `ExternalPrimaryDirective::tag`.
    #[n(0)]
    pub tag: u64,
    /// The newest approval request for a takeover.
    #[n(1)]
    pub request: Option<ExternalTakeoverRequest>,
    /// Id of the takeover in progress, which is the revision that started it.
    #[n(2)]
    pub begun: Option<Revision>,
    /// Id of the newest takeover that was refused or denied, and the reason.
    #[n(3)]
    pub refused: Option<(Revision, Reason)>,
    /// True once the takeover has made one of the service's own instances the primary.
    #[n(4)]
    pub is_taken: bool,
}

/// An operator's request to take over from an external primary, with the approval that it needs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExternalTakeoverRequest {
    /// The operator who requested the takeover.
    #[n(0)]
    pub by: String,
    /// The reason that the operator gave.
    #[n(1)]
    pub reason: Reason,
    /// The approval request and its votes.
    #[n(2)]
    pub approval: Approval,
}

impl ExternalPrimaryState {
    /// Returns the part of this state that is sent to the service's agents.
    pub fn agent_instruction(&self) -> ExternalPrimaryDirective {
        ExternalPrimaryDirective {
            tag: self.tag,
            takeover_revision: self.begun,
            has_taken_over: self.is_taken,
        }
    }

    /// Returns the current approval request if it is neither denied nor stale, and if approving it
    /// would allow a takeover with the source's final state, `end`.
    ///
    /// Under the clean source shutdown rule (O4), a request that showed no loss covers only a
    /// candidate that has every commit of the source. A request that showed a loss also covers a
    /// candidate with at least the WAL that was shown. If `end` is `None`, the WAL is not checked.
    pub fn valid_request_for(
        &self,
        end: Option<&ExternalPrimaryFinalState>,
        rules: &ApprovalPolicy,
        now: WallMs,
    ) -> Option<&Approval> {
        let asked = &self.request.as_ref()?.approval;
        let shown = asked.terms.as_ref()?.least;
        let allows = end.is_none_or(|end| {
            end.is_lossless()
                || shown.is_some_and(|position| {
                    end.holds.external_sort_key() >= position.external_sort_key()
                })
        });
        (allows && !asked.is_denied() && asked.stale_reason(rules, now).is_none()).then_some(asked)
    }

    /// Discards the approval request if it shows a data loss, because that figure applied only to
    /// the source's state during one takeover attempt.
    pub(super) fn discard_lossy_request(&mut self) {
        self.request.take_if(|request| {
            request.approval.terms.as_ref().is_some_and(|terms| terms.least.is_some())
        });
    }
}
