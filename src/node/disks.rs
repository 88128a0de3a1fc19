//! The voters that cannot write, as they said in the last comparison (once a second).
//!
//! While a majority cannot write, nothing can be committed. A proposal would wait until its
//! caller's deadline, and end as "outcome unknown". A leader that knows this refuses before it
//! proposes. Then certainly nothing was done, and the refusal names the disks to look at. Renewals
//! are not refused: they lose nothing by waiting, and must go on the moment there is space.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use regent_core::id::NodeId;
use tonic::Status;

use crate::error_status;

/// What is known of the disks of all voters.
#[derive(Debug, Default)]
pub struct VoterDisks {
    /// Asked for each proposal.
    is_quorum_unwritable: AtomicBool,
    why: Mutex<String>,
}

impl VoterDisks {
    /// A round is over: these of so many voters cannot write. A voter that did not answer may be
    /// able to write.
    pub fn record_problems(&self, voters: usize, problems: &BTreeMap<NodeId, String>) {
        let able = voters.saturating_sub(problems.len());
        let refuses = !problems.is_empty() && able <= voters / 2;
        let each: Vec<_> =
            problems.iter().map(|(id, what)| format!("coordinator {id}: {what}")).collect();
        *self.why.lock() = each.join("; ");
        if self.is_quorum_unwritable.swap(refuses, Ordering::Relaxed) != refuses {
            match refuses {
                true => tracing::error!(
                    why = each.join("; "),
                    "too many coordinators cannot write their Raft log, so the cluster has no \
                     quorum and cannot make changes"
                ),
                false => {
                    tracing::info!(
                        "disk problems on the reachable coordinators no longer prevent a quorum"
                    );
                }
            }
        }
    }

    /// Whether anything can be committed, as far as this node knows.
    ///
    /// # Errors
    /// UNAVAILABLE (`storage`): nothing was done, and nothing can be before there is space.
    pub fn check_writable(&self) -> Result<(), Status> {
        if !self.is_quorum_unwritable.load(Ordering::Relaxed) {
            return Ok(());
        }
        let why = self.why.lock().clone();
        Err(error_status::storage_unavailable(format!(
            "a majority of the coordinators cannot write: {why}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_rpc::convert::status::{Refused, rule};

    fn full(ids: &[u64]) -> BTreeMap<NodeId, String> {
        ids.iter().map(|id| (NodeId(*id), "no space left".to_owned())).collect()
    }

    #[test]
    fn what_no_majority_can_write_is_refused_until_one_can() {
        let disks = VoterDisks::default();
        for (voters, problems, allowed) in [
            (3, full(&[]), true),
            (3, full(&[2]), true),
            (3, full(&[2, 3]), false),
            (4, full(&[1, 2]), false),
            (5, full(&[1, 2]), true),
            (5, full(&[1, 2, 5]), false),
            (1, full(&[1]), false),
            (1, full(&[]), true),
            (0, full(&[]), true),
        ] {
            disks.record_problems(voters, &problems);
            assert_eq!(disks.check_writable().is_ok(), allowed, "{problems:?} of {voters}");
        }
        disks.record_problems(3, &full(&[2, 3]));
        let status = disks.check_writable().expect_err("two of three");
        assert!(
            status.message().contains("coordinator 2: no space left; coordinator 3"),
            "{status}"
        );
        let refused = Refused::from_status(&status).expect("a reason");
        assert!(refused.rule == rule::STORAGE && refused.retry_after.is_some());
    }
}
