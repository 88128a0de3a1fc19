//! What followers acknowledged to this leader, and whether they still have it.
//!
//! An entry is committed because a majority said that it is on their disks. A follower that later
//! tells the same leader that it does not have such an entry has a disk that lies or went back in
//! time: what it says must not be counted again, or entries that were acknowledged to clients could
//! be lost with the next disk. openraft is told not to allow this (`allow_log_reversion`), but only
//! asserts it in debug builds; so the rule is enforced here, on every answer.

use std::collections::BTreeMap;

use openraft::raft::{StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use regent_core::id::NodeId;

use crate::types::{LogId, RaftVote, Types};

/// What was known when a request was sent, to judge its answer by: a conflict that crossed with
/// another answer on the way is none.
#[derive(Clone, Copy)]
pub(crate) struct ProgressAtSend {
    vote: RaftVote,
    acknowledged: Option<LogId>,
}

struct FollowerProgress {
    /// The leadership that it answered; a later one begins anew.
    vote: RaftVote,
    acknowledged: Option<LogId>,
    has_lost_entries: bool,
}

#[derive(Default)]
struct FollowerTable {
    followers: BTreeMap<NodeId, FollowerProgress>,
    /// Kept until this node restarts, because an operator has to look at that disk.
    loss_reports: BTreeMap<NodeId, String>,
}

/// The book of all followers; one for all links of a node.
#[derive(Default)]
pub(crate) struct FollowerTracker(Mutex<FollowerTable>);

impl FollowerTable {
    /// The page of `id` in the leadership of `vote`; `None` when a later one has begun.
    fn progress_mut(&mut self, id: NodeId, vote: &RaftVote) -> Option<&mut FollowerProgress> {
        let fresh =
            || FollowerProgress { vote: *vote, acknowledged: None, has_lost_entries: false };
        let progress = self.followers.entry(id).or_insert_with(fresh);
        if progress.vote.leader_id() < vote.leader_id() {
            *progress = fresh();
        }
        (progress.vote.leader_id() == vote.leader_id()).then_some(progress)
    }
}

impl FollowerTracker {
    /// A request of the leadership of `vote` goes out to `id`.
    pub fn before_send(&self, id: NodeId, vote: &RaftVote) -> ProgressAtSend {
        let mut table = self.0.lock();
        let acknowledged = table.progress_mut(id, vote).and_then(|progress| progress.acknowledged);
        ProgressAtSend { vote: *vote, acknowledged }
    }

    /// Judges an answer of `id`; the error says why it must not be counted.
    pub fn validate_response(
        &self,
        id: NodeId,
        sent: &ProgressAtSend,
        answer: &StreamAppendResult<Types>,
    ) -> Result<(), String> {
        let mut table = self.0.lock();
        let Some(progress) = table.progress_mut(id, &sent.vote) else { return Ok(()) };
        match answer {
            Ok(upto) if !progress.has_lost_entries => {
                progress.acknowledged = progress.acknowledged.max(*upto);
                return Ok(());
            }
            Err(StreamAppendError::Conflict(at)) if Some(*at) <= sent.acknowledged => {
                progress.has_lost_entries = true;
            }
            Err(_) if !progress.has_lost_entries => return Ok(()),
            Ok(_) | Err(_) => {}
        }
        let upto = progress.acknowledged.map_or(0, |last| last.index());
        let what = format!(
            "coordinator {id} lost Raft log entries that it had acknowledged (up to index \
             {upto}): its disk ignores fsync or was restored from an older copy. It no longer \
             counts toward the quorum; remove it and add an empty one under a new coordinator id"
        );
        if table.loss_reports.insert(id, what.clone()).is_none() {
            tracing::error!(node = %id, "{what}");
        }
        Err(what)
    }

    /// Refuses to count on `id` at all, if it has lost something.
    pub fn check_no_loss(&self, id: NodeId, vote: &RaftVote) -> Result<(), String> {
        let mut table = self.0.lock();
        match table.progress_mut(id, vote) {
            Some(progress) if progress.has_lost_entries => {
                Err(format!("coordinator {id} lost Raft log entries that it had acknowledged"))
            }
            _ => Ok(()),
        }
    }

    /// For people: which nodes lost something; empty when none did.
    pub fn warning(&self) -> String {
        self.0.lock().loss_reports.values().cloned().collect::<Vec<_>>().join("; ")
    }
}
