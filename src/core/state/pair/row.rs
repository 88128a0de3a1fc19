//! The row of a pair.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, PartitionName, Revision};
use crate::reason::Reason;
use crate::site::{
    AppliedPosition, LostTransactionExport, PairSide, SiteInventory, SiteReplicationState,
};
use crate::spec::PairSpec;
use crate::state::role::row::Approval;

/// Everything that the log knows of one pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PairRow {
    /// As declared.
    #[n(0)]
    pub spec: PairSpec,
    /// The revision of that declaration.
    #[n(1)]
    pub declared: Revision,
    /// The revision of the last change.
    #[n(2)]
    pub changed: Revision,
    /// The epoch of the sites' orders. A report of a task counts only under this one.
    #[n(3)]
    pub epoch: Epoch,
    /// One for each declared partition; none at all until the sites have reported their records (P4).
    #[n(4)]
    pub grants: BTreeMap<PartitionName, PartitionGrant>,
    /// In the order of the declaration.
    #[n(5)]
    pub sites: [SiteState; 2],
    /// The newest hand-over.
    #[n(6)]
    pub hand_over: Option<HandOver>,
    /// The newest takeover.
    #[n(7)]
    pub takeover: Option<Takeover>,
    /// The newest export, with its site and the number of its takeover. A later question does not hide it.
    #[n(8)]
    pub exported: Option<(PairSide, Revision, LostTransactionExport)>,
}

/// The owner of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PartitionGrant {
    /// The site that may write it.
    #[n(0)]
    pub owner: PairSide,
    /// The epoch of the assignment. It only rises (S3).
    #[n(1)]
    pub epoch: Epoch,
    /// The barrier of the hand-over that made it the owner; [`Epoch::NONE`]: it needs none.
    #[n(2)]
    pub barrier: Epoch,
    /// The owner has opened the gate, so clients are sent there.
    #[n(3)]
    pub is_confirmed: bool,
}

/// What is known of one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteState {
    /// Its records, while the log waits for those of the other site.
    #[n(0)]
    #[serde(rename = "survey")]
    pub inventory: Option<SiteInventory>,
    /// It has been filled, and has not been given up since. Only such a site gets a partition.
    #[n(1)]
    pub is_whole: bool,
    /// The refill that it owes.
    #[n(2)]
    pub refill: Option<Epoch>,
    /// Its stream from the other site, with the epoch of the primary that said so.
    #[n(3)]
    pub stream: Option<(Epoch, SiteReplicationState)>,
    /// What people have to mend; empty: nothing.
    #[n(4)]
    pub problem: String,
}

/// A planned change of a partition's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct HandOver {
    /// The revision that opened it.
    #[n(0)]
    pub id: Revision,
    /// The partition.
    #[n(1)]
    pub partition: PartitionName,
    /// The next owner.
    #[n(2)]
    pub to: PairSide,
    /// The epochs of the two primaries. It is void under any others.
    #[n(3)]
    pub roles: [Epoch; 2],
    /// Where it stands.
    #[n(4)]
    pub stage: HandOverStage,
}

/// Where a hand-over stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum HandOverStage {
    /// The owner writes on, and checks whether the gap would be short.
    #[n(0)]
    Checks,
    /// Route and gate are closed. The two flags are the receipts.
    #[n(1)]
    Shuts {
        #[n(0)]
        is_shut: bool,
        #[n(1)]
        is_held: bool,
    },
    /// The other site is the owner.
    #[n(2)]
    Assigned,
    /// The owner has stayed, for this reason.
    #[n(3)]
    GivenUp(#[n(0)] Reason),
}

/// The loss of a site, from the question to its return.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Takeover {
    /// The site that is given up.
    #[n(0)]
    pub lost: PairSide,
    /// The epoch of its primary when people were asked.
    #[n(1)]
    pub role: Epoch,
    /// The principal that asked.
    #[n(2)]
    pub by: String,
    /// Why.
    #[n(3)]
    pub reason: Reason,
    /// The question. Its candidate is the other site.
    #[n(4)]
    pub asked: Approval,
    /// Where it stands.
    #[n(5)]
    pub stage: TakeoverStage,
}

/// Where a takeover stands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum TakeoverStage {
    /// People are asked, or have said no.
    #[n(0)]
    Asked,
    /// People have said yes. The site's gates are ordered shut, and its primary is fenced.
    #[n(1)]
    Fenced,
    /// Its primary has ended, or people have waived the proof. The other site is to pledge.
    #[n(2)]
    Out,
    /// The other site owns everything. It has the lost site's commits up to this position.
    #[n(3)]
    Taken(#[n(0)] AppliedPosition),
    /// The site is back. `None`: operators had it refilled without an export.
    #[n(4)]
    Returned(#[n(0)] Option<LostTransactionExport>),
    /// It ended before anything was taken over, for this reason.
    #[n(5)]
    Withdrawn(#[n(0)] Reason),
}

impl Takeover {
    /// Whether the cluster asked by itself.
    pub fn is_automatic(&self) -> bool {
        self.by.starts_with("node/")
    }
}

impl PairRow {
    /// Whether the log waits for the sites' records.
    pub fn awaits_inventory(&self) -> bool {
        self.grants.is_empty()
    }

    /// The hand-over that is open.
    pub fn open_hand_over(&self) -> Option<&HandOver> {
        use HandOverStage::{Checks, Shuts};
        self.hand_over.as_ref().filter(|it| matches!(it.stage, Checks | Shuts { .. }))
    }

    /// Whether a hand-over has closed the route of this partition, and ordered its gate shut.
    pub fn is_closing_gate(&self, partition: &PartitionName) -> bool {
        self.open_hand_over()
            .is_some_and(|it| it.partition == *partition && it.stage != HandOverStage::Checks)
    }

    /// The site that people have given up, until it has returned.
    pub fn lost_site(&self) -> Option<PairSide> {
        use TakeoverStage::{Fenced, Out, Taken};
        self.takeover
            .as_ref()
            .filter(|it| matches!(it.stage, Fenced | Out | Taken(_)))
            .map(|it| it.lost)
    }

    /// The takeover that waits for answers, or that people have denied.
    pub fn requested_takeover(&self) -> Option<&Takeover> {
        self.takeover.as_ref().filter(|it| it.stage == TakeoverStage::Asked)
    }

    /// The site that may write a partition now. This is the only place that opens a gate (P2).
    pub fn writer(&self, partition: &PartitionName) -> Option<PairSide> {
        let owner = self.grants.get(partition)?.owner;
        (!self.is_closing_gate(partition) && self.lost_site() != Some(owner)).then_some(owner)
    }

    /// Whether a site owns any partition.
    pub fn owns_any(&self, side: PairSide) -> bool {
        self.grants.values().any(|grant| grant.owner == side)
    }

    /// Whether a site's copy of the other one's partitions is fit for reads. It stays so through a failover
    /// inside a site, until the stream is reported as stalled.
    pub fn has_readable_copy(&self, side: PairSide) -> bool {
        let site = &self.sites[side];
        site.is_whole
            && site.refill.is_none()
            && self.lost_site() != Some(side)
            && !matches!(site.stream, Some((_, SiteReplicationState::Stalled { .. })))
    }

    /// Gives a partition to a site under `epoch`, which becomes the epoch of the orders.
    pub(super) fn assign(&mut self, partition: &PartitionName, owner: PairSide, epoch: Epoch) {
        let same = self.grants.get(partition).filter(|old| old.owner == owner);
        let barrier = same.map_or(Epoch::NONE, |old| old.barrier);
        self.grants.insert(
            partition.clone(),
            PartitionGrant { owner, epoch, barrier, is_confirmed: false },
        );
        self.epoch = epoch;
    }

    /// The names of all declared partitions.
    pub(super) fn partition_names(&self) -> Vec<PartitionName> {
        self.spec.partitions.iter().map(|one| one.name.clone()).collect()
    }
}
