//! Interprets the record of a failover or switchover (`RoleOperation`): who started it, when it
//! waited for approval, and whether it reached its goal.

use super::row::{Approval, RoleOperation};
use crate::calendar::TimeSpan;
use crate::reason;
use crate::reason::Reason;
use crate::role::RoleChangePhase;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::WallMs;

impl RoleOperation {
    /// Returns true if this is a failover that has been announced but has not begun fencing, for
    /// example because it awaits cross-region approval (H3).
    pub fn is_announced_failover(&self) -> bool {
        self.phase == RoleChangePhase::Prepare && !self.kind.is_switchover()
    }

    /// Returns true if a coordinator, and not an operator, started the operation.
    pub fn is_automatic(&self) -> bool {
        self.by.starts_with("node/")
    }

    /// Returns the periods in which the operation waited for approval. A wait that is still in
    /// progress ends at `now`.
    pub fn approval_spans(&self, now: WallMs) -> impl Iterator<Item = TimeSpan> + '_ {
        let waits_while_announced =
            !self.kind.is_switchover() && (self.is_automatic() || self.approval.is_some());
        let ends = self.history.iter().skip(1).map(|(.., at)| *at).chain([now]);
        self.history.iter().zip(ends).filter_map(move |((phase, _, from), until)| {
            let waits = *phase == RoleChangePhase::Approval
                || (*phase == RoleChangePhase::Prepare && waits_while_announced);
            waits.then_some(TimeSpan { from: *from, until })
        })
    }

    /// Returns how the operation missed its goal, for example by promoting an instance other than
    /// the requested one. Returns `None` if it has not missed its goal or has not chosen a primary.
    /// An automatic failover reaches its goal by promoting any instance.
    pub fn missed_goal(&self) -> Option<Reason> {
        self.missed_goal_at_level(STRICT_EVIDENCE_LEVEL)
    }

    /// Returns how the operation missed its goal, by the rules of the given feature level. Below
    /// `STRICT_EVIDENCE_LEVEL`, returning the role to the old primary counts as a miss in the audit chain
    /// even if that primary was the requested target.
    pub(super) fn missed_goal_at_level(&self, level: u32) -> Option<Reason> {
        let to = self.to.as_ref()?;
        let is_requested = self.kind.is_switchover() || !self.is_automatic();
        let was_promoted = self.history.iter().any(|(phase, ..)| *phase == RoleChangePhase::Repair);
        let is_last_copy = self.approval.as_ref().is_some_and(Approval::promotes_last_copy);
        let is_requested_target =
            level >= STRICT_EVIDENCE_LEVEL && self.kind.requested_candidate() == Some(to);
        let is_back_on_old_primary = self.from.as_ref() == Some(to) && !is_requested_target;
        match self.kind.requested_candidate().filter(|requested| is_requested && *requested != to) {
            Some(requested) => Some(reason!(missed_wanted, wanted = requested, to)),
            None if is_requested && is_back_on_old_primary && !is_last_copy => {
                Some(reason!(missed_back_to_old, to))
            }
            None => (self.phase.is_finished() && !was_promoted)
                .then(|| reason!(missed_not_promoted, to)),
        }
    }
}
