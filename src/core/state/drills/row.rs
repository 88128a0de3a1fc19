//! The stored state of a drill (a planned test of failover or restore), and the transitions with
//! which the Raft leader advances it.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::calendar::TimeSpan;
use crate::drill::{DrillAbortMetrics, DrillFault, DrillMeasurements, DrillPlan, DrillStep};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::reason::Reason;
use crate::state::ReplicatedState;
use crate::state::role::row::RoleOperation;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::time::WallMs;

/// The stages of a drill, in order.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum DrillStage {
    /// The Raft leader is checking whether the drill can start.
    #[n(0)]
    Waiting,
    /// The planned steps are running.
    #[n(1)]
    Steps,
    /// The service is switching back to its original primary.
    #[n(2)]
    Homing,
    /// The probe is counting how many of the rows that it wrote were lost.
    #[n(3)]
    Counting,
    /// The drill has ended.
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

/// The result of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillOutcome {
    /// All steps ran within the targets, and the original primary is primary again.
    #[n(0)]
    Passed,
    /// All steps ran, and a target was missed.
    #[n(1)]
    MissedTarget,
    /// The drill was ended by an exceeded limit, a failed step or an operator.
    #[n(2)]
    Aborted,
    /// The drill was ended by a real incident, or because its probe stopped reporting.
    #[n(3)]
    Interrupted,
    /// The drill ended before its first step, and changed nothing.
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

/// The revision and wall-clock time of a Raft log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LogEntryTimestamp {
    /// Revision of the log entry, which is also the revision of its audit record.
    #[n(0)]
    pub revision: Revision,
    /// Wall-clock time of the coordinator that proposed the entry.
    #[n(1)]
    pub at: WallMs,
}

/// A drill step that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct StartedStep {
    #[n(0)]
    pub step: DrillStep,
    /// The instance that the step acts on.
    #[n(1)]
    pub instance: InstanceName,
    /// The epoch in which the step began. An agent is asked to inject the step's fault only in this
    /// epoch.
    #[n(2)]
    pub epoch: Epoch,
    /// The effect that the Raft leader predicted for the step.
    #[n(3)]
    pub forecast: Reason,
    /// When the step began. If the step is a switchover, this revision is its operation id.
    #[n(4)]
    pub begun: LogEntryTimestamp,
    /// When the step ended, and which instance was primary then; `None` while the step runs.
    #[n(5)]
    pub ended: Option<(LogEntryTimestamp, Option<InstanceName>)>,
}

/// The stored state of a planned test of failover or restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillRow {
    /// The drill's steps, limits and targets.
    #[n(0)]
    pub plan: DrillPlan,
    /// The principal that requested the drill. It also counts as the requester of each switchover.
    #[n(1)]
    pub by: String,
    /// When the drill was requested.
    #[n(2)]
    pub at: WallMs,
    /// Identifies the probe whose measurements are accepted.
    #[n(3)]
    pub probe: Nonce,
    /// If true, the drill waits for another drill or a failover cooldown to end, instead of being
    /// refused.
    #[n(4)]
    pub waits: bool,
    /// The opening of the plan's time window during which the drill was requested, if any.
    #[n(5)]
    pub opening: Option<TimeSpan>,
    /// The original primary, and the revision at which the drill started; `None` before the start.
    #[n(6)]
    pub home: Option<(InstanceName, Revision)>,
    /// The current stage.
    #[n(7)]
    pub stage: DrillStage,
    /// When the current stage began.
    #[n(8)]
    pub since: LogEntryTimestamp,
    /// The steps begun so far, including attempts to switch back to the original primary.
    #[n(9)]
    pub taken: Vec<StartedStep>,
    /// The probe's latest measurements.
    #[n(10)]
    pub measured: DrillMeasurements,
    /// Number of reports received from the probe.
    #[n(11)]
    pub report_count: u64,
    /// The worst value seen of each metric that has a limit in the plan.
    #[n(12)]
    pub worst: DrillAbortMetrics,
    /// The outcome and its reason, as soon as they are known. Once set, they are never overwritten.
    #[n(13)]
    pub outcome: Option<(DrillOutcome, Reason)>,
    /// Why the service could not switch back to its original primary, if that happened.
    #[n(14)]
    pub stranded: Option<Reason>,
    /// Revision of the last change other than a measurement. Each transition specifies this
    /// revision, so that a stale transition is ignored.
    #[n(15)]
    pub changed: Revision,
    /// Total time that the drill's approval requests have waited, in milliseconds; `None` if it had
    /// no requests.
    #[n(16)]
    #[serde(skip)]
    pub approval_ms: Option<u64>,
}

/// A transition of a drill, proposed by the Raft leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillTransition {
    /// Starts the drill, and records the current primary as the one to return to.
    #[n(0)]
    Start,
    /// Begins the next step, or an attempt to switch back to the original primary.
    #[n(1)]
    Begin {
        /// The instance that the step acts on.
        #[n(0)]
        instance: InstanceName,
        /// The service's epoch when the Raft leader proposed the step.
        #[n(1)]
        seen: Epoch,
        /// The effect that the Raft leader predicts for the step.
        #[n(2)]
        forecast: Reason,
    },
    /// Ends the current step.
    #[n(2)]
    End,
    /// Records a standby's replay lag, in milliseconds.
    #[n(3)]
    Lag(#[n(0)] u64),
    /// Stops the drill with this outcome and reason, so that no further step begins.
    #[n(4)]
    Stop(#[n(0)] DrillOutcome, #[n(1)] Reason),
    /// Ends the switchback. With `None` the original primary is primary again; otherwise the value
    /// explains why it is not.
    #[n(5)]
    Arrive(#[n(0)] Option<Reason>),
}

impl DrillRow {
    /// Returns the step in progress, if any.
    pub fn running_step(&self) -> Option<&StartedStep> {
        self.taken.last().filter(|taken| taken.ended.is_none())
    }

    /// Returns the fault that the agent of `instance` must inject, with the revision that
    /// identifies it.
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

    /// Returns the limits at which the drill aborts. They are extended by the time spent waiting
    /// for approvers, because that wait has its own limit.
    pub fn abort_limits(&self) -> DrillAbortMetrics {
        let (guards, waited_ms) = (self.plan.guards, self.approval_ms.unwrap_or(0));
        DrillAbortMetrics {
            probe_gap_ms: guards.probe_gap_ms.saturating_add(waited_ms),
            // One percent of a minute is 600 ms.
            probe_errors_percent: guards
                .probe_errors_percent
                .saturating_add(waited_ms.div_ceil(600)),
            ..guards
        }
    }

    /// True if the most recent step, ignoring `Stay` steps, simulated the loss of a zone or region.
    pub fn follows_zone_or_region_outage(&self) -> bool {
        let last = self.taken.iter().rev().find(|it| !matches!(it.step, DrillStep::Stay { .. }));
        last.is_some_and(|it| matches!(it.step, DrillStep::Lose { .. }))
    }

    /// True if the drill is currently acting on its service. Only one drill per cluster is active
    /// at a time.
    pub fn is_active(&self) -> bool {
        matches!(self.stage, DrillStage::Steps | DrillStage::Homing | DrillStage::Counting)
            && !self.plan.is_restore()
    }

    /// True if the operation is one of this drill's steps, or an automatic reaction to a fault that
    /// the drill injected.
    pub fn caused_operation(&self, id: Revision, operation: &RoleOperation) -> bool {
        // A fault can still take effect after a stop has ended its step.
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

    /// Returns the SHA-256 of the row in hexadecimal. The audit chain records the hash of the
    /// finished row.
    pub fn hash(&self) -> String {
        let bytes = match self.plan.required_feature_level() >= DISASTER_RECOVERY_LEVEL {
            true => minicbor::to_vec(self).expect("a vector takes each byte"),
            false => postcard::to_vec(self).expect("a row has no type postcard refuses"),
        };
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl ReplicatedState {
    /// True if a drill caused this operation. Such an operation counts toward neither the failover
    /// cooldown nor the failover budget.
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
