//! A bounded room for connections, in which a crowd from one address pushes out itself.
//!
//! A port that refuses the newest connection when it is full is closed by a thousand silent sockets. Here
//! the newest connection always gets a seat, and the address with the most idle connections loses its oldest
//! one. A peer that speaks at once is therefore served, however many silent ones there are.
//!
//! A connection that waits for this process is never sent away. When such connections have all seats, the
//! port leaves new ones to the kernel's queue.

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

/// A connection that was told to go is gone in a moment.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The room of one port.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max_connections: usize,
    slots: Mutex<OccupiedSlots>,
    slot_freed: Notify,
}

#[derive(Debug, Default)]
struct OccupiedSlots {
    next_id: u64,
    /// By number, so that the oldest comes first.
    by_age: BTreeMap<u64, SlotOccupant>,
}

#[derive(Debug)]
struct SlotOccupant {
    source: SourceAddress,
    idle: bool,
    is_evicted: bool,
    eviction: Arc<EvictionSignal>,
}

/// Tells one connection to go.
#[derive(Debug, Default)]
struct EvictionSignal {
    is_set: AtomicBool,
    waker: AtomicWaker,
}

/// What counts as one address: a machine gets a whole /64 of IPv6.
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

/// The seat of one connection, until it is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    eviction: Arc<EvictionSignal>,
}

impl ConnectionLimiter {
    /// A room for `seats` connections, at least one.
    pub fn new(max_connections: usize) -> Arc<Self> {
        Arc::new(Self {
            max_connections: max_connections.max(1),
            slots: Mutex::default(),
            slot_freed: Notify::new(),
        })
    }

    /// Takes a seat for a connection from `address`, idle at first. Where all are taken, sends an idle
    /// connection away and waits until it is gone, so there are never more than there are seats.
    pub async fn acquire(self: &Arc<Self>, address: IpAddr) -> ConnectionSlot {
        loop {
            // Registered before the look, so that a seat freed in between is not missed.
            let mut freed = std::pin::pin!(self.slot_freed.notified());
            freed.as_mut().enable();
            if let Some(slot) = self.try_acquire(address.into()) {
                return slot;
            }
            // One that does not go in time, because it is stuck, must not keep its seat from all others.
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

    /// Connections in the room.
    pub fn count(&self) -> usize {
        self.slots.lock().by_age.len()
    }
}

impl OccupiedSlots {
    /// Tells the oldest idle connection of the address with the most idle ones to go. `newest` wants the seat
    /// and counts as one more.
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
    /// Whether the connection keeps its seat when others want one: `false` while the peer has to speak,
    /// `true` while it waits for this process.
    pub fn set_protected(&self, is_protected: bool) {
        if let Some(connection) = self.limiter.slots.lock().by_age.get_mut(&self.id) {
            connection.idle = !is_protected;
        }
        if !is_protected {
            self.limiter.slot_freed.notify_one();
        }
    }

    /// Ready when the connection must go, because others want its seat. One task at a time may poll.
    pub fn poll_evicted(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.eviction.waker.register(cx.waker());
        if self.eviction.is_set.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Completes when the connection must go.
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
        room: &Arc<ConnectionLimiter>,
        all: &mut Vec<(u8, ConnectionSlot)>,
        address: u8,
    ) -> bool {
        let mut entering = Box::pin(room.acquire(from(address)));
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
        let (room, mut all) = (ConnectionLimiter::new(4), Vec::new());
        assert!(enter(&room, &mut all, 2));
        for _ in 0..50 {
            assert!(enter(&room, &mut all, 1));
            assert!(room.count() <= 4);
        }
        assert_eq!(who(&all), [2, 1, 1, 1]);
        assert!(enter(&room, &mut all, 3));
        assert_eq!(who(&all), [2, 1, 1, 3]);
    }

    #[tokio::test]
    async fn a_connection_that_waits_for_this_process_is_never_sent_away() {
        let (room, mut all) = (ConnectionLimiter::new(2), Vec::new());
        assert!(enter(&room, &mut all, 1) && enter(&room, &mut all, 1));
        all[0].1.set_protected(true);
        assert!(enter(&room, &mut all, 2));
        assert_eq!(who(&all), [1, 2]);
        all[1].1.set_protected(true);
        assert!(!enter(&room, &mut all, 3), "no connection is idle");
        all[0].1.set_protected(false);
        assert!(enter(&room, &mut all, 3));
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
