//! Backs off after failed Raft elections, so that slow disks or starved CPUs do not make every
//! election fail.
//!
//! openraft starts a new campaign after a fixed timeout, and the new term discards the votes that
//! are still in transit. This module only delays campaigns and waits longer for votes, which cannot
//! affect Raft's safety.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use regent_core::id::NodeId;
use tokio::time::Instant;

use crate::types::Raft;

/// A term without a leader lasts at most 2⁴ election timeouts, which is 4.8 s by default.
const MAX_TERM_DOUBLINGS: u32 = 4;
/// The wait for a vote reaches the same time, from the shortest election timeout.
const MAX_VOTE_DOUBLINGS: u32 = 5;

/// Tracks recent failed Raft elections, to compute how long to back off.
pub(crate) struct ElectionBackoff {
    /// The longest election timeout.
    timeout: Duration,
    leaderless: Mutex<Option<LeaderlessTerm>>,
    /// Number of times that the timeout for each member's vote has been doubled.
    doublings: Mutex<BTreeMap<NodeId, u32>>,
}

/// The current Raft term, while it has no leader.
#[derive(Clone, Copy)]
struct LeaderlessTerm {
    term: u64,
    began: Instant,
    /// Number of consecutive earlier terms that ended without a leader.
    failed_count: u32,
}

impl ElectionBackoff {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, leaderless: Mutex::default(), doublings: Mutex::default() }
    }

    fn observe(&self, term: u64, has_leader: bool) {
        let mut leaderless = self.leaderless.lock();
        *leaderless = match *leaderless {
            _ if has_leader => None,
            Some(same) if same.term == term => Some(same),
            last => {
                let failed_count = last.map_or(0, |it| it.failed_count.saturating_add(1));
                Some(LeaderlessTerm { term, began: Instant::now(), failed_count })
            }
        };
    }

    /// True if this coordinator may request pre-votes, and so end the current term. A single failed
    /// election is an ordinary split vote, and causes no delay.
    pub fn may_campaign(&self) -> bool {
        self.leaderless.lock().is_none_or(|term| {
            let doublings = term.failed_count.saturating_sub(1).min(MAX_TERM_DOUBLINGS);
            doublings == 0 || term.began.elapsed() >= self.timeout * (1 << doublings)
        })
    }

    /// Returns how long to wait for the vote of `member`.
    pub fn vote_timeout(&self, member: NodeId, usual: Duration) -> Duration {
        usual * (1 << self.doublings.lock().get(&member).copied().unwrap_or(0))
    }

    /// Adjusts the vote timeout of `member` after a vote request that lasted `took`, whether or not
    /// it was answered.
    pub fn record_vote_duration(&self, member: NodeId, usual: Duration, took: Duration) {
        let is_timeout = took >= self.vote_timeout(member, usual);
        let mut all = self.doublings.lock();
        if took < usual {
            all.remove(&member);
        } else if is_timeout {
            let doublings = all.entry(member).or_default();
            *doublings = (*doublings + 1).min(MAX_VOTE_DOUBLINGS);
        }
    }
}

/// Reports each change of this coordinator's term or leader to `elections`, until Raft stops.
pub(crate) fn track_terms(
    elections: Arc<ElectionBackoff>,
    raft: &Raft,
) -> impl Future<Output = ()> + use<> {
    let mut metrics = raft.server_metrics();
    async move {
        loop {
            let vote = metrics.borrow_watched().vote;
            elections.observe(vote.leader_id.term, vote.committed);
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}
