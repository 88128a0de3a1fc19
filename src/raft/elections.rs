//! Backs off after failed elections, so that slow disks or starved CPUs do not prevent every election.
//!
//! openraft starts a new campaign after a fixed timeout, and a new term discards the votes that are still on
//! their way. This module only delays campaigns and waits longer for votes. Raft is safe with any timing.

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

/// What this node knows of the recent elections.
pub(crate) struct ElectionBackoff {
    /// The longest election timeout.
    timeout: Duration,
    leaderless: Mutex<Option<LeaderlessTerm>>,
    /// How often the wait for each member's vote has been doubled.
    doublings: Mutex<BTreeMap<NodeId, u32>>,
}

/// The present term, which has no leader so far.
#[derive(Clone, Copy)]
struct LeaderlessTerm {
    term: u64,
    began: Instant,
    /// The terms directly before it that ended without a leader.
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

    /// Whether this node may ask for pre-votes, and so end the present term. One failed election is an
    /// ordinary split vote, which delays nothing.
    pub fn may_campaign(&self) -> bool {
        self.leaderless.lock().is_none_or(|term| {
            let doublings = term.failed_count.saturating_sub(1).min(MAX_TERM_DOUBLINGS);
            doublings == 0 || term.began.elapsed() >= self.timeout * (1 << doublings)
        })
    }

    /// How long to wait for the vote of `member`.
    pub fn vote_timeout(&self, member: NodeId, usual: Duration) -> Duration {
        usual * (1 << self.doublings.lock().get(&member).copied().unwrap_or(0))
    }

    /// A request for a vote has ended after `took`, with or without an answer.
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

/// Follows the votes of this node until its Raft stops.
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
