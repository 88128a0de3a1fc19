//! Limits the number of connections on a port, without letting a flood of idle connections lock
//! others out.
//!
//! A listener that refused new connections when full could be blocked by a thousand silent sockets.
//! Instead, the source address with the most idle connections loses its oldest one, so a peer that
//! sends its request promptly is always served. A connection that is waiting for this process is
//! never evicted. If such connections fill all slots, new ones wait in the kernel's queue.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

/// How long to wait for an evicted connection to close before evicting another.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Limits the connections of one port, and evicts idle connections when all slots are taken.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max_connections: usize,
    slots: Mutex<OccupiedSlots>,
    slot_freed: Notify,
}

#[derive(Debug, Default)]
struct OccupiedSlots {
    next_id: u64,
    /// The connections by id, so that the oldest comes first.
    by_age: BTreeMap<u64, SlotOccupant>,
}

#[derive(Debug)]
struct SlotOccupant {
    source: SourceAddress,
    idle: bool,
    is_evicted: bool,
    eviction: Arc<EvictionSignal>,
}

/// Signals to one connection that it must close.
#[derive(Debug, Default)]
struct EvictionSignal {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

/// The source that connections are counted by: an IPv4 address, or an IPv6 /64 prefix, because one
/// machine usually has a whole /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SourceAddress(u128);

impl From<IpAddr> for SourceAddress {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(v4) => Self(v4.to_bits().into()),
            IpAddr::V6(v6) => Self(v6.to_bits() & !u128::from(u64::MAX)),
        }
    }
}

/// The slot of one connection, which is released when this value is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    eviction: Arc<EvictionSignal>,
}

impl ConnectionLimiter {
    /// Creates a limiter with `max_connections` slots, but at least one.
    pub fn new(max_connections: usize) -> Arc<Self> {
        Arc::new(Self {
            max_connections: max_connections.max(1),
            slots: Mutex::default(),
            slot_freed: Notify::new(),
        })
    }

    /// Acquires a slot for a connection from `address`, which starts as idle. If all slots are
    /// taken, evicts an idle connection and waits until it has closed, so that the limit is never
    /// exceeded.
    pub async fn acquire(self: &Arc<Self>, address: IpAddr) -> ConnectionSlot {
        loop {
            // Register before checking, so that a slot freed in between is not missed.
            let mut freed = std::pin::pin!(self.slot_freed.notified());
            freed.as_mut().enable();
            if let Some(slot) = self.try_acquire(address.into()) {
                return slot;
            }
            // If the evicted connection is stuck, evict another, so that it cannot block all new
            // connections.
            if timeout(EVICTION_TIMEOUT, freed).await.is_err() {
                self.slots.lock().evict_one(address.into());
            }
        }
    }

    fn try_acquire(self: &Arc<Self>, source: SourceAddress) -> Option<ConnectionSlot> {
        let mut taken = self.slots.lock();
        if taken.by_age.len() >= self.max_connections {
            if !taken.by_age.values().any(|connection| connection.is_evicted) {
                taken.evict_one(source);
            }
            return None;
        }
        let (id, eviction) = (taken.next_id, Arc::new(EvictionSignal::default()));
        taken.next_id += 1;
        taken.by_age.insert(
            id,
            SlotOccupant { source, idle: true, is_evicted: false, eviction: eviction.clone() },
        );
        Some(ConnectionSlot { limiter: self.clone(), id, eviction })
    }

    /// Returns the number of occupied slots.
    pub fn count(&self) -> usize {
        self.slots.lock().by_age.len()
    }
}

impl OccupiedSlots {
    /// Evicts the oldest idle connection of the source with the most idle connections. The waiting
    /// connection from `newest` counts toward its source.
    fn evict_one(&mut self, newest: SourceAddress) {
        let mut idle: HashMap<SourceAddress, (usize, u64)> = HashMap::new();
        let all =
            self.by_age.iter().filter(|(_, connection)| connection.idle && !connection.is_evicted);
        for (number, connection) in all {
            idle.entry(connection.source).or_insert((0, *number)).0 += 1;
        }
        if let Some((count, _)) = idle.get_mut(&newest) {
            *count += 1;
        }
        let most = idle.into_values().max_by_key(|(count, oldest)| (*count, u64::MAX - oldest));
        if let Some(connection) = most.and_then(|(_, oldest)| self.by_age.get_mut(&oldest)) {
            connection.is_evicted = true;
            connection.eviction.is_set.store(true, Ordering::Release);
            connection.eviction.waker.wake();
        }
    }
}

impl ConnectionSlot {
    /// Sets whether the connection is protected from eviction. Pass `true` while it waits for this
    /// process, and `false` while this process waits for the peer.
    pub fn set_eviction_protected(&self, is_protected: bool) {
        if let Some(connection) = self.limiter.slots.lock().by_age.get_mut(&self.id) {
            connection.idle = !is_protected;
        }
        if !is_protected {
            self.limiter.slot_freed.notify_one();
        }
    }

    /// Returns `Ready` once the connection has been evicted and must close. Only one task may poll
    /// at a time.
    pub fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.eviction.waker.register(cx.waker());
        if self.eviction.is_set.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until the connection is evicted and must close.
    pub async fn wait_for_eviction(&self) {
        poll_fn(|cx| self.poll_evicted(cx)).await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.limiter.slots.lock().by_age.remove(&self.id);
        self.limiter.slot_freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    fn from(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn must_go(slot: &ConnectionSlot) -> bool {
        slot.wait_for_eviction().now_or_never().is_some()
    }

    /// One more connection from `address`; what was told to go goes. Its seat, unless it must wait.
    fn enter(
        shared_limiter: &Arc<ConnectionLimiter>,
        all: &mut Vec<(u8, ConnectionSlot)>,
        address: u8,
    ) -> bool {
        let mut entering = Box::pin(shared_limiter.acquire(from(address)));
        let entered = entering.as_mut().now_or_never().or_else(|| {
            all.retain(|(_, slot)| !must_go(slot));
            entering.as_mut().now_or_never()
        });
        let is_in = entered.is_some();
        all.extend(entered.map(|slot| (address, slot)));
        is_in
    }

    fn who(all: &[(u8, ConnectionSlot)]) -> Vec<u8> {
        all.iter().map(|(address, _)| *address).collect()
    }

    #[tokio::test]
    async fn a_crowd_from_one_address_pushes_out_itself() {
        let (shared_limiter, mut all) = (ConnectionLimiter::new(4), Vec::new());
        assert!(enter(&shared_limiter, &mut all, 2));
        for _ in 0..50 {
            assert!(enter(&shared_limiter, &mut all, 1));
            assert!(shared_limiter.count() <= 4);
        }
        assert_eq!(who(&all), [2, 1, 1, 1]);
        assert!(enter(&shared_limiter, &mut all, 3));
        assert_eq!(who(&all), [2, 1, 1, 3]);
    }

    #[tokio::test]
    async fn a_connection_that_waits_for_this_process_is_never_sent_away() {
        let (shared_limiter, mut all) = (ConnectionLimiter::new(2), Vec::new());
        assert!(enter(&shared_limiter, &mut all, 1) && enter(&shared_limiter, &mut all, 1));
        all[0].1.set_eviction_protected(true);
        assert!(enter(&shared_limiter, &mut all, 2));
        assert_eq!(who(&all), [1, 2]);
        all[1].1.set_eviction_protected(true);
        assert!(!enter(&shared_limiter, &mut all, 3), "no connection is idle");
        all[0].1.set_eviction_protected(false);
        assert!(enter(&shared_limiter, &mut all, 3));
        assert_eq!(who(&all), [2, 3]);
    }

    #[test]
    fn a_machine_with_many_addresses_of_ipv6_is_one_source() {
        let of = |text: &str| SourceAddress::from(text.parse::<IpAddr>().expect("an address"));
        assert_eq!(of("2001:db8:1:2::1"), of("2001:db8:1:2:ffff::9"));
        assert_ne!(of("2001:db8:1:2::1"), of("2001:db8:1:3::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
    }
}
