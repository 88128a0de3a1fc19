//! Lanes: what makes a retried write happen once.
//!
//! The cluster remembers the last serial of each lane and its reply. So a lane is used by one write
//! at a time, and every attempt of that write carries the same serial. A lane whose write was given
//! up without an answer can be used again: its next serial is higher, and the old attempt, should
//! it still arrive, is refused.

use std::sync::{Mutex, PoisonError};

use regent_core::command::IdempotencyKey;
use regent_core::id::{ClientId, Serial};

/// One lane. Its owner runs one write at a time through it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientIdempotencySlot {
    client: u64,
    serial: u64,
}

impl ClientIdempotencySlot {
    /// An unused lane. Its id is random and not 0: two clients that share a lane would get each
    /// other's replies.
    pub fn fresh() -> Self {
        Self { client: rand::random_range(1..=u64::MAX), serial: 0 }
    }

    /// The id of its next write. From here on an older one that is still on its way is refused.
    pub fn next_request_id(&mut self) -> IdempotencyKey {
        self.serial += 1;
        IdempotencyKey { client: ClientId(self.client), serial: Serial(self.serial) }
    }
}

/// The free lanes of a client. The one used last is used next, so that few are ever in use.
#[derive(Debug, Default)]
pub(super) struct IdempotencyPool {
    free: Mutex<Vec<ClientIdempotencySlot>>,
}

/// A lane in use by one write; free again when dropped.
#[derive(Debug)]
pub(super) struct IdempotencyGuard<'a> {
    pool: &'a IdempotencyPool,
    slot: ClientIdempotencySlot,
    request: IdempotencyKey,
}

impl IdempotencyPool {
    pub fn take(&self) -> IdempotencyGuard<'_> {
        let free = self.free.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut slot = free.unwrap_or_else(ClientIdempotencySlot::fresh);
        let request = slot.next_request_id();
        IdempotencyGuard { pool: self, slot, request }
    }
}

impl IdempotencyGuard<'_> {
    pub fn request(&self) -> IdempotencyKey {
        self.request
    }
}

impl Drop for IdempotencyGuard<'_> {
    fn drop(&mut self) {
        self.pool.free.lock().unwrap_or_else(PoisonError::into_inner).push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_has_one_write_at_a_time_and_its_serial_rises() {
        let lanes = IdempotencyPool::default();
        let (a, b) = (lanes.take(), lanes.take());
        assert_ne!(a.request().client, b.request().client);
        let first = b.request();
        drop(b);
        let again = lanes.take().request();
        assert_eq!(again.client, first.client);
        assert_eq!(again.serial.0, first.serial.0 + 1);
        drop(a);
        assert_eq!(lanes.free.lock().expect("not poisoned").len(), 2);
    }
}
