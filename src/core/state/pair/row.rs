//! The stored state of an active-active pair: the owner of each partition, the state of its two
//! halves (called sites), and the most recent handover and takeover.

use std::collections::BTreeMap;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, PartitionName, Revision};
use crate::reason::Reason;
use crate::site::{
    AppliedPosition, LostTransactionExport, PairSide, SiteRecordedState, SiteReplicationState,
};
use crate::spec::PairSpec;
use crate::state::role::row::Approval;

/// The replicated state of one active-active pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PairRow {
    /// The pair's declaration.
    #[n(0)]
    pub spec: PairSpec,
    /// Revision of the current declaration.
    #[n(1)]
    pub declared: Revision,
    /// The revision of the last change.
    #[n(2)]
    pub changed: Revision,
    /// Epoch of the commands sent to the sites. A task's acknowledgement is accepted only for this
    /// epoch.
    #[n(3)]
    pub epoch: Epoch,
    /// The owner of each declared partition. Empty until the sites have reported the owners that
    /// they have stored; see the partition ownership recovery rule (P4).
    #[n(4)]
    pub grants: BTreeMap<PartitionName, PartitionGrant>,
    /// The state of the two sites, in the order of the declaration.
    #[n(5)]
    pub sites: [SiteState; 2],
    /// The most recent handover, whether in progress or finished.
    #[n(6)]
    pub hand_over: Option<PartitionHandover>,
    /// The most recent takeover, whether in progress or finished.
    #[n(7)]
    pub takeover: Option<Takeover>,
    /// The most recent export of a lost site's unreplicated transactions, with that site and the
    /// takeover's id. It is stored separately so that a later takeover request does not hide it.
    #[n(8)]
    pub exported: Option<(PairSide, Revision, LostTransactionExport)>,
}

/// The assignment of one partition to its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PartitionGrant {
    /// The site that may write to the partition.
    #[n(0)]
    pub owner: PairSide,
    /// Epoch of the assignment, which never decreases; see the monotonic epoch rule (S3).
    #[n(1)]
    pub epoch: Epoch,
    /// Identifies the barrier commit of the handover that made this site the owner; [`Epoch::NONE`]
    /// if the owner needs no barrier.
    #[n(2)]
    pub barrier: Epoch,
    /// True once the owner has opened its write gate, so that clients can be routed to it.
    #[n(3)]
    pub is_confirmed: bool,
}

/// The state of one half of an active-active pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct SiteState {
    /// The partition owners that this site has reported, kept until the other site reports too.
    #[n(0)]
    #[serde(rename = "survey")]
    pub inventory: Option<SiteRecordedState>,
    /// True if the site has a complete copy: it was loaded, and has not been taken over since. Only
    /// such a site is given a partition.
    #[n(1)]
    pub is_whole: bool,
    /// Id of the reload that this site still has to perform; `None` if no reload is outstanding.
    #[n(2)]
    pub refill: Option<Epoch>,
    /// The state of replication from the other site, with the epoch of the primary that reported
    /// it.
    #[n(3)]
    pub stream: Option<(Epoch, SiteReplicationState)>,
    /// A problem that an operator must fix; empty if there is none.
    #[n(4)]
    pub problem: String,
}

/// A planned change of a partition's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PartitionHandover {
    /// Revision at which the handover began.
    #[n(0)]
    pub id: Revision,
    #[n(1)]
    pub partition: PartitionName,
    /// The site that becomes the owner.
    #[n(2)]
    pub to: PairSide,
    /// Epochs of the two sites' primaries when the handover began. The handover is aborted if
    /// either changes.
    #[n(3)]
    pub roles: [Epoch; 2],
    #[n(4)]
    pub stage: PartitionHandoverStage,
}

/// The stages of a partition handover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PartitionHandoverStage {
    /// The owner still accepts writes, and checks whether the write pause would be short.
    #[n(0)]
    Checks,
    /// The partition's route and write gate are being closed. `is_shut` is the old owner's
    /// acknowledgement, and `is_held` is the new owner's acknowledgement that the barrier commit
    /// has arrived.
    #[n(1)]
    Shuts {
        #[n(0)]
        is_shut: bool,
        #[n(1)]
        is_held: bool,
    },
    /// The handover is complete, and the other site owns the partition.
    #[n(2)]
    Assigned,
    /// The handover was aborted for this reason, and the owner is unchanged.
    #[n(3)]
    GivenUp(#[n(0)] Reason),
}

/// The transfer of a lost site's partitions to the surviving site, from the approval request until
/// the lost site returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Takeover {
    /// The site that is considered lost.
    #[n(0)]
    pub lost: PairSide,
    /// Epoch of the lost site's primary when approval was requested.
    #[n(1)]
    pub role: Epoch,
    /// The principal that requested the takeover.
    #[n(2)]
    pub by: String,
    /// The reason that the requester gave.
    #[n(3)]
    pub reason: Reason,
    /// The approval request. Its candidate is the surviving site.
    #[n(4)]
    pub asked: Approval,
    #[n(5)]
    pub stage: SiteTakeoverStage,
}

/// The stages of a site takeover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SiteTakeoverStage {
    /// The approval request is waiting for votes, or was denied.
    #[n(0)]
    Asked,
    /// The takeover is approved. The lost site is instructed to close its write gates, and Regent
    /// is fencing its primary.
    #[n(1)]
    Fenced,
    /// The lost site's primary is proven fenced, or approvers waived that proof. The surviving site
    /// must now make its durable promise.
    #[n(2)]
    Out,
    /// The surviving site owns every partition. It has the lost site's commits up to this position.
    #[n(3)]
    Taken(#[n(0)] AppliedPosition),
    /// The lost site has returned and exported its unreplicated transactions. `None` if an operator
    /// had it reloaded without an export.
    #[n(4)]
    Returned(#[n(0)] Option<LostTransactionExport>),
    /// The takeover was withdrawn for this reason, before any partition changed its owner.
    #[n(5)]
    Withdrawn(#[n(0)] Reason),
}

impl Takeover {
    /// True if a coordinator requested the takeover, rather than an operator.
    pub fn is_automatic(&self) -> bool {
        self.by.starts_with("node/")
    }
}

impl PairRow {
    /// True while the partitions have no owners, because the sites have not yet reported the owners
    /// that they have stored.
    pub fn awaits_stored_owner_reports(&self) -> bool {
        self.grants.is_empty()
    }

    /// Returns the handover in progress, if any.
    pub fn handover_in_progress(&self) -> Option<&PartitionHandover> {
        use PartitionHandoverStage::{Checks, Shuts};
        self.hand_over.as_ref().filter(|it| matches!(it.stage, Checks | Shuts { .. }))
    }

    /// True if a handover has closed this partition's route and has instructed the owner to close
    /// the write gate.
    pub fn is_closing_write_gate(&self, partition: &PartitionName) -> bool {
        self.handover_in_progress().is_some_and(|it| {
            it.partition == *partition && it.stage != PartitionHandoverStage::Checks
        })
    }

    /// Returns the lost site of an approved takeover, until that site has returned.
    pub fn lost_site(&self) -> Option<PairSide> {
        use SiteTakeoverStage::{Fenced, Out, Taken};
        self.takeover
            .as_ref()
            .filter(|it| matches!(it.stage, Fenced | Out | Taken(_)))
            .map(|it| it.lost)
    }

    /// Returns the takeover whose approval request is waiting for votes or was denied.
    pub fn requested_takeover(&self) -> Option<&Takeover> {
        self.takeover.as_ref().filter(|it| it.stage == SiteTakeoverStage::Asked)
    }

    /// Returns the site that may write to the partition now, or `None` if neither may. Only this
    /// function decides that a write gate is open; see the write gate authority rule (P2).
    pub fn writable_site(&self, partition: &PartitionName) -> Option<PairSide> {
        let owner = self.grants.get(partition)?.owner;
        (!self.is_closing_write_gate(partition) && self.lost_site() != Some(owner)).then_some(owner)
    }

    /// Whether a site owns any partition.
    pub fn owns_any_partition(&self, side: PairSide) -> bool {
        self.grants.values().any(|grant| grant.owner == side)
    }

    /// True if the site's copy of the other site's partitions can serve reads. This remains true
    /// during a failover within a site, until replication is reported as stalled.
    pub fn has_readable_copy(&self, side: PairSide) -> bool {
        let site = &self.sites[side];
        site.is_whole
            && site.refill.is_none()
            && self.lost_site() != Some(side)
            && !matches!(site.stream, Some((_, SiteReplicationState::Stalled { .. })))
    }

    /// Assigns a partition to a site under `epoch`, which also becomes the epoch of the commands
    /// sent to the sites.
    pub(super) fn assign(&mut self, partition: &PartitionName, owner: PairSide, epoch: Epoch) {
        let same = self.grants.get(partition).filter(|old| old.owner == owner);
        let barrier = same.map_or(Epoch::NONE, |old| old.barrier);
        self.grants.insert(
            partition.clone(),
            PartitionGrant { owner, epoch, barrier, is_confirmed: false },
        );
        self.epoch = epoch;
    }

    pub(super) fn partition_names(&self) -> Vec<PartitionName> {
        self.spec.partitions.iter().map(|one| one.name.clone()).collect()
    }
}
