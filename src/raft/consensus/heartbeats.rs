//! Sends the Raft leader's heartbeats, and starts an early election when the leader's process is
//! known to have exited.
//!
//! Both only affect timing. Raft is safe with any election timing, and the linearizable read rule
//! (S11) does not rely on leader leases.

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use regent_core::id::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Consensus, ConsensusInner};
use crate::runtime::next_aligned_instant;

/// Number of times that a follower campaigns after the leader's exit, before it falls back to the
/// normal election timeout.
const MAX_EARLY_CAMPAIGNS: u32 = 3;

/// Sends a heartbeat every second heartbeat interval while this coordinator is the leader.
/// openraft's own timer would wake every interval, and would not be aligned to `origin` like the
/// other timers.
pub(crate) async fn run(inner: Weak<ConsensusInner>, origin: Instant) {
    let begin =
        |inner: &ConsensusInner| (inner.raft.server_metrics(), inner.config.timing.heartbeat_ms);
    let Some((mut role, heartbeat_ms)) = inner.upgrade().as_deref().map(begin) else { return };
    loop {
        if !role.borrow_watched().state.is_leader() {
            if role.changed().await.is_err() {
                return;
            }
            continue;
        }
        sleep_until(next_aligned_instant(origin, Duration::from_millis(2 * heartbeat_ms))).await;
        let Some(inner) = inner.upgrade() else { return };
        if inner.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

impl Consensus {
    /// Handles a report from the host of coordinator `node` that its process has exited. If `node`
    /// was the leader, this voter campaigns without waiting for the election timeout, and returns
    /// true.
    ///
    /// Followers take turns in id order, to avoid a split vote. Each requests pre-votes first,
    /// which a follower grants only if it has also lost the leader, so one false report cannot
    /// depose a leader.
    pub async fn on_peer_exited(&self, node: NodeId) -> bool {
        let (raft, me) = (&self.inner.raft, self.inner.config.id.0);
        let now = || raft.metrics().borrow_watched().vote;
        let vote = now();
        if me == node.0 || raft.metrics().borrow_watched().current_leader != Some(node.0) {
            return false;
        }
        // openraft ends a leader's lease only for a transfer, so simulate a transfer to the dead
        // leader itself.
        let ended = TransferLeaderRequest::new(vote, node.0, None);
        if raft.handle_transfer_leader(ended).await.is_err() {
            return false;
        }
        let mut others = self.inner.voters();
        others.retain(|id| *id != node.0);
        let Some(place) = others.iter().position(|id| *id == me) else { return false };
        let turn = Duration::from_millis(self.inner.config.timing.round_ms);
        // Give the other followers a moment to notice the exit too.
        let mut wait = turn / 4 + turn * place as u32;
        for _ in 0..MAX_EARLY_CAMPAIGNS {
            sleep(std::mem::replace(&mut wait, turn * others.len() as u32)).await;
            let may = now() == vote && *self.inner.campaigning_enabled.lock();
            if !may || raft.trigger().elect(true).await.is_err() {
                break;
            }
        }
        true
    }
}
