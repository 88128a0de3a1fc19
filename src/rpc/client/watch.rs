//! Watches that survive reconnections. A watch delivers a snapshot and then every change once and
//! in order, as the ordered watch delivery rule (S12) requires.
//!
//! When a stream breaks, the watch resumes on another coordinator after the last revision it
//! received. If compaction or a restore makes that impossible, it emits [`Seen::Restart`] and a new
//! snapshot. The consumer must then discard all rows that the new snapshot does not contain.

use std::future::Future;
use std::time::Duration;

use regent_core::id::{Revision, ServiceName};
use tonic::{Code, Status, Streaming};

use super::{CallError, Client, Safety};
use crate::backoff::Backoff;
use crate::calls::CoordinatorRpcConnection;
use crate::convert::common::{From, response_stamp_from_proto, watch_start_to_proto};
use crate::convert::election::ObserveScope;
use crate::method;
use crate::pb::v1;

/// Backoff between attempts to resume the watch.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// A stream that is silent for this long counts as broken, because a healthy coordinator sends
/// bookmarks even when nothing changes. A frozen coordinator keeps its connections open.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(25);

/// An event that a watch delivers to its consumer.
#[derive(Clone, Debug, PartialEq)]
pub enum Seen<C> {
    /// A snapshot begins, and all earlier events are obsolete. Emitted at the start of a watch from
    /// a snapshot, and whenever the watch cannot resume.
    Restart,
    /// A row of the snapshot, or the new state of a changed row.
    Change(C),
    /// The snapshot is complete.
    SnapshotEnd(Revision),
    /// All changes up to this revision have been delivered.
    Bookmark(Revision),
}

/// Defines one kind of watch, such as services or elections: how to open its stream and decode its
/// messages.
pub trait Events: Send + Sync + 'static {
    /// The protobuf message type of the stream.
    type Message: Send + 'static;
    /// A changed row.
    type Change: Clone + PartialEq + Send;
    /// Begins the stream.
    fn begin(
        &self,
        calls: CoordinatorRpcConnection,
        from: From,
    ) -> impl Future<Output = Result<Streaming<Self::Message>, Status>> + Send;
    /// Decodes a message. Returns `None` for a kind of message that this release does not know.
    fn read(message: Self::Message) -> Option<WatchMessage<Self::Change>>;
    /// Returns the name of the changed row.
    fn name(change: &Self::Change) -> &str;
}

/// A decoded message of a watch stream.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchMessage<C> {
    /// A row at a revision.
    Change(Revision, C),
    /// The snapshot is complete.
    SnapshotEnd(v1::Stamp),
    /// All changes up to this stamp have been sent.
    Bookmark(v1::Stamp),
}

/// The former name of [`WatchMessage`].
#[deprecated(note = "use WatchMessage")]
pub type Told<C> = WatchMessage<C>;

/// Changes of services.
#[derive(Clone, Debug)]
pub struct ServiceEvents {
    pub(super) name: Option<ServiceName>,
}

impl Events for ServiceEvents {
    type Message = v1::WatchServicesResponse;
    type Change = v1::ServiceChange;
    async fn begin(
        &self,
        calls: CoordinatorRpcConnection,
        from: From,
    ) -> Result<Streaming<Self::Message>, Status> {
        let name = self.name.as_ref().map(ToString::to_string).unwrap_or_default();
        let request = v1::WatchServicesRequest { name, from: watch_start_to_proto(from) };
        Ok(method::WATCH_SERVICES.open(calls.channel(), &request).await?.into_inner())
    }
    fn read(message: Self::Message) -> Option<WatchMessage<Self::Change>> {
        use v1::watch_services_response::Event;
        Some(match message.event? {
            Event::Change(change) => WatchMessage::Change(Revision(change.revision), change),
            Event::SnapshotEnd(stamp) => WatchMessage::SnapshotEnd(stamp),
            Event::Bookmark(stamp) => WatchMessage::Bookmark(stamp),
        })
    }
    fn name(change: &Self::Change) -> &str {
        &change.name
    }
}

/// Changes of elections.
#[derive(Clone, Debug)]
pub struct ElectionEvents {
    pub(super) scope: ObserveScope,
}

impl Events for ElectionEvents {
    type Message = v1::ObserveResponse;
    type Change = v1::ElectionChange;
    async fn begin(
        &self,
        calls: CoordinatorRpcConnection,
        from: From,
    ) -> Result<Streaming<Self::Message>, Status> {
        let request =
            v1::ObserveRequest { from: watch_start_to_proto(from), ..self.scope.request() };
        Ok(method::OBSERVE.open(calls.channel(), &request).await?.into_inner())
    }
    fn read(message: Self::Message) -> Option<WatchMessage<Self::Change>> {
        use v1::observe_response::Event;
        Some(match message.event? {
            Event::Change(change) => WatchMessage::Change(Revision(change.revision), change),
            Event::SnapshotEnd(stamp) => WatchMessage::SnapshotEnd(stamp),
            Event::Bookmark(stamp) => WatchMessage::Bookmark(stamp),
        })
    }
    fn name(change: &Self::Change) -> &str {
        &change.name
    }
}

/// A resumable stream of changes. Call `next` repeatedly, and drop the watch to end it.
pub struct Watch<E: Events> {
    client: Client,
    events: E,
    stream: Option<Streaming<E::Message>>,
    /// The position from which the next stream resumes.
    from: From,
    /// True while a snapshot is being read. A stream that breaks during a snapshot cannot be
    /// resumed.
    in_snapshot: bool,
    /// Revision of the newest change or stamp.
    newest: Revision,
    /// Changes delivered for the newest Raft log entry since the last stamp. They filter out
    /// duplicates, because a resumed stream repeats the whole entry. A row carries its entry's
    /// revision, or the previous revision if more rows of the entry follow.
    delivered: Vec<(Revision, E::Change)>,
    restart_pending: bool,
    /// Number of streams that have broken since the last message.
    failures: u32,
}

impl<E: Events> Watch<E> {
    pub(super) fn new(client: Client, events: E, from: From) -> Self {
        let in_snapshot = from == From::Snapshot;
        Self {
            client,
            events,
            stream: None,
            from,
            in_snapshot,
            newest: Revision(0),
            delivered: Vec::new(),
            restart_pending: in_snapshot,
            failures: 0,
        }
    }

    /// Returns the position from which a new watch would continue after the events that this one
    /// has delivered.
    pub fn resume_from(&self) -> From {
        self.from
    }

    /// Waits without a time limit for the next event. Cancelling the call loses no event.
    ///
    /// # Errors
    /// [`CallError`] if retrying cannot help, for example after a missing permission or an invalid
    /// request.
    pub async fn next(&mut self) -> Result<Seen<E::Change>, CallError> {
        loop {
            if self.restart_pending {
                self.restart_pending = false;
                return Ok(Seen::Restart);
            }
            if self.stream.is_none() {
                self.open_stream().await?;
                continue;
            }
            let stream = self.stream.as_mut().expect("begun above");
            let received = match tokio::time::timeout(SILENCE_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(message))) => E::read(message),
                Ok(Ok(None)) => {
                    self.handle_disconnect(None);
                    continue;
                }
                Ok(Err(status)) => {
                    self.handle_disconnect(Some(&status));
                    continue;
                }
                Err(_) => {
                    self.switch_coordinator();
                    self.handle_disconnect(None);
                    continue;
                }
            };
            self.failures = 0;
            if let Some(seen) = received.and_then(|received| self.process_message(received)) {
                return Ok(seen);
            }
        }
    }

    /// Advances the resume position and returns the event to deliver, or `None` for a duplicate.
    fn process_message(&mut self, received: WatchMessage<E::Change>) -> Option<Seen<E::Change>> {
        match received {
            WatchMessage::Change(revision, change) => {
                if !self.in_snapshot
                    && let From::After(incarnation, at) = self.from
                {
                    if self.was_delivered(revision, &change) {
                        return None;
                    }
                    self.newest = self.newest.max(revision);
                    let newest = self.newest;
                    self.delivered.retain(|(received, _)| received.0 + 1 >= newest.0);
                    self.delivered.push((revision, change.clone()));
                    // One revision may change several rows, and the stream may break between them.
                    // Only a stamp shows that a revision is complete.
                    let before = Revision(revision.0.saturating_sub(1));
                    self.from = From::After(incarnation, at.max(before));
                }
                Some(Seen::Change(change))
            }
            WatchMessage::SnapshotEnd(stamp) => {
                self.in_snapshot = false;
                Some(Seen::SnapshotEnd(self.advance_to_stamp(&stamp)))
            }
            WatchMessage::Bookmark(stamp) => Some(Seen::Bookmark(self.advance_to_stamp(&stamp))),
        }
    }

    /// True if this change was already delivered. Name and revision are not enough to decide that:
    /// under the bounded staleness rule (C3), a coordinator may show or hide a row's lease holder
    /// without a new revision. The change is therefore compared with the last delivered version of
    /// the row.
    fn was_delivered(&self, revision: Revision, change: &E::Change) -> bool {
        if revision.0 + 1 < self.newest.0 {
            return true;
        }
        let same_row = |received: &&(Revision, E::Change)| E::name(&received.1) == E::name(change);
        self.delivered.iter().rev().find(same_row).is_some_and(|(_, received)| received == change)
    }

    fn advance_to_stamp(&mut self, stamp: &v1::Stamp) -> Revision {
        let (incarnation, revision) = response_stamp_from_proto(stamp);
        self.newest = revision;
        self.delivered.clear();
        self.from = From::After(incarnation, revision);
        revision
    }

    async fn open_stream(&mut self) -> Result<(), CallError> {
        if let Some(earlier) = self.failures.checked_sub(1) {
            tokio::time::sleep(
                RECONNECT_BACKOFF.delay_after(earlier).mul_f64(rand::random_range(0.5..1.0)),
            )
            .await;
        }
        let (events, from) = (&self.events, self.from);
        let begin =
            |calls, _| async move { events.begin(calls, from).await.map(tonic::Response::new) };
        let begun = self.client.retry(Safety::Read, begin).await;
        match begun {
            Ok(stream) => self.stream = Some(stream),
            Err(error) => match error.status.code() {
                Code::OutOfRange
                | Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Unknown
                | Code::Internal
                | Code::ResourceExhausted => self.handle_disconnect(Some(&error.status)),
                _ => return Err(error),
            },
        }
        Ok(())
    }

    /// Drops the broken stream, and decides whether the next one resumes or starts with a snapshot.
    fn handle_disconnect(&mut self, status: Option<&Status>) {
        self.stream = None;
        self.failures = self.failures.saturating_add(1);
        let compacted = status.is_some_and(|status| status.code() == Code::OutOfRange);
        if compacted || self.in_snapshot {
            self.from = From::Snapshot;
            self.in_snapshot = true;
            self.restart_pending = true;
        }
    }

    fn switch_coordinator(&self) {
        let nodes = &self.client.inner.nodes;
        let (at, _) = nodes.current();
        nodes.advance_past(at);
    }
}
