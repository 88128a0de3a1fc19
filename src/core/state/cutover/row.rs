//! The row of a service's newest cutover, and the order that each instance gets from it.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::cutover::{
    CutoverGoal, CutoverMode, CutoverOrder, CutoverPhase, StagedCopyInfo, UpgradeMethod,
};
use crate::id::{Epoch, InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::DataLoss;
use crate::spec::ApprovalPolicy;
use crate::spec::ServiceSpec;
use crate::state::role::approval_request::ApprovalTerms;
use crate::state::role::grant_checks::check_promotable;
use crate::state::role::row::{Approval, ServiceRole};
use crate::time::WallMs;

/// One cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverRow {
    /// The revision that began it.
    #[n(0)]
    pub id: Revision,
    /// What the service gets.
    #[n(1)]
    pub goal: CutoverGoal,
    /// How far it goes.
    #[n(2)]
    pub depth: CutoverMode,
    /// The principal that asked.
    #[n(3)]
    pub by: String,
    /// Why.
    #[n(4)]
    pub reason: Reason,
    /// The instance that makes the staged copy, and leads afterwards.
    #[n(5)]
    pub builder: InstanceName,
    /// The epoch in which it began.
    #[n(6)]
    pub epoch: Epoch,
    /// The timeline that is set aside for a restored copy.
    #[n(7)]
    pub timeline: u32,
    /// Where it stands.
    #[n(8)]
    pub stage: CutoverPhase,
    /// Each stage with its beginning.
    #[n(9)]
    pub history: Vec<(CutoverPhase, WallMs)>,
    /// The instances that have yet to report the stage.
    #[n(10)]
    pub due: BTreeSet<InstanceName>,
    /// What each of them said last.
    #[n(11)]
    pub progress: BTreeMap<InstanceName, String>,
    /// The plan, and what the agents have found.
    #[n(12)]
    pub notes: Vec<Reason>,
    /// The builder's copy.
    #[n(13)]
    pub staged: StagedCopyInfo,
    /// The approvers who have said yes.
    #[n(14)]
    pub approvers: BTreeSet<String>,
    /// The data that lies beside each data directory, of this cutover or of an earlier one.
    #[n(15)]
    pub kept: Option<RetainedData>,
    /// What [`Goal::Back`] returns to.
    #[n(16)]
    pub returns_to: Option<Revision>,
    /// How it ended; `None`: it goes on.
    #[n(17)]
    pub end: Option<CutoverEnd>,
    /// Its newest approval request, from feature level 18 on. `approvers` repeats the names of its votes.
    #[serde(skip)]
    #[n(18)]
    pub approval: Option<Box<Approval>>,
}

/// The data that a cutover has put aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RetainedData {
    /// That cutover.
    #[n(0)]
    pub id: Revision,
    /// The instance whose copy was the primary's; `None`: there was no primary.
    #[n(1)]
    pub primary: Option<InstanceName>,
    /// When it was put aside.
    #[n(2)]
    pub at: WallMs,
}

/// The end of a cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverEnd {
    /// When.
    #[n(0)]
    pub at: WallMs,
    /// Why it was given up; empty: it is done.
    #[n(1)]
    pub given_up: Vec<Reason>,
}

impl CutoverRow {
    /// The approval request while it holds the cutover up, or could: until the next stage destroys data.
    pub fn binding_approval(&self) -> Option<&Approval> {
        self.approval.as_deref().filter(|_| {
            self.is_open() && matches!(self.stage, CutoverPhase::Ask | CutoverPhase::Ready)
        })
    }

    /// A request without votes. The notes have the loss that the agents found.
    pub(in crate::state) fn new_approval_request(
        &self,
        id: Revision,
        rules: &ApprovalPolicy,
        now: WallMs,
    ) -> Approval {
        Approval {
            id,
            candidate: self.builder.clone(),
            loss: DataLoss { ms: None, bytes: None },
            without_out: false,
            question: match self.would_share_archive() {
                true => reason!(ask_archive_in_use, goal = self.title()),
                false => reason!(ask_cutover, goal = self.title()),
            },
            answer: None,
            terms: Some(Box::new(ApprovalTerms::new(rules, now))),
        }
    }

    /// R11: the restored service would become the second writer of an archive.
    fn would_share_archive(&self) -> bool {
        self.staged.is_archive_in_use == Some(true)
    }

    /// Whether it goes on.
    pub fn is_open(&self) -> bool {
        self.end.is_none()
    }

    /// Whether it has stopped the primary. The leader then takes no stop for a failure.
    pub fn stops_writes(&self) -> bool {
        self.is_open() && self.stage >= CutoverPhase::Stop
    }

    /// Whether the instance still has the data that the service had before.
    pub fn is_swap_pending(&self, instance: &InstanceName) -> bool {
        self.stage == CutoverPhase::Swap && self.due.contains(instance)
    }

    /// The stage after the present one; `None`: it is done.
    pub(super) fn next_stage(&self, spec: &ServiceSpec) -> Option<CutoverPhase> {
        let asks = self.goal.loses_commits() && spec.policy.approvals.is_guarded()
            || self.would_share_archive();
        let after_ask = if self.goal == CutoverGoal::Discard {
            CutoverPhase::Build
        } else {
            CutoverPhase::Ready
        };
        Some(match (self.stage, &self.goal, self.depth) {
            (CutoverPhase::Check, _, CutoverMode::DryRun)
            | (
                CutoverPhase::Check,
                CutoverGoal::Back | CutoverGoal::Discard,
                CutoverMode::Rehearsal,
            )
            | (CutoverPhase::Copy, _, CutoverMode::Rehearsal)
            | (CutoverPhase::Build, CutoverGoal::Discard, _)
            | (CutoverPhase::Swap, ..) => return None,
            (CutoverPhase::Check, CutoverGoal::Back | CutoverGoal::Discard, _)
            | (CutoverPhase::Copy, ..)
                if asks =>
            {
                CutoverPhase::Ask
            }
            (CutoverPhase::Check, CutoverGoal::Back | CutoverGoal::Discard, _)
            | (CutoverPhase::Copy | CutoverPhase::Ask, ..) => after_ask,
            (CutoverPhase::Check, ..) => CutoverPhase::Build,
            (CutoverPhase::Build, ..) => CutoverPhase::Copy,
            (CutoverPhase::Ready, ..) => CutoverPhase::Stop,
            (CutoverPhase::Stop, ..) => CutoverPhase::Seal,
            (CutoverPhase::Seal, ..) => CutoverPhase::Swap,
        })
    }

    /// Whether the instance has a part in the stage.
    pub(super) fn takes_part(&self, instance: &InstanceName, stage: CutoverPhase) -> bool {
        match stage {
            CutoverPhase::Check | CutoverPhase::Swap => true,
            CutoverPhase::Build if self.goal == CutoverGoal::Discard => true,
            CutoverPhase::Build | CutoverPhase::Ready | CutoverPhase::Stop => {
                *instance == self.builder
            }
            CutoverPhase::Copy | CutoverPhase::Seal => *instance != self.builder,
            CutoverPhase::Ask => false,
        }
    }

    /// R4: whether this instance has swapped to data that is complete. Kept standbys may lag.
    pub fn can_lead(
        &self,
        spec: &ServiceSpec,
        role: &ServiceRole,
        instance: &InstanceName,
    ) -> bool {
        self.stage == CutoverPhase::Swap
            && !self.due.contains(instance)
            && (*instance == self.builder || self.goal != CutoverGoal::Back)
            && check_promotable(spec, role, instance).is_ok()
    }

    /// R1: why an upgrade cannot go on. Its copy follows one primary, and would lack the commits of another.
    pub fn abort_reason(&self, role: &ServiceRole) -> Option<Reason> {
        let follows =
            matches!(self.goal, CutoverGoal::Upgrade { .. }) && self.stage < CutoverPhase::Swap;
        let has_changed = role.epoch != self.epoch || role.fence.is_some();
        (follows && has_changed).then(|| reason!(builder_loses_role, instance = self.builder))
    }

    /// What the agent of `instance` is told.
    pub fn order_for(&self, instance: &InstanceName) -> CutoverOrder {
        // The standbys stream until the primary has stopped: its last commits wait for them.
        let first = if *instance == self.builder { CutoverPhase::Stop } else { CutoverPhase::Seal };
        let is_due = self.due.contains(instance);
        CutoverOrder {
            id: self.id,
            goal: self.goal.clone(),
            depth: self.depth,
            stage: self.stage,
            builder: self.builder.clone(),
            is_due,
            is_over: !self.is_open(),
            halts: (self.is_open() || is_due) && self.stage >= first,
            staged: self.staged.clone(),
            timeline: self.timeline,
            kept: self.returns_to,
            history: None,
            backup: None,
            prepares_standbys: false,
            had_primary: None,
        }
    }

    /// The delayed standby that must replay nothing more, because it is being read.
    pub fn pauses_replay_of(&self, instance: &InstanceName) -> bool {
        matches!(&self.goal, CutoverGoal::Restore { delayed: Some(it), .. } if it == instance)
            && self.is_open()
    }

    /// What it does, for people.
    pub fn title(&self) -> Reason {
        let what = match &self.goal {
            CutoverGoal::Restore { of, to, delayed } => {
                let from = delayed
                    .as_ref()
                    .map_or(reason!(archive_of, service = of), |it| it.as_str().into());
                let to =
                    to.map_or(reason!(end_of_archive), |at| crate::calendar::format_utc(at).into());
                reason!(goal_restore, from, to)
            }
            CutoverGoal::Upgrade { version, way: UpgradeMethod::Logical } => {
                reason!(goal_logical_upgrade, version)
            }
            CutoverGoal::Upgrade { version, .. } => reason!(goal_physical_upgrade, version),
            CutoverGoal::Back => reason!(goal_back),
            CutoverGoal::Discard => reason!(goal_discard),
        };
        match self.depth {
            CutoverMode::DryRun => reason!(dry_run, goal = what),
            CutoverMode::Rehearsal => reason!(rehearsal, goal = what),
            CutoverMode::Whole => what,
        }
    }
}
