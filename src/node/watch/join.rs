//! Joining: what a watcher is served before its mailbox, and where its mailbox begins.
//!
//! A watcher is in the index before anything here runs. So whatever is published after the state
//! was read lands in its mailbox, and what was published before is dropped there again: nothing is
//! missed and nothing is told twice between a snapshot and the first change (S12).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::RwLock;
use regent_core::id::{ElectionName, Incarnation, Revision, ServiceName};
use regent_core::mutant::{Mutant, leaves_out};
use regent_core::state::ReplicatedState;
use regent_core::state::election::Election;
use regent_rpc::convert::common::stamp_to_proto;
use regent_rpc::convert::status;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::change::{ChangedRow, EncodingVariant, WatchEvent, encode_marker};
use super::feed::ResumeError;
use super::hub::WatchHubShared;
use super::initial_messages::InitialMessages;
use super::mailbox::{WatchEndReason, Watcher};
use super::{WatchFilter, WatchTopic};

/// Rows whose sessions are looked up under one lock of the state.
const ROWS_PER_STATE_LOCK: usize = 1_000;

/// What a watcher is served before its mailbox.
pub(super) struct WatchStart {
    /// Everything up to here is in `rows`, or was seen before.
    revision: Revision,
    incarnation: Incarnation,
    generation: u64,
    /// Changes since the watcher left, each with whether more of its entry follow.
    replay: Vec<(Arc<WatchEvent>, bool)>,
    /// Rows as they are: of a snapshot, or those whose holder a resumed watcher must be told about
    /// because another node told it last.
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
            // Under the state's lock the feed stands exactly at its revision.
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
        if leaves_out(Mutant::WatchResumes) {
            // The client library asks for its last event again, so the second one is the first that it lacks.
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

    /// Decides how everything served first is shown, and lets the mailbox begin behind it.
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
        // A snapshot can be gone on from only as a whole, so its rows carry no revision.
        let label = if is_snapshot { Revision(0) } else { revision };
        for event in rows {
            let masked = show(&event);
            messages.push((event, InitialEncoding::Row { label, masked }));
        }
        let stamp = stamp_to_proto(incarnation, revision, self.config.node, self.liveness.age_ms());
        watcher.set_initial_messages(InitialMessages::new(
            messages,
            encode_marker(watcher.topic, stamp, is_snapshot),
            row_permit,
        ));
        {
            let mut inner = self.inner.lock();
            watcher.start_after(revision, generation);
            if generation < inner.generation {
                // What it was to be served has become void before it was in.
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

/// How something served first is shown.
#[derive(Clone, Copy, Debug)]
pub(super) enum InitialEncoding {
    Change(EncodingVariant),
    Row { label: Revision, masked: bool },
}

/// Rows picked under the state's lock, cheaply; what else they need is looked up in small bites, so
/// that a snapshot of everything does not hold up `apply`.
enum SnapshotRows {
    Elections(Vec<(ElectionName, Arc<Election>)>),
    Services(Vec<Arc<WatchEvent>>),
}

impl SnapshotRows {
    /// `seen`: for a resumed watch, the revision it has seen; then only held elections that have
    /// not changed since are taken: belief in their holders is all that may differ from what the
    /// watcher knows.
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

/// The rows of `table` that `filter` covers, found by its order.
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
    // One name: the first row is it, or it is not there. A prefix: its rows stand together. No
    // prefix is no name, so the whole table is looked at.
    range.take_while(move |(name, _)| filter.matches(text(name)))
}

fn resume_error_to_status(why: ResumeError) -> Status {
    match why {
        ResumeError::Incarnation => WatchEndReason::Incarnation.status(),
        ResumeError::Compacted { oldest } => status::compacted(format!(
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
