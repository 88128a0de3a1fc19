//! The stored state of a service's most recent cutover, its sequence of stages, and the command
//! that each agent derives from that state.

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

/// An operation that replaces or discards a service's data directories, such as a restore or a
/// major upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverRow {
    /// Revision of the log entry that began the cutover.
    #[n(0)]
    pub id: Revision,
    /// The kind of cutover: a restore, an upgrade, a return to retained data, or the removal of
    /// that data.
    #[n(1)]
    pub goal: CutoverGoal,
    /// Whether this is a dry run, a rehearsal or a complete cutover.
    #[n(2)]
    pub depth: CutoverMode,
    /// The principal that requested the cutover.
    #[n(3)]
    pub by: String,
    /// The reason that the requester gave.
    #[n(4)]
    pub reason: Reason,
    /// The instance that builds the staged copy of the data, and normally becomes primary
    /// afterwards.
    #[n(5)]
    pub builder: InstanceName,
    /// The service's epoch when the cutover began.
    #[n(6)]
    pub epoch: Epoch,
    /// The timeline number reserved for a restored copy.
    #[n(7)]
    pub timeline: u32,
    /// The current stage.
    #[n(8)]
    pub stage: CutoverPhase,
    /// Each stage entered so far, with its start time.
    #[n(9)]
    pub history: Vec<(CutoverPhase, WallMs)>,
    /// The instances that have not yet reported that they completed the current stage.
    #[n(10)]
    pub due: BTreeSet<InstanceName>,
    /// The latest progress message of each instance that is still working.
    #[n(11)]
    pub progress: BTreeMap<InstanceName, String>,
    /// Messages for the operator: the plan, and the agents' findings.
    #[n(12)]
    pub notes: Vec<Reason>,
    /// Description of the staged copy, as reported by the instance that built it.
    #[n(13)]
    pub staged: StagedCopyInfo,
    /// Names of the approvers who have approved the cutover.
    #[n(14)]
    pub approvers: BTreeSet<String>,
    /// The previous data that this cutover or an earlier one retained next to each data directory;
    /// `None` if there is none.
    #[n(15)]
    pub kept: Option<RetainedDataDirectories>,
    /// For [`CutoverGoal::Back`], the id of the cutover whose retained data the service returns to.
    #[n(16)]
    pub returns_to: Option<Revision>,
    /// How the cutover ended; `None` while it is in progress.
    #[n(17)]
    pub end: Option<CutoverEnd>,
    /// The newest approval request, stored from feature level 18 on. `approvers` duplicates the
    /// names of its voters.
    #[serde(skip)]
    #[n(18)]
    pub approval: Option<Box<Approval>>,
}

/// The previous data directories that a cutover has retained, so that the service can return to
/// them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RetainedDataDirectories {
    /// Id of the cutover that retained the data.
    #[n(0)]
    pub id: Revision,
    /// The instance that was primary when the data was retained; `None` if there was no primary.
    #[n(1)]
    pub primary: Option<InstanceName>,
    /// When the data was retained.
    #[n(2)]
    pub at: WallMs,
}

/// When and how a cutover ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct CutoverEnd {
    #[n(0)]
    pub at: WallMs,
    /// The reasons why the cutover was aborted; empty if it succeeded.
    #[n(1)]
    pub given_up: Vec<Reason>,
}

impl CutoverRow {
    /// Returns the approval request while it can still block the cutover, which is in the stages
    /// `Ask` and `Ready`. The stage after those is destructive.
    pub fn blocking_approval_request(&self) -> Option<&Approval> {
        self.approval.as_deref().filter(|_| {
            self.is_in_progress() && matches!(self.stage, CutoverPhase::Ask | CutoverPhase::Ready)
        })
    }

    /// Builds an approval request without votes. Its loss figures are empty, because the loss that
    /// the agents found is in `notes`.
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

    /// True if the restored service would become a second writer of a WAL archive, which needs
    /// approval under the single archive writer rule (R11).
    fn would_share_archive(&self) -> bool {
        self.staged.is_archive_in_use == Some(true)
    }

    /// True if the cutover is still in progress.
    pub fn is_in_progress(&self) -> bool {
        self.end.is_none()
    }

    /// True if the cutover has reached the stage that stops the primary. The Raft leader then does
    /// not treat a stopped server as a failure.
    pub fn stops_writes(&self) -> bool {
        self.is_in_progress() && self.stage >= CutoverPhase::Stop
    }

    /// True if the data swap has begun, but this instance still has the old data.
    pub fn is_swap_pending(&self, instance: &InstanceName) -> bool {
        self.stage == CutoverPhase::Swap && self.due.contains(instance)
    }

    /// Returns the stage after the current one, or `None` if the current stage is the last.
    pub(super) fn next_stage(&self, spec: &ServiceSpec) -> Option<CutoverPhase> {
        let asks = self.goal.loses_commits()
            && spec.policy.approvals.is_stricter_than_single_vote()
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

    /// True if the instance has work to do in the stage.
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

    /// True if the instance can become primary under the final data swap rule (R4): it has swapped
    /// to complete data and is eligible. After a return to retained data only the builder
    /// qualifies, because the retained data of a standby may lag.
    pub fn can_become_primary(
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

    /// Returns why an upgrade must abort, or `None` if it can continue. The staged copy follows one
    /// primary and would lack the commits of another, so any role change aborts it; see the upgrade
    /// catch-up rule (R1).
    pub fn abort_reason(&self, role: &ServiceRole) -> Option<Reason> {
        let follows =
            matches!(self.goal, CutoverGoal::Upgrade { .. }) && self.stage < CutoverPhase::Swap;
        let has_changed = role.epoch != self.epoch || role.fence.is_some();
        (follows && has_changed).then(|| reason!(builder_loses_role, instance = self.builder))
    }

    /// Returns the cutover command for the agent of `instance`.
    pub fn agent_command_for(&self, instance: &InstanceName) -> CutoverOrder {
        // Standbys halt one stage after the primary, because the primary's last commits wait for
        // their acknowledgements.
        let first = if *instance == self.builder { CutoverPhase::Stop } else { CutoverPhase::Seal };
        let is_due = self.due.contains(instance);
        CutoverOrder {
            id: self.id,
            goal: self.goal.clone(),
            depth: self.depth,
            stage: self.stage,
            builder: self.builder.clone(),
            is_due,
            is_over: !self.is_in_progress(),
            halts: (self.is_in_progress() || is_due) && self.stage >= first,
            staged: self.staged.clone(),
            timeline: self.timeline,
            kept: self.returns_to,
            history: None,
            backup: None,
            prepares_standbys: false,
            had_primary: None,
        }
    }

    /// True if `instance` is a delayed standby that must pause replay, because a restore is reading
    /// its data.
    pub fn pauses_replay_of(&self, instance: &InstanceName) -> bool {
        matches!(&self.goal, CutoverGoal::Restore { delayed: Some(it), .. } if it == instance)
            && self.is_in_progress()
    }

    /// Returns a human-readable description of the cutover.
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
