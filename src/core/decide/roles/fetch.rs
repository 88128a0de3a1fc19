//! A recruit that would be the next primary and is behind another one fetches first (protocol.md D,
//! fetch): the instance that holds most may be one that is never promoted, or is too far away.

use super::candidates::PromotionCandidate;
use super::verdict;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::Revision;
use crate::role::{DesiredRole, FenceAckKind, Position, Receipt};
use crate::state::role::row::Fence;
use crate::time::{ClockReading, Micros};

/// A fetch whose receipt does not rise for this long is given up: the next candidate is tried, or
/// people are asked. No instance takes writes meanwhile. The comparison (D16) and the stream each need a
/// login, so the first receipt comes after about 17 round trips. This allows nearly 300 ms for each.
const FETCH_STALL_TIMEOUT: Micros = Micros::from_ms(5_000);

/// A fetch that is under way: since when its receipt has been as it is.
#[derive(Clone, Copy, Debug)]
pub struct WalFetchProgress {
    directive_revision: Revision,
    position: Option<Position>,
    unchanged_since: ClockReading,
}

impl ReconcilePass<'_> {
    /// Notes how the fetch of this fence goes.
    pub(super) fn track_fetch_progress(&mut self, fence: &Fence) {
        let fetching = self.role.instances.iter().find_map(|(name, row)| {
            let ours =
                matches!(row.directive.order, DesiredRole::Fetch { fence: of, .. } if of == fence.fence);
            ours.then_some((row.directive.revision, fence.receipts.get(name)?.position))
        });
        let was = self.memory.wal_fetch.map(|was| (was.directive_revision, was.position));
        if fetching != was {
            let unchanged_since = self.view.now;
            self.memory.wal_fetch = fetching.map(|(directive_revision, position)| {
                WalFetchProgress { directive_revision, position, unchanged_since }
            });
        }
    }

    /// What `candidate` still has to fetch from another recruit that lives; `None`: nothing, or it
    /// has tried for long enough.
    pub(super) fn fetch_missing_wal(
        &self,
        fence: &Fence,
        candidate: &PromotionCandidate<'_>,
    ) -> Option<ReconcileAction> {
        let to = &candidate.spec.name;
        let is_recruit = |receipt: &&Receipt| receipt.proof == FenceAckKind::Recruited;
        fence.receipts.get(to).filter(is_recruit)?;
        let ahead = |(name, receipt)| {
            let fact = self.view.facts.latest_report(self.name, name);
            let lives = fact.is_some_and(|fact| verdict::is_fresh(fact, self.view.now));
            let position = Some(receipt).filter(|one| lives && is_recruit(one))?.position?;
            (!candidate.position.covers(&position)).then_some((position, name))
        };
        let most = fence.receipts.iter().filter_map(ahead).max_by_key(|(position, _)| *position);
        let (position, from) = most?;
        let text = format!(
            "{from} has more WAL; {to} fetches the missing WAL from {from} up to {position}"
        );
        match &self.role.instances.get(to)?.directive.order {
            DesiredRole::Fetch { fence: of, from: at, .. } if *of == fence.fence && at == from => {
                let since =
                    self.memory.wal_fetch.map_or(self.view.now, |fetch| fetch.unchanged_since);
                let goes_on = self.view.now.since(since) < FETCH_STALL_TIMEOUT;
                goes_on.then_some(ReconcileAction::Wait(text))
            }
            _ => {
                let (service, to, from) = (self.name.clone(), to.clone(), from.clone());
                let command = StateCommand::Role(
                    service,
                    RoleCommand::OrderFetch { fence: fence.fence, to, from },
                );
                Some(ReconcileAction::Do(command, text))
            }
        }
    }
}
