//! The watch hub delivers applied changes to the watchers that subscribed to them.
//!
//! Lock order: the state before the feed, and the watcher index before the feed. `publish` runs
//! with the state locked, and only locks the feed to append. Everything that iterates over watchers
//! runs in a separate dispatch task, with the index locked.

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
use regent_rpc::convert::common::{
    From, parse_service_name, parse_watch_start, response_stamp_to_proto,
};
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
use crate::http::metrics::{KindLabel, Metrics};
use crate::runtime::background_tasks::BackgroundTasks;

/// Limits and intervals of the watch hub.
#[derive(Clone, Copy, Debug)]
pub struct WatchHubConfig {
    /// This coordinator's id, which is sent in each `Stamp`.
    pub node: NodeId,
    /// Number of changes kept so that watches can resume. The default covers minutes of election
    /// changes in a busy cluster.
    pub ring_events: usize,
    /// Maximum total size of the kept changes. The default is a small share of a coordinator's 300
    /// MiB memory budget.
    pub ring_bytes: usize,
    /// Number of messages that a watcher may fall behind. The default tolerates a stall of a third
    /// of a second at 12,000 changes per second.
    pub mailbox_messages: usize,
    /// Number of bytes that a watcher may fall behind.
    pub mailbox_bytes: usize,
    /// Maximum number of watchers on one coordinator. The default is twenty times the number with
    /// which fan-out is measured.
    pub max_watchers: usize,
    /// Maximum number of unread snapshot rows across all watchers. The default is 1.5 times a
    /// snapshot of all elections. A row takes a few hundred bytes.
    pub unread_rows: usize,
    /// How often an idle watcher is sent a bookmark with the current revision.
    pub bookmark_interval: Duration,
    /// How often the liveness of watched lease holders is rechecked. At most a tenth of the
    /// shortest TTL that the lease timing budget (C6) allows.
    pub liveness_check_interval: Duration,
}

impl WatchHubConfig {
    /// Returns the production settings for the coordinator `node`.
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

/// A cheaply cloneable handle to the component that delivers changes to this coordinator's
/// watchers.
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

/// The state that the dispatch task shares with watchers that subscribe or unsubscribe.
#[derive(Default)]
pub(super) struct DispatchState {
    index: WatcherIndex,
    pub visibility: HolderVisibility,
    incarnation: Incarnation,
    /// All changes up to this revision have been delivered to the mailboxes.
    pub delivered_revision: Revision,
    /// All watches from feed generations before this one have been ended.
    pub generation: u64,
    /// Requests a liveness sweep ahead of schedule. `send_bookmark_now` does the same for
    /// bookmarks.
    sweep_now: bool,
    bookmark_now: bool,
    pub closed: bool,
}

impl WatchHub {
    /// Starts the dispatch task on the current tokio runtime. The task ends when the last handle
    /// and the last stream are dropped.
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

    /// Publishes the changes of an applied entry; `state` is the state after that entry. Called
    /// with the state locked, after the lease clocks have been updated.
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

    /// Ends all existing watches, because the whole state was replaced or was loaded at startup.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
        self.shared.feed.lock().reset(state);
        self.shared.wake.notify_one();
    }

    /// Starts a watch for `ElectionService.Observe`. The caller must have checked permissions and,
    /// for a linearizable snapshot, waited for a read index.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` for a bad request, `OUT_OF_RANGE` if the watch cannot resume,
    /// `UNAVAILABLE` if this coordinator is behind, and `RESOURCE_EXHAUSTED` if there are too many
    /// watchers.
    pub fn observe_elections(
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

    /// Starts a watch for `TopologyService.WatchServices`, with the same preconditions as
    /// [`WatchHub::observe_elections`].
    ///
    /// # Errors
    /// The same as for [`WatchHub::observe_elections`].
    pub fn watch_services(
        &self,
        state: &RwLock<ReplicatedState>,
        request: &v1::WatchServicesRequest,
    ) -> Result<WatchStream, Status> {
        let filter = if request.name.is_empty() {
            WatchFilter::Prefix(String::new())
        } else {
            WatchFilter::One(
                parse_service_name("name", &request.name).map_err(Status::from)?.to_string(),
            )
        };
        let from = parse_watch_start("from", request.from).map_err(Status::from)?;
        self.subscribe(state, WatchTopic::Services, filter, from)
    }

    /// Rechecks all watched lease holders now. Used when the liveness of many may have changed,
    /// such as when a ReadIndex round succeeds after an outage.
    pub fn recheck_liveness(&self) {
        self.shared.inner.lock().sweep_now = true;
        self.shared.wake.notify_one();
    }

    /// Sends watchers a bookmark with the current revision now.
    pub fn send_bookmark_now(&self) {
        self.shared.inner.lock().bookmark_now = true;
        self.shared.wake.notify_one();
    }

    /// Ends every watch and refuses new ones, because the coordinator is shutting down.
    pub fn close(&self) {
        self.shared.inner.lock().closed = true;
        self.shared.end_all(WatchEndReason::Closing, u64::MAX);
    }

    pub fn watcher_count(&self) -> usize {
        self.shared.inner.lock().index.count()
    }

    /// True if there are no lease holders to recheck.
    #[cfg(test)]
    pub(super) fn is_belief_idle(&self) -> bool {
        self.shared.inner.lock().visibility.is_idle()
    }

    /// Starts a watch. The watcher is added to the index before the state is read, so that no later
    /// change can miss its mailbox. Earlier changes are then removed from the mailbox as
    /// duplicates.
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
        // From here on, dropping the stream removes the watcher from the index.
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
            return Err(status::quota_exceeded("max_watchers", text));
        }
        inner.index.insert(watcher.clone());
        let kind = watcher.topic.as_str();
        self.metrics.watchers.get_or_create(&KindLabel { kind }).inc();
        Ok(())
    }

    /// Removes a watcher from the index, if it is still there.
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

    /// Runs one round of the dispatch task, and returns when lease liveness must next be checked.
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
            // For each watched prefix, the index of the last event of this entry that matches it.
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
        let stamp = response_stamp_to_proto(
            inner.incarnation,
            inner.delivered_revision,
            self.config.node,
            age_ms,
        );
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

/// When the dispatch task must next check the liveness of lease holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextLivenessCheck {
    /// Immediately, because a sweep is unfinished.
    AtOnce,
    /// After the regular interval.
    Later,
    /// No check is scheduled, because no lease holder is watched.
    Never,
}

/// The dispatch task. It wakes for each change, and periodically while there are lease holders to
/// recheck.
async fn run_dispatcher(hub: std::sync::Weak<WatchHubShared>) {
    let mut next_sweep = Instant::now();
    let mut next_bookmark = None;
    let mut next_check = NextLivenessCheck::Never;
    loop {
        let Some(shared) = hub.upgrade() else { return };
        let WatchHubConfig { liveness_check_interval, bookmark_interval, .. } = shared.config;
        // Wake at least once per second, to notice when the hub has been dropped.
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
        // Let other tasks run between back-to-back rounds.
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
