//! Tracks which lease holders are shown to watchers and which are masked (omitted) under the
//! bounded staleness rule (C3).
//!
//! Masking depends on this coordinator's clock and not on a Raft log entry, so the watch hub
//! periodically rechecks every watched election that has a holder. A new watcher's snapshot is
//! masked separately, and is then compared once with what the hub shows. After that the watcher is
//! *settled*, and receives every change of masking.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use regent_core::id::Revision;

use super::change::WatchEvent;
use super::mailbox::Watcher;
use super::{LeaseLiveness, WatchFilter, WatchTopic};

/// Maximum number of elections checked per round, because the watcher index stays locked and 10,000
/// checks take about a millisecond. The next round continues the sweep immediately, so that a large
/// number of watches cannot delay the masking that the bounded staleness rule (C3) requires.
const MAX_CHECKS_PER_ROUND: usize = 10_000;

struct TrackedElection {
    event: Arc<WatchEvent>,
    masked: bool,
    /// The generation of the change feed when this election was recorded.
    generation: u64,
}

struct UnsettledWatcher {
    watcher: Arc<Watcher>,
    after: Revision,
    /// The elections whose holder was omitted from this watcher's initial messages.
    masked: HashSet<Arc<str>>,
}

/// Records, for each watched election with a lease holder, whether watchers are currently shown
/// that holder.
#[derive(Default)]
pub(super) struct HolderVisibility {
    tracked: BTreeMap<Arc<str>, TrackedElection>,
    /// The election at which an unfinished sweep stopped.
    cursor: Option<Arc<str>>,
    unsettled_watchers: Vec<UnsettledWatcher>,
}

/// A notification that an election's lease holder has become hidden or visible.
pub(super) struct VisibilityChange {
    pub event: Arc<WatchEvent>,
    pub masked: bool,
    /// The only watcher to notify, or `None` for all watchers of the election.
    pub only_watcher: Option<Arc<Watcher>>,
}

impl HolderVisibility {
    /// True if there are no lease holders to recheck and no unsettled watchers.
    pub(super) fn is_idle(&self) -> bool {
        self.tracked.is_empty() && self.unsettled_watchers.is_empty()
    }

    /// Records a change that is being delivered, and returns whether its lease holder must be
    /// masked. `watched` is true if any watcher receives the change.
    pub(super) fn record_change(
        &mut self,
        event: &Arc<WatchEvent>,
        watched: bool,
        generation: u64,
        liveness: &dyn LeaseLiveness,
    ) -> bool {
        let Some(session) = event.holder() else {
            if event.topic() == WatchTopic::Elections {
                self.tracked.remove(&event.name);
            }
            return false;
        };
        let masked = !liveness.is_session_live(session);
        if watched {
            let tracked = TrackedElection { event: event.clone(), masked, generation };
            self.tracked.insert(event.name.clone(), tracked);
        } else {
            self.tracked.remove(&event.name);
        }
        masked
    }

    /// Registers a new watcher whose initial messages contained the elections `held`, with the
    /// holders of those in `masked` omitted. `changed` lists the elections with a change later than
    /// `after` that was already delivered.
    pub(super) fn add_watcher(
        &mut self,
        watcher: Arc<Watcher>,
        after: Revision,
        generation: u64,
        held: Vec<Arc<WatchEvent>>,
        masked: HashSet<Arc<str>>,
        changed: &HashSet<Arc<str>>,
    ) {
        for event in held {
            if changed.contains(&event.name) {
                continue;
            }
            let masked = masked.contains(&event.name);
            self.tracked.entry(event.name.clone()).or_insert(TrackedElection {
                event,
                masked,
                generation,
            });
        }
        self.unsettled_watchers.push(UnsettledWatcher { watcher, after, masked });
    }

    /// Compares the initial messages of new watchers with what the hub shows now, and returns the
    /// corrections to send. `position` is the last delivered revision.
    pub(super) fn settle_new_watchers(&mut self, position: Revision) -> Vec<VisibilityChange> {
        let mut flips = Vec::new();
        let (ready, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.unsettled_watchers)
            .into_iter()
            .partition(|s| s.after <= position);
        self.unsettled_watchers = waiting;
        for UnsettledWatcher { watcher, after, masked } in ready {
            watcher.mark_settled();
            self.for_each_matching(&watcher.filter, |name, tracked| {
                // Later changes went through the watcher's mailbox, so they already have the hub's
                // masking.
                let sent_masked = masked.contains(name);
                if tracked.event.revision <= after && sent_masked != tracked.masked {
                    let event = tracked.event.clone();
                    flips.push(VisibilityChange {
                        event,
                        masked: tracked.masked,
                        only_watcher: Some(watcher.clone()),
                    });
                }
            });
        }
        flips
    }

    fn for_each_matching(
        &self,
        filter: &WatchFilter,
        mut visit: impl FnMut(&str, &TrackedElection),
    ) {
        match filter {
            WatchFilter::One(name) => {
                if let Some((name, tracked)) = self.tracked.get_key_value(name.as_str()) {
                    visit(name, tracked);
                }
            }
            WatchFilter::Prefix(prefix) => {
                let from = (Bound::Included(prefix.as_str()), Bound::Unbounded);
                let range = self.tracked.range::<str, _>(from);
                for (name, tracked) in range.take_while(|(name, _)| name.starts_with(prefix)) {
                    visit(name, tracked);
                }
            }
        }
    }

    /// True if a sweep has started but not finished.
    pub(super) fn is_sweeping(&self) -> bool {
        self.cursor.is_some()
    }

    /// Rechecks the liveness of the next batch of watched lease holders, and returns the changes to
    /// send.
    pub(super) fn sweep(
        &mut self,
        liveness: &dyn LeaseLiveness,
        is_watched: impl Fn(&str) -> bool,
    ) -> Vec<VisibilityChange> {
        let mut flips = Vec::new();
        let mut gone = Vec::new();
        let from = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let range = self.tracked.range_mut::<Arc<str>, _>((from, Bound::Unbounded));
        for (checked, (name, tracked)) in range.enumerate() {
            if checked == MAX_CHECKS_PER_ROUND {
                break;
            }
            self.cursor = Some(name.clone());
            if !is_watched(name) {
                gone.push(name.clone());
                continue;
            }
            let live = tracked.event.holder().is_some_and(|s| liveness.is_session_live(s));
            if tracked.masked == live {
                tracked.masked = !live;
                let event = tracked.event.clone();
                flips.push(VisibilityChange { event, masked: !live, only_watcher: None });
            }
        }
        let last = self.tracked.last_key_value().map(|(name, _)| name);
        if self.cursor.as_ref() == last {
            self.cursor = None;
        }
        for name in gone {
            self.tracked.remove(&name);
        }
        flips
    }

    /// Discards everything recorded before feed generation `generation`.
    pub(super) fn discard_before(&mut self, generation: u64) {
        self.cursor = None;
        self.tracked.retain(|_, tracked| tracked.generation >= generation);
        self.unsettled_watchers.retain(|settling| !settling.watcher.is_older_than(generation));
    }
}
