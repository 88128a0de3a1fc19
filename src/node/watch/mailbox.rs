//! A bounded queue of the messages that one watcher has not read yet. If the queue overflows, the
//! watch ends.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use regent_core::id::Revision;
use regent_rpc::convert::status;
use tonic::{Code, Status};

use super::initial_messages::InitialMessages;
use super::{WatchFilter, WatchTopic};

/// The reason why this coordinator ended a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEndReason {
    /// The client read too slowly. It can resume after the last revision that it received.
    Slow,
    /// Some changes are no longer available, for example because a Raft snapshot was installed.
    Compacted,
    /// A new cluster incarnation began, which invalidates all earlier watches.
    Incarnation,
    /// The coordinator is shutting down.
    Closing,
}

impl WatchEndReason {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Compacted => "compacted",
            Self::Incarnation => "incarnation",
            Self::Closing => "closing",
        }
    }

    /// Returns the gRPC status that is sent to the client.
    pub fn status(self) -> Status {
        match self {
            Self::Slow => {
                let mut refused = status::Refused::of(status::rule::SLOW_WATCHER);
                refused.hint =
                    "resume the watch after the last revision you received, and read faster".into();
                refused.into_status(
                    Code::ResourceExhausted,
                    "the watch was closed because the client fell too far behind",
                )
            }
            Self::Compacted => status::watch_position_compacted(
                "this coordinator caught up from a Raft snapshot and does not have the changes in \
                 between; restart the watch",
            ),
            Self::Incarnation => status::watch_position_compacted(
                "the cluster was restored or recovered, which invalidates all earlier watches; \
                 restart the watch",
            ),
            Self::Closing => status::unavailable(
                "closing",
                "this coordinator is shutting down; resume the watch on another coordinator",
                Duration::ZERO,
            ),
        }
    }
}

/// Size limits of one watcher's mailbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct MailboxBounds {
    pub messages: usize,
    pub bytes: usize,
}

struct QueuedMessage {
    /// Revision of the log entry that caused the message, or `None` for a bookmark or a change of
    /// masking.
    entry: Option<Revision>,
    bytes: Bytes,
}

/// Number of bookmark intervals for which a watcher may read none of its initial messages before it
/// is disconnected. In a quiet cluster its mailbox would never overflow, so its snapshot would
/// otherwise stay in memory forever.
const MAX_UNREAD_BOOKMARKS: u32 = 3;

#[derive(Default)]
struct WatcherMailbox {
    /// The unread part of the snapshot or replay, which is sent before `queue`.
    initial_messages: Option<InitialMessages>,
    /// Number of bookmark intervals since the watcher last read one of its initial messages.
    stalled_intervals: u32,
    queue: VecDeque<QueuedMessage>,
    bytes: usize,
    /// The revision up to which the initial messages contain all changes. `None` while the watcher
    /// is still subscribing.
    start_revision: Option<Revision>,
    /// True once the dispatch task has passed the watcher's start revision. Changes of masking are
    /// sent only from then on.
    settled: bool,
    /// True if any other message was queued since the last bookmark.
    sent_since_bookmark: bool,
    ended: Option<WatchEndReason>,
    end_reported: bool,
}

/// The feed generation of a watcher that has not read the state yet. No feed reset ends such a
/// watcher, because it will read the newer state.
const GENERATION_PENDING: u64 = u64::MAX;

/// One subscriber to changes, with its filter and its mailbox.
pub(super) struct Watcher {
    pub id: u64,
    pub topic: WatchTopic,
    pub filter: WatchFilter,
    /// The feed generation in which the watcher read the state, or [`GENERATION_PENDING`] until
    /// then.
    generation: AtomicU64,
    inner: Mutex<WatcherMailbox>,
    waker: AtomicWaker,
}

/// The result of polling a watcher's mailbox.
pub(super) enum MailboxPoll {
    Message(Bytes),
    Ended(WatchEndReason),
    /// The watch has ended, and the client has already received the reason.
    Over,
    Nothing,
}

impl Watcher {
    pub(super) fn new(id: u64, topic: WatchTopic, filter: WatchFilter) -> Self {
        Self {
            id,
            topic,
            filter,
            generation: AtomicU64::new(GENERATION_PENDING),
            inner: Mutex::default(),
            waker: AtomicWaker::new(),
        }
    }

    /// Queues a change made at `revision`. Returns false if the mailbox overflowed, which ends the
    /// watch.
    pub(super) fn deliver(&self, revision: Revision, bytes: Bytes, bounds: MailboxBounds) -> bool {
        let mut inner = self.inner.lock();
        if inner.ended.is_some() || inner.start_revision.is_some_and(|after| revision <= after) {
            return true;
        }
        self.push(&mut inner, QueuedMessage { entry: Some(revision), bytes }, bounds)
    }

    /// Queues a message that masks or unmasks a lease holder. It is skipped until the watcher is
    /// settled, because the watcher may not have the row yet. Returns false on overflow.
    pub(super) fn deliver_visibility_change(&self, bytes: Bytes, bounds: MailboxBounds) -> bool {
        let mut inner = self.inner.lock();
        if inner.ended.is_some() || !inner.settled {
            return true;
        }
        self.push(&mut inner, QueuedMessage { entry: None, bytes }, bounds)
    }

    /// Sets the snapshot or replay that the watcher reads before its live changes.
    pub(super) fn set_initial_messages(&self, head: InitialMessages) {
        let mut inner = self.inner.lock();
        if inner.ended.is_none() {
            inner.initial_messages = Some(head);
        }
    }

    /// Queues a bookmark, unless recent messages already show the watcher's position. Returns
    /// false, and ends the watch, if the client is not reading its initial messages.
    pub(super) fn deliver_bookmark(&self, bytes: Bytes, even_if_busy: bool) -> bool {
        let mut inner = self.inner.lock();
        if inner.initial_messages.is_some() && !even_if_busy {
            inner.stalled_intervals += 1;
            if inner.stalled_intervals > MAX_UNREAD_BOOKMARKS {
                inner.end(WatchEndReason::Slow);
                self.waker.wake();
                return false;
            }
        }
        let is_due = even_if_busy || !inner.sent_since_bookmark;
        inner.sent_since_bookmark = false;
        // Skip the bookmark if the queue is not empty, because it would add little to the messages
        // that are waiting.
        if inner.ended.is_none() && inner.settled && is_due && inner.queue.is_empty() {
            let bounds = MailboxBounds { messages: usize::MAX, bytes: usize::MAX };
            self.push(&mut inner, QueuedMessage { entry: None, bytes }, bounds);
            inner.sent_since_bookmark = false;
        }
        true
    }

    fn push(&self, inner: &mut WatcherMailbox, mail: QueuedMessage, bounds: MailboxBounds) -> bool {
        inner.bytes += mail.bytes.len();
        inner.queue.push_back(mail);
        inner.sent_since_bookmark = true;
        let fits = inner.queue.len() <= bounds.messages && inner.bytes <= bounds.bytes;
        if !fits {
            inner.end(WatchEndReason::Slow);
        }
        self.waker.wake();
        fits
    }

    /// True if the watch started before feed generation `generation`.
    pub(super) fn is_older_than(&self, generation: u64) -> bool {
        self.generation.load(Ordering::SeqCst) < generation
    }

    /// Records that the initial messages contain all changes up to `after`, and removes the
    /// duplicates from the queue.
    pub(super) fn start_after(&self, after: Revision, generation: u64) {
        self.generation.store(generation, Ordering::SeqCst);
        let mut inner = self.inner.lock();
        inner.start_revision = Some(after);
        let WatcherMailbox { queue, bytes, .. } = &mut *inner;
        queue.retain(|mail| {
            let keep = mail.entry.is_none_or(|revision| revision > after);
            if !keep {
                *bytes -= mail.bytes.len();
            }
            keep
        });
    }

    pub(super) fn mark_settled(&self) {
        self.inner.lock().settled = true;
    }

    /// Ends the watch and discards its unread messages.
    pub(super) fn end(&self, why: WatchEndReason) {
        let mut inner = self.inner.lock();
        if inner.ended.is_none() {
            inner.end(why);
            self.waker.wake();
        }
    }

    pub(super) fn register(&self, waker: &std::task::Waker) {
        self.waker.register(waker);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.inner.lock().ended.is_some()
    }

    pub(super) fn take_next(&self) -> MailboxPoll {
        let mut inner = self.inner.lock();
        if let Some(head) = &mut inner.initial_messages {
            let next = head.next();
            if head.is_exhausted() {
                inner.initial_messages = None;
            }
            if let Some(bytes) = next {
                inner.stalled_intervals = 0;
                return MailboxPoll::Message(bytes);
            }
        }
        if let Some(mail) = inner.queue.pop_front() {
            inner.bytes -= mail.bytes.len();
            return MailboxPoll::Message(mail.bytes);
        }
        match inner.ended {
            None => MailboxPoll::Nothing,
            Some(_) if inner.end_reported => MailboxPoll::Over,
            Some(why) => {
                inner.end_reported = true;
                MailboxPoll::Ended(why)
            }
        }
    }
}

impl WatcherMailbox {
    fn end(&mut self, why: WatchEndReason) {
        self.ended = Some(why);
        self.initial_messages = None;
        // The queued changes are valid and could still be sent, but a slow watcher must release its
        // memory now.
        self.queue = VecDeque::new();
        self.bytes = 0;
    }
}
