//! The replicated records that describe a service's roles: which instance is the primary, which
//! synchronous standbys it uses, and which failover or switchover is in progress.
//!
//! A *grant* is the log entry that makes an instance the primary and starts a new epoch. A *fence*
//! is the part of a failover or switchover in which Regent stops the old primary from acknowledging
//! commits. A service has at most one open fence.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::approval_request::ApprovalTerms;
use crate::id::{Epoch, InstanceName, Locality, Nonce, Revision, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason::Reason;
use crate::role::logical_slots::SlotCheck;
use crate::role::{
    CompletenessProof, DataDirectoryIdentity, DataLoss, DesiredRole, Directive, DirectiveNumber,
    FenceKind, FencerGuarantee, FencingProof, Lsn, Receipt, RoleChangePhase, SyncSet,
};
use crate::spec::ReplicationMode;
use crate::state::legacy::approval::StoredApproval;
use crate::state::version::RENEWAL_REPORTS_LEVEL;
use crate::time::WallMs;

/// The replicated state of one service's primary, standbys and role change in progress. It is
/// created when the service's first agent starts, and deleted with the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceRole {
    /// Epoch of the most recently chosen primary, or `Epoch::NONE` if the service has never had
    /// one.
    #[n(0)]
    pub epoch: Epoch,
    /// The instance that was made primary in `epoch`, or `None` if the service has no primary.
    #[n(1)]
    pub holder: Option<InstanceName>,
    /// The primary's lease, or `None` once the session that held it has ended.
    #[n(2)]
    pub lease: Option<RoleLease>,
    /// Set if the primary's lease expired. The value says whether its fencer was guaranteed to kill
    /// PostgreSQL at expiry, which the expiry needs in order to count as a fencing proof (D2).
    #[n(3)]
    pub lapsed: Option<FencerGuarantee>,
    /// True if the primary is known to have confirmed its grant. A confirmation by the session in
    /// `lease` may not be copied here yet, so use `FailoverEvidence::is_grant_confirmed`. Under
    /// the grant confirmation rule (C8), a primary that never confirmed its grant has accepted no
    /// writes.
    #[n(4)]
    pub confirmed: bool,
    /// The set of synchronous standbys that the primary must use. `None` before the first primary
    /// is chosen, and in lease mode.
    #[n(5)]
    pub set: Option<SyncSet>,
    /// Every set of synchronous standbys under which the primary may still be able to acknowledge
    /// commits. Fencing through the standbys must block all of these sets. The protocol document
    /// calls this list A.
    #[n(6)]
    pub ack_sets: Vec<SyncSet>,
    /// Every set of synchronous standbys that may have acknowledged commits which are not yet
    /// replicated to a later set. A candidate must have the commits of all these sets. The list
    /// includes `ack_sets`, and the protocol document calls it C.
    #[n(7)]
    pub uncovered_sets: Vec<SyncSet>,
    /// The failover or switchover that has started to fence the old primary and has not yet chosen
    /// a new one.
    #[n(8)]
    pub fence: Option<Fence>,
    /// The current primary's promotion, or `None` until it has been verified.
    #[n(9)]
    pub promoted: Option<Promotion>,
    /// The highest timeline number that any instance may have started. Each grant reserves a new
    /// number, and the new primary skips all lower ones, so that no number is used twice.
    #[n(10)]
    pub timeline: u32,
    /// True if clients are routed to the primary for writes. The route opens when the promotion is
    /// verified, and closes for the next failover or switchover.
    #[n(11)]
    pub routes_open: bool,
    /// Set while an operator has paused automatic failover. See the maintenance pause rule (E5).
    #[n(12)]
    pub paused: Option<ServicePause>,
    /// The declared instances whose agent has started at least once.
    #[n(13)]
    pub instances: BTreeMap<InstanceName, InstanceRow>,
    /// Id of the newest unfinished failover or switchover, or of the last one if all have finished.
    #[n(14)]
    pub operation: Option<Revision>,
    /// Times of recent automatic failovers, oldest first, used to limit flapping. They are
    /// wall-clock times because they must survive a change of Raft leader. None of the safety
    /// invariants, from single writer (S1) to bounded data loss (S7), depends on them.
    #[n(15)]
    pub failovers: Vec<WallMs>,
    /// Raft log revision at which this record last changed.
    #[n(16)]
    pub changed: Revision,
}

/// The primary's lease: its permission to accept writes, which is tied to one session of its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RoleLease {
    /// The agent session that holds the lease.
    #[n(0)]
    pub session: SessionId,
    /// The revision that bound this session to the epoch. Renewals must cite it, under the grant
    /// confirmation rule (C8). It is either the epoch's own revision or that of a later agent start
    /// on the same primary.
    #[n(1)]
    pub lease_revision: Revision,
    /// Whether the fencer of this session's agent is guaranteed to kill PostgreSQL when the lease
    /// expires. It is stored with the lease because a later agent start may have a stronger fencer,
    /// which says nothing about a server that is still running under this one.
    #[n(2)]
    pub fencer: FencerGuarantee,
    /// Id of the fencer process that guards this lease, or 0 if unknown.
    #[n(3)]
    pub run: Nonce,
}

/// The state of a failover or switchover from the start of fencing until a new primary is chosen or
/// the change is aborted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Fence {
    /// Id of the fence, which fence acknowledgements must cite. It is the revision that opened the
    /// fence, or that converted a switchover into a failover.
    #[n(0)]
    pub fence: Revision,
    /// Id of the `RoleOperation` that this fence belongs to.
    #[n(1)]
    pub operation: Revision,
    /// Whether this is a failover or a switchover, and its requested target.
    #[n(2)]
    pub kind: FenceKind,
    /// True during a switchover until the standbys are told to detach. They keep streaming until
    /// then, so that they receive the old primary's last WAL.
    #[n(3)]
    pub uncut: bool,
    /// Id of the switchover's fence, if a failover took over from a switchover. A clean shutdown
    /// that the old primary reports under that id remains valid.
    #[n(4)]
    pub taken_over: Option<Revision>,
    /// The strongest acknowledgement of this fence from each instance.
    #[n(5)]
    pub receipts: BTreeMap<InstanceName, Receipt>,
    /// The revision since which this fence accepts agent starts that would otherwise be
    /// quarantined, for last copy recovery (B3b). `None` if it accepts none.
    #[n(6)]
    #[serde(skip)]
    pub admits: Option<Revision>,
}

/// The replicated record of one instance: its last accepted agent start, its data directory, and
/// its desired role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct InstanceRow {
    /// Number of accepted agent starts. The agent stores the same counter, so a mismatch reveals a
    /// disk that was rolled back.
    #[n(0)]
    pub boot: u64,
    /// Unique id of the most recently accepted agent start.
    #[n(1)]
    pub nonce: Nonce,
    /// Id of the disk from which the last accepted agent start came.
    #[n(2)]
    pub disk: u64,
    /// The session over which the agent last registered. The session may have ended since.
    #[n(3)]
    pub session: SessionId,
    /// Whether the instance's fencer is guaranteed to kill PostgreSQL when the lease expires.
    #[n(4)]
    pub fencer: FencerGuarantee,
    /// Id of the instance's fencer process.
    #[n(5)]
    pub run: Nonce,
    /// The data directory, as reported at the last agent start or fence acknowledgement.
    #[n(6)]
    pub data: Option<DataDirectoryIdentity>,
    /// Number of the directive under which the instance sent its newest fence acknowledgement. An
    /// agent that starts with a lower number has forgotten a durable promise, and is quarantined.
    #[n(7)]
    #[serde(rename = "pledged")]
    pub promised_directive: DirectiveNumber,
    /// Why the instance is quarantined, or `None` if it is not. A quarantined instance normally
    /// gets no role until it has been cloned again.
    #[n(8)]
    pub quarantined: Option<Reason>,
    /// The desired role that the coordinators send to the instance's agent.
    #[n(9)]
    pub directive: Directive,
    /// Set if the instance was admitted from quarantine for last copy recovery (B3b), which means
    /// that its data may be stale. Cleared once a new primary has replicated its data to its
    /// synchronous standbys.
    #[n(10)]
    #[serde(skip)]
    pub doubt: Option<Box<QuarantineAdmission>>,
}

/// Record of a promotion that has been verified as complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Promotion {
    /// The timeline that the promotion started.
    #[n(0)]
    pub timeline: u32,
    /// The LSN at which the new timeline forked from the previous one.
    #[n(1)]
    pub switch: Lsn,
    /// Revision of the log entry that recorded the promotion.
    #[n(2)]
    pub revision: Revision,
}

/// An operator's pause of automatic failover for one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServicePause {
    /// Revision of the log entry that started the pause.
    #[n(0)]
    pub since: Revision,
    /// The principal that paused the service.
    #[n(1)]
    pub by: String,
    /// The reason that the operator gave.
    #[n(2)]
    pub reason: Reason,
}

/// The record of one failover or switchover, from its request to its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RoleOperation {
    /// Whether this is a failover or a switchover, and its requested target.
    #[n(0)]
    pub kind: FenceKind,
    /// The principal that started the operation: an operator's TLS identity, or a coordinator for
    /// an automatic operation.
    #[n(1)]
    pub by: String,
    /// Why the operation was started.
    #[n(2)]
    pub reason: Reason,
    /// The old primary.
    #[n(3)]
    pub from: Option<InstanceName>,
    /// The new primary, once it has been chosen.
    #[n(4)]
    pub to: Option<InstanceName>,
    /// The new primary's epoch, once it has been chosen.
    #[n(5)]
    pub epoch: Option<Epoch>,
    /// The proof that the old primary was fenced.
    #[n(6)]
    pub out: Option<FencingProof>,
    /// The proof that the new primary has every acknowledged commit, or that its data loss was
    /// allowed.
    #[n(7)]
    pub complete: Option<CompletenessProof>,
    /// Upper bound on the data that the operation may have lost.
    #[n(8)]
    pub loss: DataLoss,
    /// The operation's current phase.
    #[n(9)]
    pub phase: RoleChangePhase,
    /// Each phase that the operation entered, with the log revision and the proposing coordinator's
    /// wall-clock time. The times are for reports to operators.
    #[n(10)]
    pub history: Vec<(RoleChangePhase, Revision, WallMs)>,
    /// The operation's approval request, whether pending or decided.
    #[n(11)]
    pub approval: Option<Approval>,
    /// The readiness of the old primary's logical slots on the new primary when it was chosen.
    /// `None` if there were no slots to check, and below feature level `STRICT_EVIDENCE_LEVEL`.
    #[n(12)]
    #[serde(skip)]
    pub logical_slots: Option<SlotCheck>,
}

/// A request for approvers to allow the promotion of a candidate, together with their decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(from = "StoredApproval", into = "StoredApproval")]
pub struct Approval {
    /// Id of the request, which is the revision of the log entry that opened it.
    #[n(0)]
    pub id: Revision,
    /// The instance that would be promoted.
    #[n(1)]
    pub candidate: InstanceName,
    /// The maximum data loss that was shown to approvers. The approval is not valid for a promotion
    /// that exceeds either figure.
    #[n(2)]
    pub loss: DataLoss,
    /// True if the approval, once granted, also waives the proof that the old primary has stopped.
    #[n(3)]
    pub without_out: bool,
    /// The question shown to approvers.
    #[n(4)]
    pub question: Reason,
    /// The approvers' decision, or `None` while the request is pending.
    #[n(5)]
    pub answer: Option<ApprovalDecision>,
    /// The request's further conditions and its individual votes. `None` if the request was opened
    /// at a feature level that did not record them.
    #[n(6)]
    pub terms: Option<Box<ApprovalTerms>>,
}

/// The final decision on an approval request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalDecision {
    /// True if the request was approved, and false if it was denied.
    #[n(0)]
    pub granted: bool,
    /// Who decided the request, as identified by TLS certificate.
    #[n(1)]
    pub by: String,
    /// The reason given for the decision.
    #[n(2)]
    pub reason: Reason,
}

impl ServiceRole {
    /// Returns the initial state of a service that has never had a primary.
    pub(in crate::state) fn new(revision: Revision) -> Self {
        Self {
            epoch: Epoch::NONE,
            holder: None,
            lease: None,
            lapsed: None,
            confirmed: false,
            set: None,
            ack_sets: Vec::new(),
            uncovered_sets: Vec::new(),
            fence: None,
            promoted: None,
            timeline: 0,
            routes_open: false,
            paused: None,
            instances: BTreeMap::new(),
            operation: None,
            failovers: Vec::new(),
            changed: revision,
        }
    }

    /// Returns true if the expiry of the primary's lease can serve as a fencing proof (D2). This is
    /// the case in lease mode, and whenever the primary may commit without waiting for any standby.
    pub fn can_expiry_prove_fencing(&self, mode: ReplicationMode) -> bool {
        mode == ReplicationMode::Lease || self.ack_sets.iter().any(SyncSet::is_degraded)
    }

    /// Returns true if, under this declaration, elapsed time could now or later serve as proof that
    /// the primary has stopped. If so, the idle clock check rule (Q7) makes the primary keep
    /// comparing clocks every second.
    pub fn may_fence_by_lease_expiry(&self, spec: &crate::spec::ServiceSpec) -> bool {
        self.can_expiry_prove_fencing(spec.policy.mode)
            || self.holder.as_ref().is_none_or(|holder| spec.expiry_may_prove_fencing(holder))
    }

    /// Returns the highest timeline that any instance has reported or that was reserved for a
    /// promotion.
    pub fn newest_timeline(&self) -> u32 {
        let receipts = self.fence.iter().flat_map(|fence| fence.receipts.values());
        let reported = receipts.filter_map(|receipt| receipt.position);
        let starts = self.instances.values().filter_map(|row| row.data?.position);
        reported.chain(starts).map(|position| position.timeline).fold(self.timeline, u32::max)
    }

    /// Returns true if the instance's data directory is that of a primary managed by Regent. The
    /// check uses the reported data, because coordinators restored from a backup may have no record
    /// of the promotion.
    pub fn has_primary_data(&self, instance: &InstanceName) -> bool {
        let data = self.instances.get(instance).and_then(|row| row.data);
        data.is_some_and(|data| data.out_of_recovery && data.epoch != Epoch::NONE)
    }

    /// Returns true if the data of any instance is that of a primary, with or without an epoch.
    pub fn has_data_out_of_recovery(&self) -> bool {
        self.instances.values().filter_map(|row| row.data).any(|data| data.out_of_recovery)
    }

    /// Returns true if the data of any instance has an epoch, which shows that the service has had a
    /// primary under Regent.
    pub fn has_epoch_in_data(&self) -> bool {
        self.instances.values().filter_map(|row| row.data).any(|data| {
            data.epoch != Epoch::NONE || data.position.is_some_and(|it| it.epoch != Epoch::NONE)
        })
    }

    /// Returns true if the instance belongs to any set of synchronous standbys that still matters:
    /// the current set, or an earlier set whose commits are not yet known to be replicated to the
    /// current one.
    pub fn is_sync_member(&self, instance: &InstanceName) -> bool {
        self.ack_sets.iter().chain(&self.uncovered_sets).any(|set| set.members.contains(instance))
    }

    /// Sets the desired role of an instance. The directive's number increases only if the role or
    /// the epoch changes. A quarantined instance is left unchanged.
    pub(in crate::state) fn set_desired_role(
        &mut self,
        to: &InstanceName,
        order: DesiredRole,
        revision: Revision,
    ) {
        let epoch = self.epoch;
        let Some(row) = self.instances.get_mut(to) else { return };
        let same = row.directive.order == order && row.directive.epoch == epoch;
        if row.quarantined.is_none() && !same {
            row.directive = Directive { epoch, revision, order };
        }
    }

    /// Returns the revision of the maintenance pause (E5) to announce to agents, or `None` if the
    /// service is not paused.
    ///
    /// Also returns `None` below `RENEWAL_REPORTS_LEVEL`, where lease renewals cannot report a
    /// pause. Otherwise a fencer could drop its deadline without the Raft log knowing, and after
    /// the pause an expired lease would be mistaken for proof that the primary had stopped.
    pub fn pause_for_agents(&self, feature_level: u32) -> Option<Revision> {
        let reported =
            feature_level >= RENEWAL_REPORTS_LEVEL || is_rule_disabled(Mutant::PauseNeedsLevel);
        self.paused.as_ref().filter(|_| reported).map(|pause| pause.since)
    }

    /// Returns the set of synchronous standbys that the primary must use. The set is empty in lease
    /// mode, where commits wait for no standby.
    pub(in crate::state) fn desired_sync_set(&self, revision: Revision) -> SyncSet {
        let none = || SyncSet { epoch: self.epoch, revision, members: BTreeSet::new(), k: 0 };
        self.set.clone().unwrap_or_else(none)
    }

    /// Returns the names of all instances whose agent has ever started, except the given instance.
    pub fn other_instances(&self, excluded: &InstanceName) -> Vec<InstanceName> {
        self.instances.keys().filter(|name| *name != excluded).cloned().collect()
    }

    /// Returns true if only the current set of synchronous standbys matters, because every commit
    /// acknowledged under an earlier set has been replicated to the current one.
    pub fn only_current_sync_set_matters(&self) -> bool {
        let present = self.set.as_ref();
        self.ack_sets.iter().all(|set| Some(set) == present)
            && self.uncovered_sets.iter().all(|set| Some(set) == present)
    }
}

/// Identifies the disk on which an old primary ran, so that a replacement host with the same
/// instance name is not mistaken for that primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OldPrimaryDisk {
    /// The disk id that was recorded for the old primary when its successor was chosen.
    #[n(0)]
    Known(#[n(0)] u64),
    /// The disk is unknown. Either a copy had already taken the instance's name through last copy
    /// recovery (B3b), or the Raft log has no record of that primary.
    #[n(1)]
    Unknown,
}

impl OldPrimaryDisk {
    /// Returns the disk of an old primary, given its instance record at the end of the failover.
    pub(super) fn of(row: Option<&InstanceRow>) -> Self {
        row.filter(|row| row.doubt.is_none()).map_or(Self::Unknown, |row| Self::Known(row.disk))
    }
}

/// What the coordinators know, after being restored from a backup, about a service's primary from
/// before the restore. It is used to apply the missing former primary (G1), post-restore fencing
/// wait (G2) and post-restore data loss (G3) rules.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FormerPrimary {
    /// The instance that was the primary.
    #[n(0)]
    pub instance: InstanceName,
    /// Id of the former primary's disk. An instance with the same name on another disk proves
    /// nothing about that primary.
    #[n(1)]
    pub disk: u64,
    /// The epoch in which the instance was the primary.
    #[n(2)]
    pub epoch: Epoch,
    /// The standbys that the former primary needs in order to keep running. It stops acknowledging
    /// writes within one lease TTL after all of them have detached. `None` means that it may run
    /// indefinitely.
    #[n(3)]
    pub depends_on: Option<BTreeSet<InstanceName>>,
    /// Standbys such that every commit the former primary acknowledged is on at least one of them.
    /// `None` means that the data loss is unknown.
    #[n(4)]
    pub synchronous: Option<BTreeSet<InstanceName>>,
    /// The longest lease TTL that the former primary may have used, in milliseconds.
    #[n(5)]
    pub wait_ms: u64,
    /// The disk ids of the other instances. The detachment of a new host with a standby's name
    /// proves nothing, because the original standby may still stream from the former primary.
    #[n(6)]
    pub standby_disks: BTreeMap<InstanceName, u64>,
    /// The instances that a failover could have promoted after the backup was taken. Each maps to
    /// the standbys of which at least one would have any commit that it acknowledged as primary.
    /// That set is empty if its commits might wait for no standby. See the possible later primary
    /// rule (G4).
    #[n(7)]
    pub promotable: BTreeMap<InstanceName, BTreeSet<InstanceName>>,
    /// The former primary's region and zone, from which the failover scope is measured.
    #[n(8)]
    pub locality: Locality,
}

/// Marks an instance that was admitted from quarantine because it may have the last copy of the
/// data (last copy recovery, B3b). Its data may be stale, so promoting it requires an approval.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QuarantineAdmission {
    /// Revision of the log entry that admitted the instance.
    #[n(0)]
    pub since: Revision,
    /// Why the instance was, or would have been, quarantined.
    #[n(1)]
    pub why: Reason,
    /// The start counter that the agent presented. If the reply was lost, the agent retries with
    /// the same value.
    #[n(2)]
    pub presented: u64,
    /// The instance's newest fence acknowledgement. It is kept apart from the others because it
    /// does not count as a proof.
    #[n(3)]
    pub receipt: Option<Receipt>,
}

impl Approval {
    /// Returns true if the request proposes to promote an instance that was admitted from
    /// quarantine as the last copy of the data.
    pub fn promotes_last_copy(&self) -> bool {
        matches!(self.question.code(), Some("ask_last_copy" | "ask_last_copy_unproven"))
    }
}
