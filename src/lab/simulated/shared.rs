//! What the played instances of one service have in common: their WAL, and which hosts are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::id::{Epoch, InstanceName};
use regent_core::role::{HolderInstant, Lsn, Position, Watermark};
use regent_core::time::ClockReading;
use regent_rpc::clock::{Clock as _, SystemClock};
use tokio::sync::watch;

/// About the WAL of one test commit.
const COMMIT_BYTES: u64 = 128;

/// The WAL of all instances.
#[derive(Debug)]
struct Wal {
    position: Position,
    /// Where the newest epoch began.
    switch_lsn: Lsn,
    /// When it began.
    promoted_at: ClockReading,
}

/// How a host is lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum HostFailure {
    /// Its connections end, and new ones are refused.
    Killed,
    /// It has sent nothing since then.
    Silent(ClockReading),
}

/// What all instances of a service have in common.
#[derive(Debug)]
pub struct SimulatedServiceState {
    wal: Mutex<Wal>,
    simulates_writes: bool,
    failed_hosts: watch::Sender<BTreeMap<InstanceName, HostFailure>>,
    idle_agents: Mutex<BTreeSet<InstanceName>>,
    routed: Mutex<Option<InstanceName>>,
}

impl SimulatedServiceState {
    /// A service that has never had a primary. Only promotions move its WAL, and it has no watermarks.
    pub fn new() -> Arc<Self> {
        Self::create(false)
    }

    /// A service whose test commits move the WAL, and whose renewals carry watermarks.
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

    /// The others see no more of `name`. The caller ends the task that plays it.
    pub fn mark_killed(&self, name: &InstanceName) {
        self.set_failure(name, HostFailure::Killed);
    }

    /// `name` stops reporting and renewing, and closes no connection. The others notice by their timeouts.
    pub fn silence(&self, name: &InstanceName) {
        self.set_failure(name, HostFailure::Silent(SystemClock.now()));
    }

    /// The others see `name` again.
    pub fn mark_reachable(&self, name: &InstanceName) {
        self.failed_hosts.send_if_modified(|gone| gone.remove(name).is_some());
    }

    /// How many of the agents rested at their last report.
    pub fn idle_count(&self) -> usize {
        self.idle_agents.lock().len()
    }

    /// The last instance that held its lease and was told that the write route is open.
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

    /// Returns when `name` is not silent.
    pub(super) async fn wait_until_not_silent(&self, name: &InstanceName) {
        let _ = self
            .watch_failures()
            .wait_for(|gone| !matches!(gone.get(name), Some(HostFailure::Silent(_))))
            .await;
    }

    /// Whether test commits keep the primary open without its lease (K1).
    pub(super) fn confirms_quorum(&self) -> bool {
        self.simulates_writes
    }

    pub(super) fn wal_position(&self) -> Position {
        self.wal.lock().position
    }

    pub(super) fn promoted_at(&self) -> ClockReading {
        self.wal.lock().promoted_at
    }

    /// The watermark of the primary of `epoch`.
    pub(super) fn watermark(&self, epoch: Epoch) -> Option<Watermark> {
        let (sampled, at) = (HolderInstant(SystemClock.now().boottime_us), self.wal_position());
        (self.simulates_writes && at.epoch == epoch).then_some(Watermark { at, sampled })
    }

    /// The primary makes a test commit.
    pub(super) fn commit(&self) {
        if self.simulates_writes {
            self.wal.lock().position.end.0 += COMMIT_BYTES;
        }
    }

    /// An instance is primary under `epoch`. Returns where the timeline of this epoch began.
    pub(super) fn record_promotion(&self, epoch: Epoch, timeline: u32) -> Lsn {
        let mut wal = self.wal.lock();
        if wal.position.epoch < epoch {
            let position = Position { epoch, end: Lsn(wal.position.end.0 + 1), timeline };
            *wal = Wal { position, switch_lsn: wal.position.end, promoted_at: SystemClock.now() };
        }
        wal.switch_lsn
    }
}
