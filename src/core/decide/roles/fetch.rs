//! Lets the preferred candidate of a failover fetch missing WAL from another detached standby
//! before its promotion.
//!
//! The standby with the most WAL is not always the right one to promote: it may be declared as
//! never promotable, or be in a distant region. The candidate therefore streams the difference from
//! that standby. The Raft leader gives up on a fetch that stops making progress.

use super::candidates::PromotionCandidate;
use super::verdict;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::Revision;
use crate::role::{DesiredRole, FenceAckKind, Position, Receipt};
use crate::state::role::row::Fence;
use crate::time::{ClockReading, Micros};

/// A fetch is abandoned if the candidate's reported WAL position does not advance for this long.
/// The Raft leader then tries the next candidate or requests approval. No instance accepts writes
/// meanwhile.
///
/// The timeline divergence check (D16) and the stream each need a login, so the first progress
/// report takes about 17 network round trips. This timeout allows nearly 300 ms for each.
const FETCH_STALL_TIMEOUT: Micros = Micros::from_ms(5_000);

/// Progress of a candidate that is fetching missing WAL from another standby, used to detect a
/// stalled fetch.
#[derive(Clone, Copy, Debug)]
pub struct WalFetchProgress {
    /// Revision of the instruction that started this fetch.
    directive_revision: Revision,
    /// WAL position in the candidate's latest fence acknowledgement, if it has one.
    position: Option<Position>,
    /// When the Raft leader first saw this fetch at this position.
    unchanged_since: ClockReading,
}

impl ReconcilePass<'_> {
    /// Records the progress of the WAL fetch that runs under `fence`, and restarts the stall timer
    /// whenever the fetch or its position changes.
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

    /// Starts or waits for a fetch of the WAL that `candidate` lacks, from the detached and
    /// reporting standby that has the most. Returns `None` if there is nothing to fetch or the
    /// fetch has stalled.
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
            let lives = fact.is_some_and(|fact| verdict::is_report_fresh(fact, self.view.now));
            let position = Some(receipt).filter(|one| lives && is_recruit(one))?.position?;
            (!candidate.position.is_at_or_beyond(&position)).then_some((position, name))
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
