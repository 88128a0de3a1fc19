//! The rows of a service's role: which instance is primary, under which sets, and the one role
//! change that may be open (protocol.md D).

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::approval_request::ApprovalTerms;
use crate::calendar::TimeSpan;
use crate::id::{Epoch, InstanceName, Locality, Nonce, Revision, SessionId};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{
    CompletenessProof, DataIdentity, DataLoss, DesiredRole, Directive, DirectiveNumber, FenceKind,
    FencerGuarantee, FencingProof, Lsn, Receipt, RoleChangePhase, SyncSet,
};
use crate::spec::ReplicationMode;
use crate::state::legacy::approval::StoredApproval;
use crate::state::version::{EVIDENCE_LEVEL, RENEWAL_REPORTS_LEVEL};
use crate::time::WallMs;

/// Everything the log knows of one service's role. It appears with the first start of one of its
/// agents and goes with the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceRole {
    /// Of the last grant; [`Epoch::NONE`] before the first.
    #[n(0)]
    pub epoch: Epoch,
    /// The instance that got that grant.
    #[n(1)]
    pub holder: Option<InstanceName>,
    /// The holder's right; `None` once its session ended.
    #[n(2)]
    pub lease: Option<RoleLease>,
    /// Its session lapsed, and how it was armed then: OUT (b).
    #[n(3)]
    pub lapsed: Option<FencerGuarantee>,
    /// Whether the holder has named its grant, as far as ended sessions said it; the session of
    /// `lease` may say so too. One that never has never acted (C8).
    #[n(4)]
    pub confirmed: bool,
    /// What the holder is to use; `None` before the first grant and in lease mode.
    #[n(5)]
    pub set: Option<SyncSet>,
    /// A: the sets under which the holder may be able to acknowledge.
    #[n(6)]
    pub ack_sets: Vec<SyncSet>,
    /// C: the sets whose acknowledgements may not be covered yet by what follows; it holds A.
    #[n(7)]
    pub uncovered_sets: Vec<SyncSet>,
    /// The role change that is open: fenced, not granted.
    #[n(8)]
    pub fence: Option<Fence>,
    /// The promotion of the holder, once it is verified.
    #[n(9)]
    pub promoted: Option<Promotion>,
    /// The highest timeline that any instance may have begun: each grant sets one number aside, so
    /// that none is ever begun twice. Its holder passes over all lower ones.
    #[n(10)]
    pub timeline: u32,
    /// Whether the write route is open: after the promotion was verified, until the next fence.
    #[n(11)]
    pub routes_open: bool,
    /// Set while people have paused the service (E5).
    #[n(12)]
    pub paused: Option<ServicePause>,
    /// The declared instances that have ever started an agent.
    #[n(13)]
    pub instances: BTreeMap<InstanceName, InstanceRow>,
    /// Newest operation that is not over, or the last one.
    #[n(14)]
    pub operation: Option<Revision>,
    /// When automatic failovers were granted lately, newest last: flap control. Wall time, because
    /// it must outlive leaders; nothing of S1 to S7 rests on it.
    #[n(15)]
    pub failovers: Vec<WallMs>,
    /// Revision of the last change.
    #[n(16)]
    pub changed: Revision,
}

/// The right of the holder's present session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RoleLease {
    /// Its session.
    #[n(0)]
    pub session: SessionId,
    /// The grant as renewals name it (C8): the revision that bound this session to the epoch. It is
    /// the epoch's own revision, or that of a later start of the same holder.
    #[n(1)]
    pub lease_revision: Revision,
    /// How PostgreSQL is tied to the fencer of *this* session's agent. A later start of the same
    /// instance may have a better fencer and says nothing about what still runs.
    #[n(2)]
    pub fencer: FencerGuarantee,
    /// Which run of the fencer that is; 0: not known.
    #[n(3)]
    pub run: Nonce,
}

/// The open role change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Fence {
    /// f: the revision that opened it, or that let a failover take over. Receipts are for it.
    #[n(0)]
    pub fence: Revision,
    /// Its row among the operations.
    #[n(1)]
    pub operation: Revision,
    /// Why.
    #[n(2)]
    pub kind: FenceKind,
    /// A switchover whose standbys still have their upstream.
    #[n(3)]
    pub uncut: bool,
    /// The switchover's fence that a failover took over: its Resign stays valid.
    #[n(4)]
    pub taken_over: Option<Revision>,
    /// The best receipt of each instance, for this fence.
    #[n(5)]
    pub receipts: BTreeMap<InstanceName, Receipt>,
    /// Since which entry it admits starts that would be quarantined (B3b).
    #[n(6)]
    #[serde(skip)]
    pub admits: Option<Revision>,
}

/// What the log knows of one instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct InstanceRow {
    /// Counter of accepted starts.
    #[n(0)]
    pub boot: u64,
    /// The start accepted last.
    #[n(1)]
    pub nonce: Nonce,
    /// The disk it came from.
    #[n(2)]
    pub disk: u64,
    /// The session it was last said over; it may be gone.
    #[n(3)]
    pub session: SessionId,
    /// How PostgreSQL is tied to its fencer.
    #[n(4)]
    pub fencer: FencerGuarantee,
    /// Which run of the fencer.
    #[n(5)]
    pub run: Nonce,
    /// The data directory, as it was reported at the last start or receipt.
    #[n(6)]
    pub data: Option<DataIdentity>,
    /// Directive under which its newest receipt was given: an agent that knows of none as high has
    /// forgotten a pledge.
    #[n(7)]
    #[serde(rename = "pledged")]
    pub promised_directive: DirectiveNumber,
    /// Why it has no role until it is cloned anew.
    #[n(8)]
    pub quarantined: Option<Reason>,
    /// What it is to be.
    #[n(9)]
    pub directive: Directive,
    /// Set from its admission against a quarantine until a new set is covered (B3b).
    #[n(10)]
    #[serde(skip)]
    pub doubt: Option<Box<UntrustedAdmission>>,
}

/// A verified promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Promotion {
    /// Its timeline.
    #[n(0)]
    pub timeline: u32,
    /// Where it left the timeline before.
    #[n(1)]
    pub switch: Lsn,
    /// When it was committed.
    #[n(2)]
    pub revision: Revision,
}

/// A pause by people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServicePause {
    /// Since which entry.
    #[n(0)]
    pub since: Revision,
    /// The principal that paused it.
    #[n(1)]
    pub by: String,
    /// Why.
    #[n(2)]
    pub reason: Reason,
}

/// One run of a failover or a switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RoleOperation {
    /// Its kind.
    #[n(0)]
    pub kind: FenceKind,
    /// The principal that began it: a person's certificate, or the cluster.
    #[n(1)]
    pub by: String,
    /// Why.
    #[n(2)]
    pub reason: Reason,
    /// Primary before.
    #[n(3)]
    pub from: Option<InstanceName>,
    /// Primary after, once granted.
    #[n(4)]
    pub to: Option<InstanceName>,
    /// The epoch granted.
    #[n(5)]
    pub epoch: Option<Epoch>,
    /// Why the old primary is out.
    #[n(6)]
    pub out: Option<FencingProof>,
    /// Why the new one is complete.
    #[n(7)]
    pub complete: Option<CompletenessProof>,
    /// What could be lost at most.
    #[n(8)]
    pub loss: DataLoss,
    /// Where it stands.
    #[n(9)]
    pub phase: RoleChangePhase,
    /// Each phase, with the entry that began it and the proposer's wall clock, for people.
    #[n(10)]
    pub history: Vec<(RoleChangePhase, Revision, WallMs)>,
    /// The approval it waits for or was given.
    #[n(11)]
    pub approval: Option<Approval>,
}

impl RoleOperation {
    /// Whether it is a failover that has no fence yet (H3).
    pub fn is_announced_failover(&self) -> bool {
        self.phase == RoleChangePhase::Prepare && !self.kind.is_planned()
    }

    /// Whether the cluster began it by itself.
    pub fn is_automatic(&self) -> bool {
        self.by.starts_with("node/")
    }

    /// The times in which it waited for approvers, until `now`.
    pub fn approval_spans(&self, now: WallMs) -> impl Iterator<Item = TimeSpan> + '_ {
        let asks_first =
            !self.kind.is_planned() && (self.is_automatic() || self.approval.is_some());
        let ends = self.history.iter().skip(1).map(|(.., at)| *at).chain([now]);
        self.history.iter().zip(ends).filter_map(move |((phase, _, from), until)| {
            let waits = *phase == RoleChangePhase::Approval
                || *phase == RoleChangePhase::Prepare && asks_first;
            waits.then_some(TimeSpan { from: *from, until })
        })
    }

    /// How it has missed its goal; `None`: it has not, or has granted nothing. Any primary is the goal of a
    /// failover that the cluster has begun.
    pub fn missed_goal(&self) -> Option<Reason> {
        self.missed_goal_at_level(EVIDENCE_LEVEL)
    }

    /// Below [`EVIDENCE_LEVEL`], the audit chain also records a miss if the old primary was the goal.
    pub(super) fn missed_goal_at_level(&self, level: u32) -> Option<Reason> {
        let (to, is_asked) = (self.to.as_ref()?, self.kind.is_planned() || !self.is_automatic());
        let was_promoted = self.history.iter().any(|(phase, ..)| *phase == RoleChangePhase::Repair);
        let is_last_copy = self.approval.as_ref().is_some_and(Approval::is_about_last_copy);
        let is_requested_target =
            level >= EVIDENCE_LEVEL && self.kind.requested_candidate() == Some(to);
        let is_back = self.from.as_ref() == Some(to) && !is_requested_target;
        match self.kind.requested_candidate().filter(|requested| is_asked && *requested != to) {
            Some(requested) => Some(reason!(missed_wanted, wanted = requested, to)),
            None if is_asked && is_back && !is_last_copy => Some(reason!(missed_back_to_old, to)),
            None => (self.phase.is_finished() && !was_promoted)
                .then(|| reason!(missed_not_promoted, to)),
        }
    }
}

/// A question to people (protocol.md H).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(from = "StoredApproval", into = "StoredApproval")]
pub struct Approval {
    /// Revision that asked: its id.
    #[n(0)]
    pub id: Revision,
    /// The instance that would be primary.
    #[n(1)]
    pub candidate: InstanceName,
    /// Ceilings: at the grant, no value may be above.
    #[n(2)]
    pub loss: DataLoss,
    /// Whether a granted approval stands in for the proof of the old primary's end.
    #[n(3)]
    pub without_out: bool,
    /// What people are asked.
    #[n(4)]
    pub question: Reason,
    /// What they said, once it is decided.
    #[n(5)]
    pub answer: Option<ApprovalAnswer>,
    /// Further ceilings, and each person's yes; `None`: it was asked below the level of those.
    #[n(6)]
    pub terms: Option<Box<ApprovalTerms>>,
}

/// What people said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ApprovalAnswer {
    /// Yes or no.
    #[n(0)]
    pub granted: bool,
    /// Whose certificate.
    #[n(1)]
    pub by: String,
    /// Why.
    #[n(2)]
    pub reason: Reason,
}

impl ServiceRole {
    /// The role of a service before its first grant.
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

    /// Whether the end of the lease can prove anything about the holder (OUT (b)): in lease mode,
    /// and while commits may wait for no standby.
    pub fn can_expiry_prove_fencing(&self, mode: ReplicationMode) -> bool {
        mode == ReplicationMode::Lease || self.ack_sets.iter().any(SyncSet::is_degraded)
    }

    /// Q7: whether time may come to prove the end of this holder under this declaration.
    pub fn may_rely_on_expiry(&self, spec: &crate::spec::ServiceSpec) -> bool {
        self.can_expiry_prove_fencing(spec.policy.mode)
            || self.holder.as_ref().is_none_or(|holder| spec.expiry_may_prove_fencing(holder))
    }

    /// The highest timeline that is known of any instance, or that was set aside by a grant.
    pub fn newest_timeline(&self) -> u32 {
        let receipts = self.fence.iter().flat_map(|fence| fence.receipts.values());
        let reported = receipts.filter_map(|receipt| receipt.position);
        let starts = self.instances.values().filter_map(|row| row.data?.position);
        reported.chain(starts).map(|position| position.timeline).fold(self.timeline, u32::max)
    }

    /// Whether the data of an instance is that of a primary under Regent. A restored log may not know of
    /// its grant.
    pub fn has_primary_data(&self, instance: &InstanceName) -> bool {
        let data = self.instances.get(instance).and_then(|row| row.data);
        data.is_some_and(|it| it.out_of_recovery && it.epoch != Epoch::NONE)
    }

    /// Whether an instance is counted in a set that is not covered yet.
    pub fn is_sync_member(&self, instance: &InstanceName) -> bool {
        self.ack_sets.iter().chain(&self.uncovered_sets).any(|set| set.members.contains(instance))
    }

    /// Tells an instance what to be. The number of its directive rises only when the order changes.
    /// An instance in quarantine stays there.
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

    /// The pause that agents are told of, for the holder's to obey it (E5). None below the level at
    /// which renewals say that: a fencer that lost its deadline would stand behind renewals that name no
    /// pause, and a lapse would prove its end once the pause is over.
    pub fn pause_for_agents(&self, feature_level: u32) -> Option<Revision> {
        let reported =
            feature_level >= RENEWAL_REPORTS_LEVEL || leaves_out(Mutant::PauseNeedsLevel);
        self.paused.as_ref().filter(|_| reported).map(|pause| pause.since)
    }

    /// The names that the holder is to use: none in lease mode, where no commit waits.
    pub(in crate::state) fn desired_sync_set(&self, revision: Revision) -> SyncSet {
        let none = || SyncSet { epoch: self.epoch, revision, members: BTreeSet::new(), k: 0 };
        self.set.clone().unwrap_or_else(none)
    }

    /// The instances that have ever started an agent, but for one.
    pub fn other_instances(&self, excluded: &InstanceName) -> Vec<InstanceName> {
        self.instances.keys().filter(|name| *name != excluded).cloned().collect()
    }

    /// Whether nothing but the present set matters: what was acknowledged under any other is
    /// covered.
    pub fn is_covered(&self) -> bool {
        let present = self.set.as_ref();
        self.ack_sets.iter().all(|set| Some(set) == present)
            && self.uncovered_sets.iter().all(|set| Some(set) == present)
    }
}

/// The disk of an old primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OldPrimaryDisk {
    /// The disk that the log had recorded for the instance at the grant.
    #[n(0)]
    Known(#[n(0)] u64),
    /// A copy had taken the instance's name before the grant (B3b), or the log has no record of that primary.
    #[n(1)]
    Unknown,
}

impl OldPrimaryDisk {
    /// The disk of a primary that had this row at the end of its failover.
    pub(super) fn of(row: Option<&InstanceRow>) -> Self {
        row.filter(|row| row.doubt.is_none()).map_or(Self::Unknown, |row| Self::Known(row.disk))
    }
}

/// What a restored log knows about the primary from before the restore (protocol.md G1 to G3).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FormerPrimary {
    /// The instance that held the role.
    #[n(0)]
    pub instance: InstanceName,
    /// Its disk. An instance of the same name on another disk says nothing about that primary.
    #[n(1)]
    pub disk: u64,
    /// The epoch of its grant.
    #[n(2)]
    pub epoch: Epoch,
    /// It stops acknowledging writes within a ttl after all of these standbys have detached. `None` means
    /// that it may run indefinitely.
    #[n(3)]
    pub depends_on: Option<BTreeSet<InstanceName>>,
    /// Each commit that it acknowledged is on at least one of these standbys. `None` means that the loss is
    /// unknown.
    #[n(4)]
    pub synchronous: Option<BTreeSet<InstanceName>>,
    /// The longest ttl that it may have used.
    #[n(5)]
    pub wait_ms: u64,
    /// The disks of the other instances. A new host under a standby's name proves nothing by its detach,
    /// because the original may still stream from that primary.
    #[n(6)]
    pub standby_disks: BTreeMap<InstanceName, u64>,
    /// The instances that a failover could promote, each with the standbys of which at least one would have
    /// every commit that it acknowledged. That set is empty if commits may wait for no standby (G4).
    #[n(7)]
    pub promotable: BTreeMap<InstanceName, BTreeSet<InstanceName>>,
    /// Where it ran. The scope of its failover is measured from there.
    #[n(8)]
    pub locality: Locality,
}

/// Of an instance whose start was admitted against its quarantine (B3b).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UntrustedAdmission {
    /// The entry that admitted it.
    #[n(0)]
    pub since: Revision,
    /// The cause of the quarantine.
    #[n(1)]
    pub why: Reason,
    /// The boot counter that this start presented. It comes again if the answer was lost.
    #[n(2)]
    pub presented: u64,
    /// Its newest receipt, which proves nothing.
    #[n(3)]
    pub receipt: Option<Receipt>,
}

impl ServiceRole {
    /// Whether the instance may lack what it acknowledged under a set that is not covered yet.
    pub fn has_untrusted_data(&self, name: &InstanceName) -> bool {
        self.instances.get(name).is_some_and(|row| row.doubt.is_some())
    }

    /// The doubt that voids the receipts of an instance. A holder that was granted on its present disk
    /// speaks for its own epoch.
    pub fn untrusted_admission(&self, name: &InstanceName) -> Option<&UntrustedAdmission> {
        let doubt = self.instances.get(name)?.doubt.as_ref()?;
        let is_holder = self.holder.as_ref() == Some(name) || leaves_out(Mutant::DoubtUntilCovered);
        let is_granted = is_holder && doubt.since < self.epoch.revision;
        (!is_granted).then_some(doubt)
    }

    /// The receipt of the open fence from an instance in doubt.
    pub fn untrusted_receipt(&self, name: &InstanceName) -> Option<&Receipt> {
        let fence = self.fence.as_ref()?.fence;
        self.untrusted_admission(name)?.receipt.as_ref().filter(|receipt| receipt.fence == fence)
    }

    /// Whether the open fence admits starts that would be quarantined.
    pub fn admits_quarantined(&self) -> bool {
        self.fence.as_ref().is_some_and(|fence| fence.admits.is_some())
    }

    /// Whether the instance was admitted after the last grant.
    pub(super) fn is_provisionally_admitted(&self, name: &InstanceName) -> bool {
        self.untrusted_admission(name).is_some_and(|doubt| doubt.since > self.epoch.revision)
    }

    /// The fence is aborted: without a grant, no admitted instance may lead or follow.
    pub(super) fn quarantine_again(&mut self, revision: Revision) {
        let epoch = self.epoch;
        for row in self.instances.values_mut() {
            if let Some(doubt) = row.doubt.take_if(|doubt| doubt.since > epoch.revision) {
                row.quarantined = Some(doubt.why);
                row.directive = Directive { epoch, revision, order: DesiredRole::Quarantined };
            }
        }
    }
}

impl Approval {
    /// Whether it asks to promote an instance in doubt.
    pub fn is_about_last_copy(&self) -> bool {
        matches!(self.question.code(), Some("ask_last_copy" | "ask_last_copy_unproven"))
    }
}
