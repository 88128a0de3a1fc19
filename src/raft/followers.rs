//! Detects followers that have lost log entries which they had acknowledged to this leader.
//!
//! Such a follower has a disk that ignores fsync or was rolled back. It must no longer count toward
//! the quorum, or one more disk failure could lose committed entries. openraft asserts this
//! (`allow_log_reversion`) only in debug builds, so this module checks every response.

use std::collections::BTreeMap;

use openraft::raft::{StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use regent_core::id::NodeId;

use crate::types::{LogId, RaftVote, Types};

/// What the follower had acknowledged when a request was sent. The response is compared with this
/// value, so that a conflict that was overtaken by a newer acknowledgement is not mistaken for lost
/// entries.
#[derive(Clone, Copy)]
pub(crate) struct ProgressAtSend {
    vote: RaftVote,
    acknowledged: Option<LogId>,
}

struct FollowerProgress {
    /// Identifies the leader term that this record belongs to. A later term starts a new record.
    vote: RaftVote,
    acknowledged: Option<LogId>,
    has_lost_entries: bool,
}

#[derive(Default)]
struct FollowerTable {
    followers: BTreeMap<NodeId, FollowerProgress>,
    /// A message for each follower that lost entries. It is kept until this coordinator restarts,
    /// because an operator must inspect that disk.
    loss_reports: BTreeMap<NodeId, String>,
}

/// Tracks what each follower has acknowledged. All Raft connections of a coordinator share one
/// tracker.
#[derive(Default)]
pub(crate) struct FollowerTracker(Mutex<FollowerTable>);

impl FollowerTable {
    /// Returns the record of follower `id` for the leader term of `vote`, or `None` if a later term
    /// has begun.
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
    /// Captures what follower `id` has acknowledged, just before a request is sent to it under
    /// `vote`.
    pub fn capture_acked_before_send(&self, id: NodeId, vote: &RaftVote) -> ProgressAtSend {
        let mut table = self.0.lock();
        let acknowledged = table.progress_mut(id, vote).and_then(|progress| progress.acknowledged);
        ProgressAtSend { vote: *vote, acknowledged }
    }

    /// Records a response from follower `id`. Returns an error with the reason if the response must
    /// not count toward the quorum.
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

    /// Returns an error if follower `id` has lost acknowledged entries during the leader term of
    /// `vote`.
    pub fn check_no_lost_entries(&self, id: NodeId, vote: &RaftVote) -> Result<(), String> {
        let mut table = self.0.lock();
        match table.progress_mut(id, vote) {
            Some(progress) if progress.has_lost_entries => {
                Err(format!("coordinator {id} lost Raft log entries that it had acknowledged"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a message for operators about the followers that lost entries. Empty if none did.
    pub fn lost_entries_warning(&self) -> String {
        self.0.lock().loss_reports.values().cloned().collect::<Vec<_>>().join("; ")
    }
}
