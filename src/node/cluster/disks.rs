//! Tracks which voters cannot write to their disks, as reported in the comparison round once a
//! second.
//!
//! While a majority cannot write, a proposal would wait until its deadline and end as "outcome
//! unknown". The leader instead refuses it up front, so the caller knows that nothing was done and
//! which disks to check. Lease renewals are not refused, because they lose nothing by waiting and
//! must proceed as soon as there is space.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use regent_core::id::NodeId;
use tonic::Status;

use crate::raft_log::error_status;

/// Whether enough voters can write to their disks for an entry to commit.
#[derive(Debug, Default)]
pub struct VoterDiskHealth {
    /// True if proposals must be refused. It is atomic because every proposal reads it.
    is_quorum_unwritable: AtomicBool,
    why: Mutex<String>,
}

impl VoterDiskHealth {
    /// Records the storage problems found in a comparison round among `voters` voters. A voter that
    /// did not answer is assumed to be able to write.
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

    /// Checks that a majority of the voters can write, as far as this coordinator knows.
    ///
    /// # Errors
    /// UNAVAILABLE (`storage_unavailable`). Nothing was done, and nothing can be committed until
    /// the disks accept writes.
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
        let disks = VoterDiskHealth::default();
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
