//! The set of synchronous standbys: which standbys may acknowledge a commit, and how many of them
//! must.
//!
//! With `k` of `n` standbys required, any `n - k + 1` members include one that has each
//! acknowledged commit. Once that many have detached, the old primary also cannot complete another
//! commit. A failover in quorum mode relies on both facts.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;

/// A set of synchronous standbys: a commit is acknowledged once `k` of the members have it. A set
/// without members is *degraded*: commits wait for no standby, which is displayed as `unprotected`.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct SyncSet {
    /// The epoch of the primary that uses this set.
    #[n(0)]
    pub epoch: Epoch,
    /// Revision of the Raft log entry that created the set. It also serves as the set's id.
    #[n(1)]
    pub revision: Revision,
    /// The standbys that may acknowledge a commit.
    #[n(2)]
    pub members: BTreeSet<InstanceName>,
    /// Number of members that must acknowledge each commit. It is 0 only for a degraded set, in
    /// which commits wait for no standby.
    #[n(3)]
    pub k: u32,
}

impl SyncSet {
    /// Returns true if commits wait for no standby.
    pub fn is_degraded(&self) -> bool {
        self.k == 0
    }

    /// Returns the smallest number of members that always includes one of the `k` that acknowledged
    /// a commit: `members - k + 1`.
    ///
    /// That many members must detach to satisfy the fencing proof (D2) and candidate completeness
    /// (D3) rules. `None` for a degraded set, where no number of standbys is enough.
    pub fn fencing_quorum(&self) -> Option<usize> {
        let k = usize::try_from(self.k).ok().filter(|k| *k > 0)?;
        Some((self.members.len() + 1).saturating_sub(k))
    }

    /// Returns true if `have` contains enough members of this set to include one that has each
    /// acknowledged commit. `have` must not contain duplicates.
    pub fn has_fencing_quorum<'a>(&self, have: impl IntoIterator<Item = &'a InstanceName>) -> bool {
        let present = have.into_iter().filter(|name| self.members.contains(*name)).count();
        self.fencing_quorum().is_some_and(|quorum| present >= quorum)
    }
}

impl SyncSet {
    /// Returns the set as a structured reason code.
    pub fn reason(&self) -> Reason {
        if self.is_degraded() {
            return reason!(unprotected_set);
        }
        reason!(sync_set, k = self.k, members = self.members.iter().collect::<Vec<_>>())
    }
}

fields_as_reason!(SyncSet);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn set(members: &[&str], k: u32) -> SyncSet {
        let members = members.iter().map(|name| name.parse().unwrap()).collect();
        SyncSet { epoch: Epoch::NONE, revision: Revision(1), members, k }
    }

    #[test]
    fn a_quorum_has_a_member_in_common_with_whatever_k_acknowledged() {
        for (members, k, quorum) in
            [(&["b", "c"][..], 1, 2), (&["b", "c"], 2, 1), (&["b"], 1, 1), (&["b", "c", "d"], 2, 2)]
        {
            assert_eq!(set(members, k).fencing_quorum(), Some(quorum), "{members:?} {k}");
        }
    }

    #[test]
    fn who_is_not_a_member_does_not_count_and_nothing_meets_the_degraded_set() {
        let names: Vec<InstanceName> = ["a", "b", "c"].map(|name| name.parse().unwrap()).to_vec();
        assert!(!set(&["b", "c"], 1).has_fencing_quorum([&names[0], &names[1]]));
        assert!(set(&["b", "c"], 1).has_fencing_quorum([&names[2], &names[1]]));
        assert!(!set(&[], 0).has_fencing_quorum(&names));
    }
}
