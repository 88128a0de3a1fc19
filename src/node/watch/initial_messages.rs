//! Stores the snapshot or replayed changes that a new watcher must read before it gets live
//! changes.
//!
//! A slow reader can keep a large snapshot in memory, so all watchers share one limit on unread
//! rows. Capacity is reserved before the rows are built, and released when the watcher has read
//! them or ends.

use std::sync::Arc;

use bytes::Bytes;
use regent_rpc::convert::status;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::change::WatchEvent;
use super::join::InitialEncoding;
use crate::raft_log::error_status::RETRY_AFTER;

/// Limits the total number of unread snapshot rows across all watchers of this coordinator.
#[derive(Debug)]
pub(super) struct UnreadRowLimit {
    max_rows: usize,
    rows: Arc<Semaphore>,
}

impl UnreadRowLimit {
    pub(super) fn new(max_rows: usize) -> Self {
        Self { max_rows, rows: Arc::new(Semaphore::new(max_rows)) }
    }

    /// Reserves capacity for `rows` more rows.
    ///
    /// # Errors
    /// `RESOURCE_EXHAUSTED` if the unread rows of other watchers leave too little capacity.
    pub(super) fn reserve(&self, rows: usize) -> Result<OwnedSemaphorePermit, Status> {
        let places = u32::try_from(rows).unwrap_or(u32::MAX);
        self.rows.clone().try_acquire_many_owned(places).map_err(|_| {
            let text = format!(
                "cannot start the watch now: other watchers have not read their snapshots yet, \
                 so {rows} more rows would exceed the {} that this coordinator buffers for them",
                self.max_rows
            );
            status::overloaded(text, RETRY_AFTER)
        })
    }
}

/// The messages that a new watcher reads first. Each is encoded only when it is read, so that a
/// large snapshot is never in memory twice.
pub(super) struct InitialMessages {
    messages: std::vec::IntoIter<(Arc<WatchEvent>, InitialEncoding)>,
    end_marker: Option<Bytes>,
    _row_permit: OwnedSemaphorePermit,
}

impl InitialMessages {
    pub(super) fn new(
        messages: Vec<(Arc<WatchEvent>, InitialEncoding)>,
        end: Bytes,
        row_permit: OwnedSemaphorePermit,
    ) -> Self {
        Self { messages: messages.into_iter(), end_marker: Some(end), _row_permit: row_permit }
    }

    /// True once all messages have been read.
    pub(super) fn is_exhausted(&self) -> bool {
        self.end_marker.is_none()
    }

    pub(super) fn next(&mut self) -> Option<Bytes> {
        match self.messages.next() {
            Some((event, InitialEncoding::Change(shown))) => Some(event.encoded(shown)),
            Some((event, InitialEncoding::Row { label, masked })) => {
                Some(event.encode(label, masked))
            }
            None => self.end_marker.take(),
        }
    }
}
