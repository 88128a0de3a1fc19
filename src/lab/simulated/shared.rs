//! The state that the simulated instances of one service share: their WAL position, and which hosts
//! are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::id::{Epoch, InstanceName};
use regent_core::role::{LeaseHolderInstant, Lsn, Position, WalFlushWatermark};
use regent_core::time::ClockReading;
use regent_rpc::clock::{Clock as _, SystemClock};
use tokio::sync::watch;

/// Approximate amount of WAL that one test commit writes.
const COMMIT_BYTES: u64 = 128;

/// The simulated WAL position, which is the same on all instances.
#[derive(Debug)]
struct Wal {
    position: Position,
    /// LSN at which the newest epoch's timeline began.
    switch_lsn: Lsn,
    /// Time of the promotion that began the newest epoch.
    promoted_at: ClockReading,
}

/// The way in which a simulated host has failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum HostFailure {
    /// The host's connections are closed, and new ones are refused.
    Killed,
    /// The host has sent nothing since the given time.
    Silent(ClockReading),
}

/// State shared by all simulated instances of a service.
#[derive(Debug)]
pub struct SimulatedServiceState {
    wal: Mutex<Wal>,
    simulates_writes: bool,
    failed_hosts: watch::Sender<BTreeMap<InstanceName, HostFailure>>,
    idle_agents: Mutex<BTreeSet<InstanceName>>,
    routed: Mutex<Option<InstanceName>>,
}

impl SimulatedServiceState {
    /// Creates a service that has never had a primary. Only promotions advance its WAL, and its
    /// renewals carry no watermarks (samples of the WAL position).
    pub fn new() -> Arc<Self> {
        Self::create(false)
    }

    /// Creates a service whose test commits advance the WAL, and whose lease renewals carry
    /// watermarks (samples of the WAL position).
    pub fn with_writes() -> Arc<Self> {
        Self::create(true)
    }

    fn create(simulates_writes: bool) -> Arc<Self> {
        let position = Position { epoch: Epoch::NONE, end: Lsn(100), timeline: 1 };
        Arc::new(Self {
            wal: Mutex::new(Wal {
                position,
                switch_lsn: Lsn(0),
                promoted_at: ClockReading::default(),
            }),
            simulates_writes,
            failed_hosts: watch::Sender::default(),
            idle_agents: Mutex::default(),
            routed: Mutex::default(),
        })
    }

    /// Makes the instance appear killed to the others. The caller must stop the task that simulates
    /// it.
    pub fn mark_killed(&self, name: &InstanceName) {
        self.set_failure(name, HostFailure::Killed);
    }

    /// Makes the instance stop reporting and renewing without closing its connections, so that the
    /// others notice only through timeouts.
    pub fn mark_unresponsive(&self, name: &InstanceName) {
        self.set_failure(name, HostFailure::Silent(SystemClock.now()));
    }

    /// Makes a failed instance reachable again.
    pub fn mark_reachable(&self, name: &InstanceName) {
        self.failed_hosts.send_if_modified(|gone| gone.remove(name).is_some());
    }

    /// Returns the number of agents that were in idle polling at their last report.
    pub fn idle_agent_count(&self) -> usize {
        self.idle_agents.lock().len()
    }

    /// Returns the last instance that held its lease and was notified that the write route is open.
    pub fn routed_primary(&self) -> Option<InstanceName> {
        self.routed.lock().clone()
    }

    pub(super) fn set_routed(&self, name: &InstanceName) {
        *self.routed.lock() = Some(name.clone());
    }

    pub(super) fn set_idle(&self, name: &InstanceName, rests: bool) {
        match rests {
            true => self.idle_agents.lock().insert(name.clone()),
            false => self.idle_agents.lock().remove(name),
        };
    }

    pub(super) fn set_failure(&self, name: &InstanceName, loss: HostFailure) {
        self.failed_hosts.send_modify(|gone| {
            gone.insert(name.clone(), loss);
        });
    }

    pub(super) fn watch_failures(&self) -> watch::Receiver<BTreeMap<InstanceName, HostFailure>> {
        self.failed_hosts.subscribe()
    }

    pub(super) fn failure_of(&self, name: &InstanceName) -> Option<HostFailure> {
        self.failed_hosts.borrow().get(name).copied()
    }

    pub(super) fn is_silent(&self, name: &InstanceName) -> bool {
        matches!(self.failure_of(name), Some(HostFailure::Silent(_)))
    }

    /// Waits until the instance is no longer silent.
    pub(super) async fn wait_until_not_silent(&self, name: &InstanceName) {
        let _ = self
            .watch_failures()
            .wait_for(|gone| !matches!(gone.get(name), Some(HostFailure::Silent(_))))
            .await;
    }

    /// Returns true if test commits let the primary keep accepting clients without its lease, under
    /// the quorum confirmation rule (K1).
    pub(super) fn confirms_quorum(&self) -> bool {
        self.simulates_writes
    }

    pub(super) fn wal_position(&self) -> Position {
        self.wal.lock().position
    }

    pub(super) fn promoted_at(&self) -> ClockReading {
        self.wal.lock().promoted_at
    }

    /// Returns the current WAL position with a timestamp, or `None` if writes are not simulated or
    /// `epoch` is not the current one.
    pub(super) fn watermark(&self, epoch: Epoch) -> Option<WalFlushWatermark> {
        let (sampled, at) =
            (LeaseHolderInstant(SystemClock.now().boottime_us), self.wal_position());
        (self.simulates_writes && at.epoch == epoch).then_some(WalFlushWatermark { at, sampled })
    }

    /// Advances the WAL by one test commit, if writes are simulated.
    pub(super) fn commit(&self) {
        if self.simulates_writes {
            self.wal.lock().position.end.0 += COMMIT_BYTES;
        }
    }

    /// Records that an instance is the primary in `epoch`, and returns the LSN at which the newest
    /// epoch's timeline began.
    pub(super) fn record_promotion(&self, epoch: Epoch, timeline: u32) -> Lsn {
        let mut wal = self.wal.lock();
        if wal.position.epoch < epoch {
            let position = Position { epoch, end: Lsn(wal.position.end.0 + 1), timeline };
            *wal = Wal { position, switch_lsn: wal.position.end, promoted_at: SystemClock.now() };
        }
        wal.switch_lsn
    }
}
