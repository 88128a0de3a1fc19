//! Idempotency slots, which make a retried write take effect only once.
//!
//! The cluster remembers the last serial number of each slot and its reply. A slot therefore serves
//! one write at a time, and every attempt of that write has the same serial number. A slot can be
//! reused after an abandoned write, because its next serial number is higher, so the cluster
//! refuses the old attempt if it still arrives.

use std::sync::{Mutex, PoisonError};

use regent_core::command::IdempotencyKey;
use regent_core::id::{ClientId, Serial};

/// A client id with a serial number, used to deduplicate one write at a time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientIdempotencySlot {
    client: u64,
    serial: u64,
}

impl ClientIdempotencySlot {
    /// Creates a slot with a random, nonzero id. Two clients that shared an id would receive each
    /// other's replies.
    pub fn fresh() -> Self {
        Self { client: rand::random_range(1..=u64::MAX), serial: 0 }
    }

    /// Returns the request id for the next write. Once the cluster has seen this id, it refuses the
    /// slot's older writes.
    pub fn next_request_id(&mut self) -> IdempotencyKey {
        self.serial += 1;
        IdempotencyKey { client: ClientId(self.client), serial: Serial(self.serial) }
    }
}

/// A client's free idempotency slots. The most recently used slot is reused first, so that the
/// cluster has few to remember.
#[derive(Debug, Default)]
pub(super) struct IdempotencyPool {
    free: Mutex<Vec<ClientIdempotencySlot>>,
}

/// An idempotency slot in use by one write. Dropping it returns the slot to the pool.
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
    fn an_idempotency_slot_has_one_write_at_a_time_and_its_serial_increases() {
        let slots = IdempotencyPool::default();
        let (a, b) = (slots.take(), slots.take());
        assert_ne!(a.request().client, b.request().client);
        let first = b.request();
        drop(b);
        let again = slots.take().request();
        assert_eq!(again.client, first.client);
        assert_eq!(again.serial.0, first.serial.0 + 1);
        drop(a);
        assert_eq!(slots.free.lock().expect("not poisoned").len(), 2);
    }
}
