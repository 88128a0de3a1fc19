//! The hub: takes what was applied, hands it to the watchers it concerns.
//!
//! Locks, in the order in which they may be taken: state, feed; index, feed. `publish` runs with
//! the state locked and takes the feed alone, for an append; whatever walks over watchers runs in
//! the pump, a task of its own, with the index locked.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use regent_core::effect::AppliedEntry;
use regent_core::id::{Incarnation, NodeId, Revision};
use regent_core::limits::MAX_ELECTIONS;
use regent_core::state::ReplicatedState;
use regent_rpc::convert::common::{From, parse_watch_start, service_name, stamp_to_proto};
use regent_rpc::convert::election::ObserveScope;
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use super::change::{EncodingVariant, encode_marker};
use super::feed::{ChangeFeed, DispatchWork, EntryChanges, RingBounds};
use super::index::WatcherIndex;
use super::initial_messages::UnreadRowLimit;
use super::liveness::{HolderVisibility, VisibilityChange};
use super::mailbox::{MailboxBounds, WatchEndReason, Watcher};
use super::stream::WatchStream;
use super::{LeaseLiveness, WatchFilter, WatchTopic};
use crate::aligned_sleep;
use crate::background_tasks::BackgroundTasks;
use crate::http::metrics::{KindLabel, Metrics};

/// Bounds and paces of a hub, each with its reason.
#[derive(Clone, Copy, Debug)]
pub struct WatchHubConfig {
    /// This node, for stamps.
    pub node: NodeId,
    /// Changes kept for resuming: minutes of a busy cluster's elections.
    pub ring_events: usize,
    /// Bytes of them: a small share of a node's 300 MiB.
    pub ring_bytes: usize,
    /// Messages one watcher may be behind: something else may hold it up for a third of a second,
    /// while there are 12,000 changes a second.
    pub mailbox_messages: usize,
    /// Bytes one watcher may be behind.
    pub mailbox_bytes: usize,
    /// Watchers of one node: twenty times what fan-out is measured with.
    pub max_watchers: usize,
    /// Rows of snapshots that wait to be read, of all watchers together: a snapshot of everything
    /// and half as much again. A row takes some hundred bytes.
    pub unread_rows: usize,
    /// How often a watcher that hears nothing is told how far it is.
    pub bookmark_interval: Duration,
    /// How often belief in watched holders is looked at again: a tenth of the smallest ttl that
    /// C6 allows, or less.
    pub liveness_check_interval: Duration,
}

impl WatchHubConfig {
    /// The product's figures.
    pub fn for_node(node: NodeId) -> Self {
        Self {
            node,
            ring_events: 65_536,
            ring_bytes: 16 * 1024 * 1024,
            mailbox_messages: 4_096,
            mailbox_bytes: 4 * 1024 * 1024,
            max_watchers: 20_000,
            unread_rows: MAX_ELECTIONS + MAX_ELECTIONS / 2,
            bookmark_interval: Duration::from_secs(10),
            liveness_check_interval: Duration::from_millis(100),
        }
    }

    fn mailbox_bounds(&self) -> MailboxBounds {
        MailboxBounds { messages: self.mailbox_messages, bytes: self.mailbox_bytes }
    }
}

/// The watch hub of a node; cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    shared: Arc<WatchHubShared>,
}

pub(super) struct WatchHubShared {
    pub config: WatchHubConfig,
    pub liveness: Arc<dyn LeaseLiveness>,
    metrics: Arc<Metrics>,
    pub feed: Mutex<ChangeFeed>,
    pub inner: Mutex<DispatchState>,
    pub wake: Notify,
    pub unread_limit: UnreadRowLimit,
    next_id: AtomicU64,
}

/// What the pump shares with watchers that join or leave.
#[derive(Default)]
pub(super) struct DispatchState {
    index: WatcherIndex,
    pub visibility: HolderVisibility,
    incarnation: Incarnation,
    /// Everything up to here was handed out.
    pub delivered_revision: Revision,
    /// Watches of earlier generations of the feed were ended.
    pub generation: u64,
    /// Ask for a sweep or bookmarks out of turn.
    sweep_now: bool,
    bookmark_now: bool,
    pub closed: bool,
}

impl WatchHub {
    /// Starts the pump on the current tokio runtime. It ends when the last handle and the last
    /// stream are gone.
    pub fn start(
        config: WatchHubConfig,
        liveness: Arc<dyn LeaseLiveness>,
        metrics: Arc<Metrics>,
        duties: &BackgroundTasks,
    ) -> Self {
        let shared = Arc::new(WatchHubShared {
            config,
            liveness,
            metrics,
            feed: Mutex::default(),
            inner: Mutex::default(),
            wake: Notify::new(),
            unread_limit: UnreadRowLimit::new(config.unread_rows),
            next_id: AtomicU64::new(1),
        });
        duties.spawn("watches", run_dispatcher(Arc::downgrade(&shared)));
        Self { shared }
    }

    /// An entry was applied; `state` is the state after it. Called with the state locked, after the
    /// lease clocks were fed.
    pub fn publish(&self, state: &ReplicatedState, applied: &AppliedEntry) {
        let config = &self.shared.config;
        let bounds = RingBounds { events: config.ring_events, bytes: config.ring_bytes };
        let (more, bytes) = {
            let mut feed = self.shared.feed.lock();
            (feed.publish(state, applied, bounds), feed.bytes())
        };
        if more {
            let count = applied.changes.len() as u64;
            self.shared.metrics.watch_changes.inc_by(count);
            self.shared.metrics.watch_ring.set(i64::try_from(bytes).unwrap_or(i64::MAX));
            self.shared.wake.notify_one();
        }
    }

    /// The whole state was replaced (or read at start): watches of before are ended.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
        self.shared.feed.lock().reset(state);
        self.shared.wake.notify_one();
    }

    /// `ElectionService.Observe`. The caller has checked the right, and has made the read as fresh
    /// as it wants it (a linearizable snapshot needs a read index first).
    ///
    /// # Errors
    /// INVALID_ARGUMENT for a bad request, OUT_OF_RANGE where it cannot go on, UNAVAILABLE if this
    /// node is behind, RESOURCE_EXHAUSTED for too many watchers.
    pub fn observe(
        &self,
        state: &RwLock<ReplicatedState>,
        request: &v1::ObserveRequest,
    ) -> Result<WatchStream, Status> {
        let filter = match ObserveScope::of(request).map_err(Status::from)? {
            ObserveScope::One(name) => WatchFilter::One(name.to_string()),
            ObserveScope::Prefix(prefix) => WatchFilter::Prefix(prefix),
            ObserveScope::All => WatchFilter::Prefix(String::new()),
        };
        let from = parse_watch_start("from", request.from).map_err(Status::from)?;
        self.subscribe(state, WatchTopic::Elections, filter, from)
    }

    /// `TopologyService.WatchServices`; as [`Hub::observe`].
    ///
    /// # Errors
    /// As [`Hub::observe`].
    pub fn watch_services(
        &self,
        state: &RwLock<ReplicatedState>,
        request: &v1::WatchServicesRequest,
    ) -> Result<WatchStream, Status> {
        let filter = if request.name.is_empty() {
            WatchFilter::Prefix(String::new())
        } else {
            WatchFilter::One(service_name("name", &request.name).map_err(Status::from)?.to_string())
        };
        let from = parse_watch_start("from", request.from).map_err(Status::from)?;
        self.subscribe(state, WatchTopic::Services, filter, from)
    }

    /// Belief may have changed at large (a read index round came back after a silence): look now.
    pub fn recheck_liveness(&self) {
        self.shared.inner.lock().sweep_now = true;
        self.shared.wake.notify_one();
    }

    /// Tells every watcher now how far it is.
    pub fn bookmark_now(&self) {
        self.shared.inner.lock().bookmark_now = true;
        self.shared.wake.notify_one();
    }

    /// Ends every watch because the node shuts down, and takes no new ones.
    pub fn close(&self) {
        self.shared.inner.lock().closed = true;
        self.shared.end_all(WatchEndReason::Closing, u64::MAX);
    }

    /// How many watch.
    pub fn watcher_count(&self) -> usize {
        self.shared.inner.lock().index.count()
    }

    /// Whether no belief has to be looked at again.
    #[cfg(test)]
    pub(super) fn is_belief_idle(&self) -> bool {
        self.shared.inner.lock().visibility.is_idle()
    }

    /// Joins: the watcher is put into the index *first*, so that whatever is published after the
    /// state was read lands in its mailbox; what was published before is dropped there again.
    pub(super) fn subscribe(
        &self,
        state: &RwLock<ReplicatedState>,
        topic: WatchTopic,
        filter: WatchFilter,
        from: From,
    ) -> Result<WatchStream, Status> {
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let watcher = Arc::new(Watcher::new(id, topic, filter));
        self.shared.register_watcher(&watcher)?;
        // From here on dropping the stream takes the watcher out again.
        let stream = WatchStream::new(self.shared.clone(), watcher.clone());
        let joined = match from {
            From::Snapshot => self.shared.snapshot(state, &watcher)?,
            From::After(incarnation, revision) => {
                self.shared.resume(state, &watcher, incarnation, revision)?
            }
        };
        self.shared.activate_watcher(&watcher, joined);
        Ok(stream)
    }
}

impl WatchHubShared {
    fn register_watcher(&self, watcher: &Arc<Watcher>) -> Result<(), Status> {
        let mut inner = self.inner.lock();
        if inner.closed {
            return Err(WatchEndReason::Closing.status());
        }
        if inner.index.count() >= self.config.max_watchers {
            let text = format!(
                "this coordinator has reached its limit of {} watchers (clients that stream \
                 changes)",
                self.config.max_watchers
            );
            return Err(status::quota("max_watchers", text));
        }
        inner.index.insert(watcher.clone());
        let kind = watcher.topic.as_str();
        self.metrics.watchers.get_or_create(&KindLabel { kind }).inc();
        Ok(())
    }

    /// Takes a watcher out; harmless if it is out already.
    pub(super) fn unregister_watcher(&self, watcher: &Watcher) {
        if self.inner.lock().index.remove(watcher) {
            let kind = watcher.topic.as_str();
            self.metrics.watchers.get_or_create(&KindLabel { kind }).dec();
        }
    }

    /// Ends every watch that began before `generation`.
    fn end_all(&self, why: WatchEndReason, generation: u64) {
        let everybody = {
            let mut inner = self.inner.lock();
            inner.generation = generation;
            inner.visibility.discard_before(generation);
            let closing = why == WatchEndReason::Closing;
            inner.index.drain(|watcher| closing || watcher.is_older_than(generation))
        };
        for watcher in everybody {
            watcher.end(why);
            let kind = watcher.topic.as_str();
            self.metrics.watchers.get_or_create(&KindLabel { kind }).dec();
            self.metrics.watchers_cut_off.get_or_create(&KindLabel { kind: why.as_str() }).inc();
        }
    }

    /// One round of the pump; returns when belief must be looked at again.
    fn dispatch_round(&self, sweep: bool, bookmark: bool) -> NextLivenessCheck {
        let (work, incarnation, position) = self.feed.lock().take_pending();
        for work in work {
            match work {
                DispatchWork::Deliver(group) => self.deliver_changes(&group),
                DispatchWork::End(why, generation) => self.end_all(why, generation),
            }
        }
        let mut inner = self.inner.lock();
        inner.incarnation = incarnation;
        inner.delivered_revision = position;
        let sweep = std::mem::take(&mut inner.sweep_now) || sweep;
        let mut flips = inner.visibility.settle_new_watchers(position);
        if sweep {
            let DispatchState { visibility, index, .. } = &mut *inner;
            flips.extend(visibility.sweep(self.liveness.as_ref(), |name| {
                index.watchers_of(WatchTopic::Elections, name).next().is_some()
            }));
        }
        let mut slow_watchers = Vec::new();
        for flip in flips {
            self.deliver_visibility_change(&inner, &flip, &mut slow_watchers);
        }
        let is_forced = std::mem::take(&mut inner.bookmark_now);
        if is_forced || bookmark {
            self.send_bookmarks(&inner, is_forced, &mut slow_watchers);
        }
        let next_check = match &inner.visibility {
            visibility if visibility.is_sweeping() => NextLivenessCheck::AtOnce,
            visibility if visibility.is_idle() => NextLivenessCheck::Never,
            _ => NextLivenessCheck::Later,
        };
        drop(inner);
        self.remove_slow_watchers(&slow_watchers);
        next_check
    }

    fn deliver_changes(&self, group: &EntryChanges) {
        let bounds = self.config.mailbox_bounds();
        let mut slow_watchers = Vec::new();
        let mut sent = 0_u64;
        {
            let mut inner = self.inner.lock();
            let DispatchState { index, visibility, generation, .. } = &mut *inner;
            // For each watched prefix the place of its last event in this group.
            let mut last_of: HashMap<&str, usize> = HashMap::new();
            if group.events.len() > 1 {
                for (at, event) in group.events.iter().enumerate() {
                    for (prefix, _) in index.prefixes(event.topic(), &event.name) {
                        last_of.insert(prefix, at);
                    }
                }
            }
            for (at, event) in group.events.iter().enumerate() {
                let topic = event.topic();
                let watched = index.watchers_of(topic, &event.name).next().is_some();
                let masked =
                    visibility.record_change(event, watched, *generation, self.liveness.as_ref());
                if !watched {
                    continue;
                }
                let mut give = |watcher: &Arc<Watcher>, bytes: Bytes| {
                    sent += 1;
                    if !watcher.deliver(group.revision, bytes, bounds) {
                        slow_watchers.push(watcher.clone());
                    }
                };
                for watcher in index.exact(topic, &event.name) {
                    give(watcher, event.encoded(EncodingVariant { masked, more_follow: false }));
                }
                for (prefix, watchers) in index.prefixes(topic, &event.name) {
                    let more_follow = last_of.get(prefix).is_some_and(|last| *last > at);
                    for watcher in watchers.values() {
                        give(watcher, event.encoded(EncodingVariant { masked, more_follow }));
                    }
                }
            }
        }
        self.metrics.watch_deliveries.inc_by(sent);
        self.remove_slow_watchers(&slow_watchers);
    }

    fn deliver_visibility_change(
        &self,
        inner: &DispatchState,
        flip: &VisibilityChange,
        slow_watchers: &mut Vec<Arc<Watcher>>,
    ) {
        let bounds = self.config.mailbox_bounds();
        let bytes = flip.event.encode(inner.delivered_revision, flip.masked);
        let mut give = |watcher: &Arc<Watcher>| {
            if !watcher.deliver_visibility_change(bytes.clone(), bounds) {
                slow_watchers.push(watcher.clone());
            }
        };
        match &flip.only_watcher {
            Some(watcher) => give(watcher),
            None => inner.index.watchers_of(WatchTopic::Elections, &flip.event.name).for_each(give),
        }
    }

    fn send_bookmarks(
        &self,
        inner: &DispatchState,
        is_forced: bool,
        slow_watchers: &mut Vec<Arc<Watcher>>,
    ) {
        let age_ms = self.liveness.age_ms();
        let stamp =
            stamp_to_proto(inner.incarnation, inner.delivered_revision, self.config.node, age_ms);
        for topic in WatchTopic::ALL {
            let bytes = encode_marker(topic, stamp, false);
            for watcher in inner.index.all(topic) {
                if !watcher.deliver_bookmark(bytes.clone(), is_forced) {
                    slow_watchers.push(watcher.clone());
                }
            }
        }
    }

    fn remove_slow_watchers(&self, slow_watchers: &[Arc<Watcher>]) {
        for watcher in slow_watchers {
            self.unregister_watcher(watcher);
            let kind = WatchEndReason::Slow.as_str();
            self.metrics.watchers_cut_off.get_or_create(&KindLabel { kind }).inc();
            tracing::info!(
                filter = %watcher.filter,
                "closed a watch stream because its client was reading too slowly"
            );
        }
    }
}

/// When belief must be looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextLivenessCheck {
    /// A sweep is not finished.
    AtOnce,
    /// After the interval.
    Later,
    /// There is nothing to look at.
    Never,
}

/// The pump: woken by a change, and by its clock while there is belief to look at.
async fn run_dispatcher(hub: std::sync::Weak<WatchHubShared>) {
    let mut next_sweep = Instant::now();
    let mut next_bookmark = None;
    let mut next_check = NextLivenessCheck::Never;
    loop {
        let Some(shared) = hub.upgrade() else { return };
        let WatchHubConfig { liveness_check_interval, bookmark_interval, .. } = shared.config;
        // At least once a second, to notice that the hub is gone.
        let bookmark_at = *next_bookmark.get_or_insert_with(|| Instant::now() + bookmark_interval);
        let mut until = bookmark_at
            .min(Instant::now() + aligned_sleep::until_next_tick(Duration::from_secs(1)));
        if next_check == NextLivenessCheck::AtOnce {
            next_sweep = Instant::now();
        }
        if next_check != NextLivenessCheck::Never {
            until = until.min(next_sweep);
        }
        let _ = tokio::time::timeout_at(until, shared.wake.notified()).await;
        // Rounds that follow each other at once let others in between.
        tokio::task::yield_now().await;
        let now = Instant::now();
        let sweep = next_check != NextLivenessCheck::Never && now >= next_sweep;
        let bookmark = now >= bookmark_at;
        if sweep || next_check == NextLivenessCheck::Never {
            next_sweep = now + liveness_check_interval;
        }
        if bookmark {
            next_bookmark = None;
        }
        next_check = shared.dispatch_round(sweep, bookmark);
    }
}
