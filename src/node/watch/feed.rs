//! The side of the hub that `apply` touches: a ring of recent changes, bounded by count and bytes.
//!
//! Called with the state locked, so everything here is an append. What falls out of the ring can no
//! longer be resumed from: such a watch is told OUT_OF_RANGE and begins anew with a snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{Incarnation, Revision, ServiceName};
use regent_core::state::ReplicatedState;

use super::change::{ChangedRow, WatchEvent};
use super::mailbox::WatchEndReason;

/// Everything that one entry changed and that can be watched.
#[derive(Debug)]
pub(super) struct EntryChanges {
    pub revision: Revision,
    pub events: Vec<Arc<WatchEvent>>,
    estimated_bytes: usize,
}

/// What the pump has to do.
#[derive(Debug)]
pub(super) enum DispatchWork {
    /// Hand these out.
    Deliver(Arc<EntryChanges>),
    /// End every watch of an earlier generation: what came between cannot be told.
    End(WatchEndReason, u64),
}

/// Why a watch cannot go on where it wants to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResumeError {
    /// Another life of the cluster.
    Incarnation,
    /// The ring begins after it.
    Compacted { oldest: Revision },
    /// This node has not applied that far.
    Ahead { applied: Revision },
}

/// The ring and what the pump has not seen yet.
#[derive(Debug, Default)]
pub(super) struct ChangeFeed {
    incarnation: Incarnation,
    applied: Revision,
    /// Rises whenever the watches of before cannot go on.
    generation: u64,
    /// Everything after this revision is in the ring.
    oldest_resumable: Revision,
    ring: VecDeque<Arc<EntryChanges>>,
    ring_events: usize,
    ring_bytes: usize,
    pending: Vec<DispatchWork>,
    pending_events: usize,
}

/// Bounds of the ring.
#[derive(Clone, Copy, Debug)]
pub(super) struct RingBounds {
    pub events: usize,
    pub bytes: usize,
}

impl ChangeFeed {
    /// The state was replaced as a whole: what lies between is not known.
    pub(super) fn reset(&mut self, state: &ReplicatedState) {
        self.start_new_generation(state.incarnation(), state.revision(), WatchEndReason::Compacted);
    }

    fn start_new_generation(
        &mut self,
        incarnation: Incarnation,
        revision: Revision,
        why: WatchEndReason,
    ) {
        self.incarnation = incarnation;
        self.applied = revision;
        self.oldest_resumable = revision;
        self.ring.clear();
        self.ring_events = 0;
        self.ring_bytes = 0;
        self.pending.clear();
        self.pending_events = 0;
        self.generation += 1;
        self.pending.push(DispatchWork::End(why, self.generation));
    }

    /// Takes what an entry did; returns whether the pump has something to do.
    pub(super) fn publish(
        &mut self,
        state: &ReplicatedState,
        applied: &AppliedEntry,
        bounds: RingBounds,
    ) -> bool {
        self.applied = applied.revision;
        // Set by the first entry of a cluster's life, when there is nothing to be void yet.
        self.incarnation = state.incarnation();
        if applied.changes.is_empty() {
            return false;
        }
        if applied.changes.contains(&RowChange::Incarnation) {
            self.start_new_generation(
                state.incarnation(),
                applied.revision,
                WatchEndReason::Incarnation,
            );
            return true;
        }
        let events = build_events(state, applied);
        if events.is_empty() {
            return false;
        }
        let estimated_bytes = events.iter().map(|event| event.estimated_bytes()).sum();
        let group = Arc::new(EntryChanges { revision: applied.revision, events, estimated_bytes });
        self.ring_events += group.events.len();
        self.ring_bytes += estimated_bytes;
        self.pending_events += group.events.len();
        self.ring.push_back(group.clone());
        self.pending.push(DispatchWork::Deliver(group));
        while self.ring_events > bounds.events || self.ring_bytes > bounds.bytes {
            let Some(gone) = self.ring.pop_front() else { break };
            self.ring_events -= gone.events.len();
            self.ring_bytes -= gone.estimated_bytes;
            self.oldest_resumable = gone.revision;
        }
        if self.pending_events > bounds.events {
            // The pump was not run for as long as it takes to fill the ring: what waits for it must
            // not grow without bound, so the watchers begin anew.
            self.start_new_generation(self.incarnation, self.applied, WatchEndReason::Compacted);
        }
        true
    }

    /// What waits, and the revision up to which that is everything.
    pub(super) fn take_pending(&mut self) -> (Vec<DispatchWork>, Incarnation, Revision) {
        self.pending_events = 0;
        (std::mem::take(&mut self.pending), self.incarnation, self.applied)
    }

    /// Everything after `revision`, and the revision up to which that is everything.
    pub(super) fn changes_after(
        &self,
        incarnation: Incarnation,
        revision: Revision,
    ) -> Result<(Vec<Arc<EntryChanges>>, Revision), ResumeError> {
        if incarnation != self.incarnation {
            return Err(ResumeError::Incarnation);
        }
        if revision < self.oldest_resumable {
            return Err(ResumeError::Compacted { oldest: self.oldest_resumable });
        }
        if revision > self.applied {
            return Err(ResumeError::Ahead { applied: self.applied });
        }
        let first = self.ring.partition_point(|group| group.revision <= revision);
        Ok((self.ring.range(first..).cloned().collect(), self.applied))
    }

    /// Under the state's lock: to which generation a watch belongs that begins with this state.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn bytes(&self) -> usize {
        self.ring_bytes
    }
}

/// One event per row; a service and its partitions are one row to a watcher.
fn build_events(state: &ReplicatedState, applied: &AppliedEntry) -> Vec<Arc<WatchEvent>> {
    let revision = applied.revision;
    let mut events: Vec<Arc<WatchEvent>> = Vec::with_capacity(applied.changes.len());
    let mut services: Vec<&ServiceName> = Vec::new();
    for change in &applied.changes {
        match change {
            RowChange::Election(name, row) => {
                let row = match row {
                    Some(row) => ChangedRow::election(state, name, row.clone()),
                    None => ChangedRow::Election(None),
                };
                events.push(Arc::new(WatchEvent::new(name.as_str().into(), revision, row)));
            }
            RowChange::Service(name, _) | RowChange::Partition(name, _, _) => {
                if services.contains(&name) {
                    continue;
                }
                services.push(name);
                let row = match state.services().get(name) {
                    Some(row) => ChangedRow::service(state, name, row.clone()),
                    None => ChangedRow::Service(None),
                };
                events.push(Arc::new(WatchEvent::new(name.as_str().into(), revision, row)));
            }
            RowChange::Role(..)
            | RowChange::Operation(..)
            | RowChange::Maintenance(..)
            | RowChange::Extras(..)
            | RowChange::Drill(..)
            | RowChange::Pair(..)
            | RowChange::Cutover(..)
            | RowChange::Verifications(..)
            | RowChange::Cluster
            | RowChange::Incarnation => {}
        }
    }
    events
}
