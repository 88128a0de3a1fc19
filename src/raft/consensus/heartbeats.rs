//! The leader's heartbeats, and the election that follows the end of a leader's process.
//!
//! Both only choose a time. Raft is safe with any timing of elections, and no read relies on a leader's
//! lease (S11).

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use regent_core::id::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Consensus, ConsensusInner};
use crate::runtime::next_aligned_instant;

/// How often each follower campaigns before it leaves the election to the timers.
const MAX_EARLY_CAMPAIGNS: u32 = 3;

/// Sends a heartbeat at each second interval while this node leads. openraft's own timer would wake at each
/// interval, and apart from the node's other timers, which count from `origin` too.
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
    /// The process of `node` has ended, as its host says. If this node follows it, it stops waiting for it,
    /// and campaigns. Returns whether it did.
    ///
    /// The followers take turns by their ids, because two at once would split the vote. Each asks for
    /// pre-votes first, which a follower grants only if it misses the leader too. So one node that errs
    /// unseats no leader.
    pub async fn on_peer_exited(&self, node: NodeId) -> bool {
        let (raft, me) = (&self.inner.raft, self.inner.config.id.0);
        let now = || raft.metrics().borrow_watched().vote;
        let vote = now();
        if me == node.0 || raft.metrics().borrow_watched().current_leader != Some(node.0) {
            return false;
        }
        // openraft ends the lease of a leader only for a transfer. This one names no living successor.
        let ended = TransferLeaderRequest::new(vote, node.0, None);
        if raft.handle_transfer_leader(ended).await.is_err() {
            return false;
        }
        let mut others = self.inner.voters();
        others.retain(|id| *id != node.0);
        let Some(place) = others.iter().position(|id| *id == me) else { return false };
        let turn = Duration::from_millis(self.inner.config.timing.round_ms);
        // The other followers need a moment to find the same.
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
