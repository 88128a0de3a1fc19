//! The switchover by which a drill loses an area (protocol.md V4). The role goes to the drill's candidate
//! with each commit, or back to the old primary.

use super::fence::{BACK_AFTER, proofs};
use super::{Action, Look};
use crate::role::Loss;
use crate::state::role::row::Fence;
use crate::time::Micros;

impl Look<'_> {
    /// The next step after the resignation. `None`: this is no drill's switchover, or the drill has stopped
    /// and the old primary is gone. The role then goes where any switchover would take it.
    pub(super) fn staged(&self, fence: &Fence, since: Micros) -> Option<Action> {
        let (case, holder) = (self.case(None)?, self.role.holder.as_ref()?);
        if case.staged?.down.is_none() {
            return self.way_back(fence, BACK_AFTER, false);
        }
        let (to, all) = (fence.kind.wanted()?, self.candidates(fence.kind.wanted()));
        let candidate = all.iter().find(|it| it.spec.name == *to && self.is_reachable(to));
        if let Some(fetch) = candidate.and_then(|it| self.fetch(fence, it)) {
            return Some(fetch);
        }
        let is_complete =
            case.loss(to) == Loss::NOTHING && proofs(&case, to, Loss::NOTHING).is_ok();
        let Some(candidate) = candidate.filter(|_| is_complete) else {
            let waits = || Action::Wait(format!("waiting until {to} has all WAL of {holder}"));
            return Some(self.way_back(fence, since, false).unwrap_or_else(waits));
        };
        if self.lacks_standbys(fence, to) && since < BACK_AFTER {
            return Some(Action::Wait(format!(
                "waiting for the future standbys of {to} to confirm that they have detached from \
                 the old primary"
            )));
        }
        Some(self.try_grant(fence, candidate).unwrap_or_else(|why| {
            self.ask(fence, to)
                .unwrap_or_else(|asked| Action::Wait(asked.unwrap_or(why).to_string()))
        }))
    }
}
