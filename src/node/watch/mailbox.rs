//! What one watcher has not read yet: bounded, and cut off when it overflows.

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

/// Why this node ended a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEndReason {
    /// It read too slowly; after this revision it can go on.
    Slow,
    /// What lies between cannot be told any more: a snapshot was installed.
    Compacted,
    /// A new incarnation began: every watch of before is void.
    Incarnation,
    /// The node is shutting down.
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

    /// What the client is told.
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
            Self::Compacted => status::compacted(
                "this coordinator caught up from a Raft snapshot and does not have the changes in \
                 between; restart the watch",
            ),
            Self::Incarnation => status::compacted(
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

/// Bounds of one mailbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct MailboxBounds {
    pub messages: usize,
    pub bytes: usize,
}

/// One message that waits.
struct QueuedMessage {
    /// Entry it stems from; `None`: a belief or a bookmark.
    entry: Option<Revision>,
    bytes: Bytes,
}

/// A watcher that has read nothing of what it was served on joining while so many bookmarks were
/// due is cut off: in a quiet cluster its mailbox never overflows, and its rows would stay for ever.
const MAX_UNREAD_BOOKMARKS: u32 = 3;

#[derive(Default)]
struct WatcherMailbox {
    /// What it is served on joining, as far as it has not read it: it comes before the queue.
    initial_messages: Option<InitialMessages>,
    /// Bookmarks since it last read of the head.
    stalled_intervals: u32,
    queue: VecDeque<QueuedMessage>,
    bytes: usize,
    /// Up to here the watcher was served otherwise (snapshot, ring). `None`: it is still joining.
    start_revision: Option<Revision>,
    /// Belief is told only after the pump has passed `after`.
    settled: bool,
    /// Whether anything but bookmarks was sent since the last bookmark.
    sent_since_bookmark: bool,
    ended: Option<WatchEndReason>,
    end_reported: bool,
}

/// A watcher that has not read the state yet: whatever happens before, it will see.
const GENERATION_PENDING: u64 = u64::MAX;

/// One watcher.
pub(super) struct Watcher {
    pub id: u64,
    pub topic: WatchTopic,
    pub filter: WatchFilter,
    /// Of the feed when it joined; [`JOINING`] until then.
    generation: AtomicU64,
    inner: Mutex<WatcherMailbox>,
    waker: AtomicWaker,
}

/// What a stream finds in its mailbox.
pub(super) enum MailboxPoll {
    Message(Bytes),
    Ended(WatchEndReason),
    /// Ended, and the client was told.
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

    /// A change of entry `revision`. Returns false if that was one too many: cut off.
    pub(super) fn deliver(&self, revision: Revision, bytes: Bytes, bounds: MailboxBounds) -> bool {
        let mut inner = self.inner.lock();
        if inner.ended.is_some() || inner.start_revision.is_some_and(|after| revision <= after) {
            return true;
        }
        self.push(&mut inner, QueuedMessage { entry: Some(revision), bytes }, bounds)
    }

    /// A change of belief, for settled watchers only: they have the row that it refers to.
    pub(super) fn deliver_visibility_change(&self, bytes: Bytes, bounds: MailboxBounds) -> bool {
        let mut inner = self.inner.lock();
        if inner.ended.is_some() || !inner.settled {
            return true;
        }
        self.push(&mut inner, QueuedMessage { entry: None, bytes }, bounds)
    }

    /// What the watcher is to read before its mailbox.
    pub(super) fn set_initial_messages(&self, head: InitialMessages) {
        let mut inner = self.inner.lock();
        if inner.ended.is_none() {
            inner.initial_messages = Some(head);
        }
    }

    /// A bookmark, unless something else told the watcher already how far it is. Returns false if
    /// it does not read what it was served on joining: cut off.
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
        // One that waits already says less, and one behind unread changes says nothing new.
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

    /// Whether it began with the state as it was before `generation`.
    pub(super) fn is_older_than(&self, generation: u64) -> bool {
        self.generation.load(Ordering::SeqCst) < generation
    }

    /// The watcher has everything up to `after` of `generation`; drops what is doubled.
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

    /// Ends the watch; what waits is dropped, for it cannot be complete.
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
        // Those are whole changes in order, so they could still be sent; but a watcher that is cut
        // off for being slow must give its memory back now.
        self.queue = VecDeque::new();
        self.bytes = 0;
    }
}
