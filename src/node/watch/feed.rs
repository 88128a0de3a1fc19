//! A ring buffer of recent changes, bounded by count and by bytes, through which the state machine
//! feeds the watch hub.
//!
//! Publishing runs with the state locked, so it only appends. A watch cannot resume from a change
//! that has left the buffer: the client gets `OUT_OF_RANGE` and starts again with a snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{Incarnation, Revision, ServiceName};
use regent_core::state::ReplicatedState;

use super::change::{ChangedRow, WatchEvent};
use super::mailbox::WatchEndReason;

/// All watchable changes of one Raft log entry.
#[derive(Debug)]
pub(super) struct EntryChanges {
    pub revision: Revision,
    pub events: Vec<Arc<WatchEvent>>,
    estimated_bytes: usize,
}

/// An item of work for the hub's dispatch task.
#[derive(Debug)]
pub(super) enum DispatchWork {
    /// Deliver these changes to their watchers.
    Deliver(Arc<EntryChanges>),
    /// End every watch that is older than this feed generation, because it has missed changes.
    End(WatchEndReason, u64),
}

/// The reason why a watch cannot resume at the requested revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResumeError {
    /// The revision belongs to another cluster incarnation, for example from before a restore.
    Incarnation,
    /// The changes after the revision are no longer in the ring buffer.
    Compacted { oldest: Revision },
    /// This coordinator has not yet applied the revision.
    Ahead { applied: Revision },
}

/// The ring buffer of recent changes, and the work that the dispatch task has not yet taken.
#[derive(Debug, Default)]
pub(super) struct ChangeFeed {
    incarnation: Incarnation,
    applied: Revision,
    /// Incremented whenever all existing watches must end.
    generation: u64,
    /// The ring buffer contains every change after this revision.
    oldest_resumable: Revision,
    ring: VecDeque<Arc<EntryChanges>>,
    ring_events: usize,
    ring_bytes: usize,
    pending: Vec<DispatchWork>,
    pending_events: usize,
}

/// Size limits of the ring buffer of recent changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct RingBounds {
    pub events: usize,
    pub bytes: usize,
}

impl ChangeFeed {
    /// Clears the feed and ends all watches after the whole state was replaced, because the
    /// intermediate changes are unknown.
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

    /// Appends the changes of an applied entry. Returns true if the dispatch task has new work.
    pub(super) fn publish(
        &mut self,
        state: &ReplicatedState,
        applied: &AppliedEntry,
        bounds: RingBounds,
    ) -> bool {
        self.applied = applied.revision;
        // The cluster's first log entry sets the incarnation, at a time when there are no changes
        // to invalidate.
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
            // The dispatch task has fallen a whole ring buffer behind. End all watches, so that its
            // backlog cannot grow without bound.
            self.start_new_generation(self.incarnation, self.applied, WatchEndReason::Compacted);
        }
        true
    }

    /// Takes the pending work. Also returns the incarnation and revision up to which that work is
    /// complete.
    pub(super) fn take_pending(&mut self) -> (Vec<DispatchWork>, Incarnation, Revision) {
        self.pending_events = 0;
        (std::mem::take(&mut self.pending), self.incarnation, self.applied)
    }

    /// Returns all changes after `revision`, and the revision up to which they are complete.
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

    /// Returns the feed generation for a watch that starts at the current state. The caller must
    /// hold the state lock.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn bytes(&self) -> usize {
        self.ring_bytes
    }
}

/// Builds one event per changed row. A service and its partitions count as one row.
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
