//! Starts a watch, either with a snapshot or by replaying the changes since a given revision.
//!
//! The watcher is already in the index, so its mailbox receives everything that is published after
//! the state is read, and earlier changes are discarded. No change is therefore lost or duplicated
//! after the snapshot, as the ordered watch delivery rule (S12) requires.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::RwLock;
use regent_core::id::{ElectionName, Incarnation, Revision, ServiceName};
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::state::ReplicatedState;
use regent_core::state::election::Election;
use regent_rpc::convert::common::response_stamp_to_proto;
use regent_rpc::convert::status;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::change::{ChangedRow, EncodingVariant, WatchEvent, encode_marker};
use super::feed::ResumeError;
use super::hub::WatchHubShared;
use super::initial_messages::InitialMessages;
use super::mailbox::{WatchEndReason, Watcher};
use super::{WatchFilter, WatchTopic};

/// Number of election rows whose sessions are looked up each time the state is locked.
const ROWS_PER_STATE_LOCK: usize = 1_000;

/// The data that a new watcher receives before the live changes in its mailbox.
pub(super) struct WatchStart {
    /// The revision up to which the watcher is current once it has read `replay` and `rows`.
    revision: Revision,
    incarnation: Incarnation,
    generation: u64,
    /// The changes that a resuming watcher missed, each with whether more changes of the same entry
    /// follow.
    replay: Vec<(Arc<WatchEvent>, bool)>,
    /// The rows of a snapshot. For a resumed watch, the elections whose lease holder must be sent
    /// again because another coordinator may have masked it differently.
    rows: Vec<Arc<WatchEvent>>,
    is_snapshot: bool,
    row_permit: OwnedSemaphorePermit,
}

impl WatchHubShared {
    pub(super) fn snapshot(
        &self,
        state: &RwLock<ReplicatedState>,
        watcher: &Watcher,
    ) -> Result<WatchStart, Status> {
        let (revision, incarnation, generation, rows) = {
            let state = state.read();
            let rows = SnapshotRows::collect(&state, watcher, None);
            (state.revision(), state.incarnation(), self.feed.lock().generation(), rows)
        };
        let row_permit = self.unread_limit.reserve(rows.len())?;
        let rows = rows.into_events(state);
        Ok(WatchStart {
            revision,
            incarnation,
            generation,
            replay: Vec::new(),
            rows,
            is_snapshot: true,
            row_permit,
        })
    }

    pub(super) fn resume(
        &self,
        state: &RwLock<ReplicatedState>,
        watcher: &Watcher,
        incarnation: Incarnation,
        revision: Revision,
    ) -> Result<WatchStart, Status> {
        let (groups, at, generation, rows) = {
            let state = state.read();
            let rows = SnapshotRows::collect(&state, watcher, Some(revision));
            // While the state is locked, the feed is exactly at the state's revision.
            let feed = self.feed.lock();
            let (groups, at) =
                feed.changes_after(incarnation, revision).map_err(resume_error_to_status)?;
            (groups, at, feed.generation(), rows)
        };
        let mut replay = Vec::new();
        for group in &groups {
            let seen = group.events.iter().filter(|event| {
                event.topic() == watcher.topic && watcher.filter.matches(&event.name)
            });
            let seen: Vec<_> = seen.cloned().collect();
            let last = seen.len().saturating_sub(1);
            replay.extend(seen.into_iter().enumerate().map(|(i, event)| (event, i < last)));
        }
        if is_rule_disabled(Mutant::WatchResumes) {
            // The client library requests its last event again, so the second event is the first
            // that it lacks.
            replay.drain(..replay.len().min(2));
        }
        let row_permit = self.unread_limit.reserve(rows.len() + replay.len())?;
        let rows = rows.into_events(state);
        Ok(WatchStart {
            revision: at,
            incarnation,
            generation,
            replay,
            rows,
            is_snapshot: false,
            row_permit,
        })
    }

    /// Masks the lease holders in the watcher's initial messages as needed, queues those messages,
    /// and makes the mailbox continue after them.
    pub(super) fn activate_watcher(&self, watcher: &Arc<Watcher>, joined: WatchStart) {
        let WatchStart { revision, incarnation, generation, replay, rows, is_snapshot, row_permit } =
            joined;
        let mut masked: HashSet<Arc<str>> = HashSet::new();
        let mut held: HashMap<Arc<str>, Arc<WatchEvent>> = HashMap::new();
        let mut messages: Vec<(Arc<WatchEvent>, InitialEncoding)> =
            Vec::with_capacity(replay.len());
        let mut show = |event: &Arc<WatchEvent>| {
            held.remove(&event.name);
            masked.remove(&event.name);
            let Some(session) = event.holder() else { return false };
            held.insert(event.name.clone(), event.clone());
            let hide = !self.liveness.is_session_live(session);
            if hide {
                masked.insert(event.name.clone());
            }
            hide
        };
        for (event, more_follow) in replay {
            let masked = show(&event);
            messages
                .push((event, InitialEncoding::Change(EncodingVariant { masked, more_follow })));
        }
        // A watch cannot resume in the middle of a snapshot, so snapshot rows carry no revision.
        let label = if is_snapshot { Revision(0) } else { revision };
        for event in rows {
            let masked = show(&event);
            messages.push((event, InitialEncoding::Row { label, masked }));
        }
        let stamp = response_stamp_to_proto(
            incarnation,
            revision,
            self.config.node,
            self.liveness.age_ms(),
        );
        watcher.set_initial_messages(InitialMessages::new(
            messages,
            encode_marker(watcher.topic, stamp, is_snapshot),
            row_permit,
        ));
        {
            let mut inner = self.inner.lock();
            watcher.start_after(revision, generation);
            if generation < inner.generation {
                // The feed was reset while the watcher was subscribing, so its initial messages are
                // obsolete.
                watcher.end(if inner.closed {
                    WatchEndReason::Closing
                } else {
                    WatchEndReason::Compacted
                });
            }
            let changed = if inner.delivered_revision > revision {
                let since = self.feed.lock().changes_after(incarnation, revision);
                let groups = since.map(|(groups, _)| groups).unwrap_or_default();
                let events = groups.iter().flat_map(|group| &group.events);
                events.map(|event| event.name.clone()).collect()
            } else {
                HashSet::new()
            };
            if !watcher.has_ended() {
                let held = held.into_values().collect();
                inner.visibility.add_watcher(
                    watcher.clone(),
                    revision,
                    generation,
                    held,
                    masked,
                    &changed,
                );
            }
        }
        self.wake.notify_one();
    }
}

/// Selects how one of a watcher's initial messages is encoded.
#[derive(Clone, Copy, Debug)]
pub(super) enum InitialEncoding {
    Change(EncodingVariant),
    Row { label: Revision, masked: bool },
}

/// The rows for a new watcher, collected cheaply under the state lock. Their session details are
/// looked up later in chunks, so that a large snapshot does not block the state machine.
enum SnapshotRows {
    Elections(Vec<(ElectionName, Arc<Election>)>),
    Services(Vec<Arc<WatchEvent>>),
}

impl SnapshotRows {
    /// Collects the rows that the watcher's filter matches. For a resumed watch, `seen` is its last
    /// revision, and only unchanged elections with a lease holder are collected, because their
    /// masking may differ from what the watcher last received.
    fn collect(state: &ReplicatedState, watcher: &Watcher, seen: Option<Revision>) -> Self {
        match watcher.topic {
            WatchTopic::Elections => {
                let rows =
                    matching_rows(state.elections(), &watcher.filter, ElectionName::as_str, |n| {
                        ElectionName::parse(n).ok()
                    });
                let rows = rows.filter(|(_, row)| {
                    seen.is_none_or(|seen| row.changed <= seen && row.holder.is_some())
                });
                Self::Elections(rows.map(|(name, row)| (name.clone(), row.clone())).collect())
            }
            WatchTopic::Services if seen.is_some() => Self::Services(Vec::new()),
            WatchTopic::Services => {
                let rows =
                    matching_rows(state.services(), &watcher.filter, ServiceName::as_str, |n| {
                        ServiceName::parse(n).ok()
                    });
                let events = rows.map(|(name, row)| {
                    let row = ChangedRow::service(state, name, row.clone());
                    Arc::new(WatchEvent::new(name.as_str().into(), state.revision(), row))
                });
                Self::Services(events.collect())
            }
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Elections(rows) => rows.len(),
            Self::Services(events) => events.len(),
        }
    }

    fn into_events(self, state: &RwLock<ReplicatedState>) -> Vec<Arc<WatchEvent>> {
        let rows = match self {
            Self::Services(events) => return events,
            Self::Elections(rows) => rows,
        };
        let mut events = Vec::with_capacity(rows.len());
        for chunk in rows.chunks(ROWS_PER_STATE_LOCK) {
            let state = state.read();
            for (name, row) in chunk {
                let changed = row.changed;
                let row = ChangedRow::election(&state, name, row.clone());
                events.push(Arc::new(WatchEvent::new(name.as_str().into(), changed, row)));
            }
        }
        events
    }
}

/// Returns the rows of `table` that match `filter`, using a range scan.
fn matching_rows<'a, K: Ord, V>(
    table: &'a BTreeMap<K, V>,
    filter: &'a WatchFilter,
    text: impl Fn(&K) -> &str + 'a,
    parse: impl Fn(&str) -> Option<K>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let first = match filter {
        WatchFilter::One(name) | WatchFilter::Prefix(name) => parse(name),
    };
    let range = match first {
        Some(first) => table.range(first..),
        None => table.range(..),
    };
    // An exact name is either the first row or absent, and the rows of a prefix are adjacent. The
    // empty prefix is not a valid name, so it scans the whole table.
    range.take_while(move |(name, _)| filter.matches(text(name)))
}

fn resume_error_to_status(why: ResumeError) -> Status {
    match why {
        ResumeError::Incarnation => WatchEndReason::Incarnation.status(),
        ResumeError::Compacted { oldest } => status::watch_position_compacted(format!(
            "the changes after this revision are no longer kept (the oldest revision is \
             {oldest}); restart the watch"
        )),
        ResumeError::Ahead { applied } => {
            let mut refused = status::Refused::of("node_behind");
            refused.hint = "try another coordinator, or retry this one shortly".into();
            let text = format!("this coordinator has applied only up to revision {applied}");
            refused.into_status(Code::Unavailable, text)
        }
    }
}
