//! Sync sets: which standbys may acknowledge a commit, and how many must.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;

/// `k` of the members hold a commit before it is acknowledged (protocol.md D). A set without
/// members is the degraded set: commits wait for no standby, shown as `unprotected`.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct SyncSet {
    /// The epoch of the holder that acknowledges under it.
    #[n(0)]
    pub epoch: Epoch,
    /// Revision of the entry that committed it: its name.
    #[n(1)]
    pub revision: Revision,
    /// The standbys that count.
    #[n(2)]
    pub members: BTreeSet<InstanceName>,
    /// How many of them are enough; 0 only for the degraded set.
    #[n(3)]
    pub k: u32,
}

impl SyncSet {
    /// Whether commits wait for no standby.
    pub fn is_degraded(&self) -> bool {
        self.k == 0
    }

    /// The fewest members that always include one of the `k` that acknowledged: `|S| - k + 1`
    /// (protocol.md D, OUT (c) and COMPLETE). `None` for the degraded set, which no number meets.
    pub fn fencing_quorum(&self) -> Option<usize> {
        let k = usize::try_from(self.k).ok().filter(|k| *k > 0)?;
        Some((self.members.len() + 1).saturating_sub(k))
    }

    /// Whether `have` are enough of them.
    pub fn has_fencing_quorum<'a>(&self, have: impl IntoIterator<Item = &'a InstanceName>) -> bool {
        let present = have.into_iter().filter(|name| self.members.contains(*name)).count();
        self.fencing_quorum().is_some_and(|quorum| present >= quorum)
    }
}

impl SyncSet {
    /// The set as a code with fields.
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
