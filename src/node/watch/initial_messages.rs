//! What one watcher is served on joining, until it has read it.
//!
//! A snapshot is rows of the state as they were, kept for a reader of its own pace: the one thing a
//! watcher may hold much of. So all of them together are bounded: a place for each row is taken
//! before the rows are made, and given back when the watcher has read them or is ended.

use std::sync::Arc;

use bytes::Bytes;
use regent_rpc::convert::status;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::change::WatchEvent;
use super::join::InitialEncoding;
use crate::error_status::RETRY_AFTER;

/// Rows that wait to be read, of all watchers of a node.
#[derive(Debug)]
pub(super) struct UnreadRowLimit {
    max_rows: usize,
    rows: Arc<Semaphore>,
}

impl UnreadRowLimit {
    /// Room for `most` rows.
    pub(super) fn new(max_rows: usize) -> Self {
        Self { max_rows, rows: Arc::new(Semaphore::new(max_rows)) }
    }

    /// Room for `rows` more.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED while others have not read theirs.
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

/// Served on joining, encoded when it is read: a large snapshot is never in memory twice.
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

    /// Whether nothing is left of it.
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
