//! The row of a drill, and the turns by which the leader takes it further.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::calendar::TimeSpan;
use crate::drill::{DrillFault, DrillGuards, DrillMeasurements, DrillPlan, DrillStep};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::reason::Reason;
use crate::state::ReplicatedState;
use crate::state::role::row::RoleOperation;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::time::WallMs;

/// How far a drill is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum DrillStage {
    /// The leader checks whether it may begin.
    #[n(0)]
    Waiting,
    /// Its steps run.
    #[n(1)]
    Steps,
    /// The primary goes home.
    #[n(2)]
    Homing,
    /// The probe counts its rows.
    #[n(3)]
    Counting,
    /// Nothing changes any more.
    #[n(4)]
    Over,
}

worded!(DrillStage {
    Waiting = "waiting",
    Steps = "steps",
    Homing = "homing",
    Counting = "counting",
    Over = "over",
});

/// What came of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillOutcome {
    /// All steps ran within the targets, and the primary is at home.
    #[n(0)]
    Passed,
    /// All steps ran, and a target was missed.
    #[n(1)]
    MissedTarget,
    /// A guard, a step that failed, or an operator ended it.
    #[n(2)]
    Aborted,
    /// An incident ended it, or its probe fell silent.
    #[n(3)]
    Interrupted,
    /// It changed nothing.
    #[n(4)]
    NotStarted,
}

worded!(DrillOutcome {
    Passed = "passed",
    MissedTarget = "missed-target",
    Aborted = "aborted",
    Interrupted = "interrupted",
    NotStarted = "not-started",
});

/// An entry of the log, and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LogMoment {
    /// The entry. Its audit record has this revision too.
    #[n(0)]
    pub revision: Revision,
    /// The proposer's wall clock.
    #[n(1)]
    pub at: WallMs,
}

/// A step that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StartedStep {
    /// The step.
    #[n(0)]
    pub step: DrillStep,
    /// The instance that it acts on.
    #[n(1)]
    pub instance: InstanceName,
    /// The epoch in which it began. A fault is ordered in no other one.
    #[n(2)]
    pub epoch: Epoch,
    /// What the leader expected of it.
    #[n(3)]
    pub forecast: Reason,
    /// Its beginning. A switchover has this revision as its number.
    #[n(4)]
    pub begun: LogMoment,
    /// Its end, and the primary then.
    #[n(5)]
    pub ended: Option<(LogMoment, Option<InstanceName>)>,
}

/// One drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillRow {
    /// What it does.
    #[n(0)]
    pub plan: DrillPlan,
    /// The principal that asked. It is the requester of each switchover.
    #[n(1)]
    pub by: String,
    /// When it asked.
    #[n(2)]
    pub at: WallMs,
    /// The probe whose figures count.
    #[n(3)]
    pub probe: Nonce,
    /// It waits for another drill, and for a cooldown.
    #[n(4)]
    pub waits: bool,
    /// The opening of its window in which it was asked for.
    #[n(5)]
    pub opening: Option<TimeSpan>,
    /// The primary at the start, and that entry.
    #[n(6)]
    pub home: Option<(InstanceName, Revision)>,
    /// How far it is.
    #[n(7)]
    pub stage: DrillStage,
    /// When that stage began.
    #[n(8)]
    pub since: LogMoment,
    /// The steps so far, and the tries of the way home.
    #[n(9)]
    pub taken: Vec<StartedStep>,
    /// The newest figures of the probe.
    #[n(10)]
    pub measured: DrillMeasurements,
    /// How often the probe has reported.
    #[n(11)]
    pub report_count: u64,
    /// The worst value of each guard.
    #[n(12)]
    pub worst: DrillGuards,
    /// The outcome and its reason, once it is certain. The first one stands.
    #[n(13)]
    pub outcome: Option<(DrillOutcome, Reason)>,
    /// Why the primary has not come home.
    #[n(14)]
    pub stranded: Option<Reason>,
    /// The last change beside figures. Each turn names it, so a late one is refused.
    #[n(15)]
    pub changed: Revision,
    /// The time in which its approval requests have waited; `None`: it had none.
    #[n(16)]
    #[serde(skip)]
    pub approval_ms: Option<u64>,
}

/// What happens next to a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillTransition {
    /// The present primary becomes its home.
    #[n(0)]
    Start,
    /// The next step begins, or a try of the way home.
    #[n(1)]
    Begin {
        /// As [`Taken::instance`].
        #[n(0)]
        instance: InstanceName,
        /// The epoch that the leader saw.
        #[n(1)]
        seen: Epoch,
        /// As [`Taken::forecast`].
        #[n(2)]
        forecast: Reason,
    },
    /// The step is over.
    #[n(2)]
    End,
    /// A standby lags by so many milliseconds.
    #[n(3)]
    Lag(#[n(0)] u64),
    /// No further step begins.
    #[n(4)]
    Stop(#[n(0)] DrillOutcome, #[n(1)] Reason),
    /// The primary is at home, or stays away for this reason.
    #[n(5)]
    Arrive(#[n(0)] Option<Reason>),
}

impl DrillRow {
    /// The step that runs.
    pub fn running_step(&self) -> Option<&StartedStep> {
        self.taken.last().filter(|taken| taken.ended.is_none())
    }

    /// The fault that the agent of `instance` is to cause, and its number.
    pub fn fault_for(
        &self,
        instance: &InstanceName,
        epoch: Epoch,
    ) -> Option<(Revision, DrillFault)> {
        let taken =
            self.running_step().filter(|it| it.instance == *instance && it.epoch == epoch)?;
        let DrillStep::Strike { fault, .. } = taken.step else { return None };
        Some((taken.begun.revision, fault))
    }

    /// The limits of its guards. The time that approvers take has a limit of its own.
    pub fn limits(&self) -> DrillGuards {
        let (guards, waited_ms) = (self.plan.guards, self.approval_ms.unwrap_or(0));
        DrillGuards {
            probe_gap_ms: guards.probe_gap_ms.saturating_add(waited_ms),
            // One percent of a minute is 600 ms.
            probe_errors_percent: guards
                .probe_errors_percent
                .saturating_add(waited_ms.div_ceil(600)),
            ..guards
        }
    }

    /// Whether the newest step beside stays has lost an area.
    pub fn follows_area_outage(&self) -> bool {
        let last = self.taken.iter().rev().find(|it| !matches!(it.step, DrillStep::Stay { .. }));
        last.is_some_and(|it| matches!(it.step, DrillStep::Lose { .. }))
    }

    /// Whether it changes its service now. One drill of a cluster does at a time.
    pub fn is_active(&self) -> bool {
        matches!(self.stage, DrillStage::Steps | DrillStage::Homing | DrillStage::Counting)
            && !self.plan.is_restore()
    }

    /// Whether an operation of its service is one of its steps, or the answer to one of its faults.
    pub fn caused_operation(&self, id: Revision, operation: &RoleOperation) -> bool {
        // A fault can act after the stop that has ended its step.
        let last = (self.stage > DrillStage::Homing).then_some(self.since.revision);
        let ends = self.taken.iter().skip(1).map(|next| Some(next.begun.revision)).chain([last]);
        self.taken.iter().zip(ends).any(|(taken, end)| match taken.step {
            DrillStep::Strike { .. } => {
                taken.begun.revision < id
                    && end.is_none_or(|end| id < end)
                    && operation.is_automatic()
                    && operation.from.as_ref() == Some(&taken.instance)
            }
            _ => taken.begun.revision == id,
        })
    }

    /// The SHA-256 of the row in hexadecimal. The audit chain has that of the finished row.
    pub fn hash(&self) -> String {
        let bytes = match self.plan.level() >= DISASTER_RECOVERY_LEVEL {
            true => minicbor::to_vec(self).expect("a vector takes each byte"),
            false => postcard::to_stdvec(self).expect("a row has no type postcard refuses"),
        };
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl ReplicatedState {
    /// Whether a drill has caused this operation. It then counts for no cooldown and no budget of failovers.
    pub fn is_caused_by_drill(
        &self,
        service: &ServiceName,
        id: Revision,
        operation: &RoleOperation,
    ) -> bool {
        let mut earlier = self.drills().range(..id).map(|(_, row)| row);
        earlier.any(|row| row.plan.service == *service && row.caused_operation(id, operation))
    }
}
