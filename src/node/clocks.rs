//! The lease clocks of this node (C2, C3), fed from what is applied and from read index rounds.

use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::effect::ClockEffect;
use regent_core::id::{Epoch, Revision, ServiceName, SessionId};
use regent_core::lease::{ClockMargins, NodeClock};
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::ServiceRole;
use regent_core::time::ClockReading;
use regent_rpc::clock::Clock;
use tokio::sync::watch;

/// One [`NodeClock`] behind a lock, with the clock it is read against.
pub struct LeaseClocks {
    clock: Arc<dyn Clock>,
    inner: Mutex<NodeClock>,
    /// The shortest ttl of all sessions.
    least_ttl_ms: watch::Sender<Option<u64>>,
}

impl LeaseClocks {
    /// No sessions yet.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let least_ttl_ms = watch::Sender::new(None);
        Self { clock, inner: Mutex::new(NodeClock::new(ClockMargins::PRODUCTION)), least_ttl_ms }
    }

    /// An entry was applied; `state` is the state after it.
    pub fn on_applied(&self, state: &ReplicatedState, index: Revision, effects: &[ClockEffect]) {
        // Read before the lock is waited for would be earlier, and C2 must not count from earlier
        // than the apply itself; so after it.
        let mut inner = self.inner.lock();
        let now = self.clock.now();
        let sessions = state.sessions();
        inner.apply(index, effects, now, |id| sessions.get(&id).map(|s| s.ttl_ms));
        self.publish_least_ttl(&inner);
    }

    /// The state was replaced: everything counts from now, nothing is believed.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
        let mut inner = self.inner.lock();
        let sessions = state.sessions().iter().map(|(id, session)| (*id, session.ttl_ms));
        inner.reset(state.revision(), sessions, self.clock.now());
        self.publish_least_ttl(&inner);
    }

    fn publish_least_ttl(&self, inner: &NodeClock) {
        let now = inner.min_ttl_ms();
        self.least_ttl_ms.send_if_modified(|before| std::mem::replace(before, now) != now);
    }

    /// Follows the shortest ttl of all sessions. A restart of the clocks counts as a change.
    pub(crate) fn least_ttl_ms(&self) -> watch::Receiver<Option<u64>> {
        self.least_ttl_ms.subscribe()
    }

    /// Returns while there are sessions: what only matters to them sleeps until then.
    pub async fn wait_for_sessions(&self) {
        let waited = self.least_ttl_ms().wait_for(Option::is_some).await.is_ok();
        debug_assert!(waited, "the sender lives as long as `self`");
    }

    /// A read index round sent at `sent` was answered.
    pub fn read_index_answered(&self, sent: ClockReading, answer: Revision) {
        self.inner.lock().record_read_index(sent, answer);
    }

    /// How long from now the next round is due; `None` while there are no sessions.
    pub fn next_round_in(&self) -> Option<std::time::Duration> {
        let due = self.inner.lock().next_read_index_due()?;
        Some(std::time::Duration::from_micros(due.since(self.clock.now()).0))
    }

    /// Whether this node may name `session` as a holder now (C3).
    pub fn believed_live(&self, session: SessionId) -> bool {
        self.inner.lock().is_known_live(session, self.clock.now())
    }

    /// This node's clock was wrong: what was counted is void (C9).
    pub fn restart(&self) {
        self.inner.lock().restart_timers(self.clock.now());
        self.least_ttl_ms.send_modify(|_| {});
    }

    /// Whether the agent with this session is there. Only a primary's session must be believed (C3), because
    /// a resting standby renews less often than its ttl (Q6).
    pub fn has_agent(&self, role: &ServiceRole, session: SessionId) -> bool {
        let holder = role.holder.as_ref().and_then(|it| role.instances.get(it));
        let leads = holder.is_some_and(|it| it.session == session)
            || role.lease.as_ref().is_some_and(|it| it.session == session);
        self.with(|clock, now| {
            clock.is_known_live(session, now) || !leads && clock.may_be_idle_standby(session, now)
        })
    }

    /// Runs `f` on the clock itself, with the present reading.
    pub fn with<T>(&self, f: impl FnOnce(&mut NodeClock, ClockReading) -> T) -> T {
        let mut inner = self.inner.lock();
        let now = self.clock.now();
        f(&mut inner, now)
    }

    /// Sessions known.
    pub fn session_count(&self) -> usize {
        self.inner.lock().session_count()
    }
}

impl crate::watch::LeaseLiveness for WatchLiveness {
    fn is_session_live(&self, session: SessionId) -> bool {
        self.clocks.believed_live(session)
    }

    fn is_failsafe_confirmed(&self, service: &ServiceName, epoch: Epoch) -> bool {
        self.clocks.with(|clock, now| clock.is_failsafe_confirmed(service, epoch, now))
    }

    fn age_ms(&self) -> u64 {
        // Watches are told what the rounds prove; before the first one nothing is.
        self.age.get().and_then(|age| age()).unwrap_or(u64::MAX)
    }
}

/// How old the state is, as far as this node can prove.
pub type StateAgeFn = Box<dyn Fn() -> Option<u64> + Send + Sync>;

/// What watches must know of the clocks.
pub struct WatchLiveness {
    /// The lease clocks.
    pub clocks: Arc<LeaseClocks>,
    /// Set once the read barrier runs.
    pub age: std::sync::OnceLock<StateAgeFn>,
}
