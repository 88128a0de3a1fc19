//! What watchers have been told about live holders (C3), and when they must be told anew.
//!
//! Belief is no entry of the log: it ends by the clock on this node alone. So the hub remembers,
//! for each watched election with a holder, whether it shows the holder. It looks again every so
//! often. A watcher that has just joined was told holders separately. The hub compares them once
//! with what it shows (*settled*). From then on the watcher hears every change of belief.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use regent_core::id::Revision;

use super::change::WatchEvent;
use super::mailbox::Watcher;
use super::{LeaseLiveness, WatchFilter, WatchTopic};

/// Elections looked at in one go: it holds the index, and 10,000 looks take about a millisecond.
/// What is left of a sweep is looked at in the next round, which comes at once: a holder must not be
/// named past belief because many others are watched, too (C3).
const MAX_CHECKS_PER_ROUND: usize = 10_000;

struct TrackedElection {
    event: Arc<WatchEvent>,
    masked: bool,
    /// Of the feed when it was looked at.
    generation: u64,
}

struct UnsettledWatcher {
    watcher: Arc<Watcher>,
    after: Revision,
    /// Names whose holder it was not told.
    masked: HashSet<Arc<str>>,
}

/// The hub's memory of belief.
#[derive(Default)]
pub(super) struct HolderVisibility {
    tracked: BTreeMap<Arc<str>, TrackedElection>,
    /// Where the last sweep stopped.
    cursor: Option<Arc<str>>,
    unsettled_watchers: Vec<UnsettledWatcher>,
}

/// An election is shown differently from now on, and watchers must be told.
pub(super) struct VisibilityChange {
    pub event: Arc<WatchEvent>,
    pub masked: bool,
    /// The only watcher to tell; `None`: all that see the election.
    pub only_watcher: Option<Arc<Watcher>>,
}

impl HolderVisibility {
    /// Whether there is anything to look at again.
    pub(super) fn is_idle(&self) -> bool {
        self.tracked.is_empty() && self.unsettled_watchers.is_empty()
    }

    /// A change is handed out; returns whether its holder is left out. `watched`: whether any
    /// watcher sees the change.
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

    /// A watcher has joined and was told `held` elections with these holders left out (`masked`).
    /// `changed`: names that changed after `after` and were handed out already.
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

    /// Compares what new watchers were told with what the hub shows. The pump stands at `position`.
    pub(super) fn settle_new_watchers(&mut self, position: Revision) -> Vec<VisibilityChange> {
        let mut flips = Vec::new();
        let (ready, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.unsettled_watchers)
            .into_iter()
            .partition(|s| s.after <= position);
        self.unsettled_watchers = waiting;
        for UnsettledWatcher { watcher, after, masked } in ready {
            watcher.mark_settled();
            self.for_each_matching(&watcher.filter, |name, tracked| {
                // Later changes came through the watcher's mailbox, shown as the hub shows them.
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

    /// Whether a sweep has been begun and not finished.
    pub(super) fn is_sweeping(&self) -> bool {
        self.cursor.is_some()
    }

    /// Looks at (some of) the watched holders again.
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

    /// Everything of before `generation` is void.
    pub(super) fn discard_before(&mut self, generation: u64) {
        self.cursor = None;
        self.tracked.retain(|_, tracked| tracked.generation >= generation);
        self.unsettled_watchers.retain(|settling| !settling.watcher.is_older_than(generation));
    }
}
