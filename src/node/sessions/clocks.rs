//! This coordinator's lease clocks, which implement the late coordinator expiry (C2) and bounded
//! staleness (C3) rules. They are updated from applied log entries and from read index rounds.

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::effect::LeaseClockEvent;
use regent_core::id::{Epoch, Revision, ServiceName, SessionId};
use regent_core::lease::{ClockMargins, CoordinatorLeaseTimers};
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::ServiceRole;
use regent_core::time::ClockReading;
use regent_rpc::clock::Clock;
use tokio::sync::watch;

/// A [`CoordinatorLeaseTimers`] behind a lock, together with its time source.
pub struct LeaseClocks {
    clock: Arc<dyn Clock>,
    inner: Mutex<CoordinatorLeaseTimers>,
    /// The shortest TTL of all sessions. `None` if there are no sessions.
    least_ttl_ms: watch::Sender<Option<u64>>,
}

impl LeaseClocks {
    /// Creates lease clocks that track no sessions yet.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let least_ttl_ms = watch::Sender::new(None);
        Self {
            clock,
            inner: Mutex::new(CoordinatorLeaseTimers::new(ClockMargins::PRODUCTION)),
            least_ttl_ms,
        }
    }

    /// Updates the clocks after a log entry was applied. `state` is the state after that entry.
    pub fn on_applied(
        &self,
        state: &ReplicatedState,
        index: Revision,
        effects: &[LeaseClockEvent],
    ) {
        // Read the time after taking the lock. Under the late coordinator expiry rule (C2), a lease
        // must not be counted from before its renewal was applied.
        let mut inner = self.inner.lock();
        let now = self.clock.now();
        let sessions = state.sessions();
        inner.apply(index, effects, now, |id| sessions.get(&id).map(|s| s.ttl_ms));
        self.publish_least_ttl(&inner);
    }

    /// Resets the clocks after the state was replaced. Every lease is counted from now, and no
    /// session is believed to be live.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
        let mut inner = self.inner.lock();
        let sessions = state.sessions().iter().map(|(id, session)| (*id, session.ttl_ms));
        inner.reset(state.revision(), sessions, self.clock.now());
        self.publish_least_ttl(&inner);
    }

    fn publish_least_ttl(&self, inner: &CoordinatorLeaseTimers) {
        let now = inner.min_ttl_ms();
        self.least_ttl_ms.send_if_modified(|before| std::mem::replace(before, now) != now);
    }

    /// Returns a receiver that follows the shortest TTL of all sessions. A restart of the clocks
    /// also counts as a change.
    pub(crate) fn least_ttl_ms(&self) -> watch::Receiver<Option<u64>> {
        self.least_ttl_ms.subscribe()
    }

    /// Waits until at least one session exists.
    pub async fn wait_for_sessions(&self) {
        let waited = self.least_ttl_ms().wait_for(Option::is_some).await.is_ok();
        debug_assert!(waited, "the sender lives as long as `self`");
    }

    /// Records the answer to the read index round that was sent at `sent`.
    pub fn on_read_index_answered(&self, sent: ClockReading, answer: Revision) {
        self.inner.lock().record_read_index(sent, answer);
    }

    /// Returns the time until the next read index round is due. `None` while there are no sessions.
    pub fn time_until_next_read_index(&self) -> Option<std::time::Duration> {
        let due = self.inner.lock().next_read_index_due()?;
        Some(std::time::Duration::from_micros(due.since(self.clock.now()).0))
    }

    /// True if this coordinator may advertise `session` as a lease holder now, under the bounded
    /// staleness rule (C3).
    pub fn believed_live(&self, session: SessionId) -> bool {
        self.inner.lock().may_advertise_holder(session, self.clock.now())
    }

    /// Discards all measured time, because the clock skew rule (C9) found this coordinator's clock
    /// untrustworthy.
    pub fn discard_measured_time(&self) {
        self.inner.lock().restart_timers(self.clock.now());
        self.least_ttl_ms.send_modify(|_| {});
    }

    /// True if the agent with this session counts as present. A primary's session must be believed
    /// live under bounded staleness (C3). An idle standby's need not be, because under standby
    /// session keepalive (Q6) it renews less often than its TTL.
    pub fn is_agent_present(&self, role: &ServiceRole, session: SessionId) -> bool {
        let holder = role.holder.as_ref().and_then(|it| role.instances.get(it));
        let leads = holder.is_some_and(|it| it.session == session)
            || role.lease.as_ref().is_some_and(|it| it.session == session);
        self.with_locked_clock(|clock, now| {
            clock.may_advertise_holder(session, now)
                || !leads && clock.may_be_idle_standby(session, now)
        })
    }

    /// Calls `f` with the locked lease clock and the current time.
    pub fn with_locked_clock<T>(
        &self,
        f: impl FnOnce(&mut CoordinatorLeaseTimers, ClockReading) -> T,
    ) -> T {
        let mut inner = self.inner.lock();
        let now = self.clock.now();
        f(&mut inner, now)
    }

    /// Returns the number of tracked sessions.
    pub fn session_count(&self) -> usize {
        self.inner.lock().session_count()
    }
}

impl crate::watch::LeaseLiveness for WatchLiveness {
    fn is_session_live(&self, session: SessionId) -> bool {
        self.clocks.believed_live(session)
    }

    fn is_failsafe_confirmed(&self, service: &ServiceName, epoch: Epoch) -> bool {
        self.clocks.with_locked_clock(|clock, now| clock.is_failsafe_confirmed(service, epoch, now))
    }

    fn age_ms(&self) -> u64 {
        // Report only the age that read index rounds prove. Before the first round, the age is
        // unbounded.
        self.age.get().and_then(|age| age()).unwrap_or(u64::MAX)
    }
}

/// Returns the provable maximum age of the local state in milliseconds, or `None` if none is
/// proven.
pub type StateAgeFn = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// Tells watches which sessions are live, and how old the local state is.
pub struct WatchLiveness {
    pub clocks: Arc<LeaseClocks>,
    /// Returns the age of the local state. It is set once the read barrier has started.
    pub age: std::sync::OnceLock<StateAgeFn>,
}
