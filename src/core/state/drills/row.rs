//! The row of a drill, and the turns by which the leader takes it further.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::calendar::Span;
use crate::drill::{Fault, Guards, Measured, Plan, Step};
use crate::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use crate::state::State;
use crate::state::role::row::Operation;
use crate::time::WallMs;

/// How far a drill is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The leader checks whether it may begin.
    Waiting,
    /// Its steps run.
    Steps,
    /// The primary goes home.
    Homing,
    /// The probe counts its rows.
    Counting,
    /// Nothing changes any more.
    Over,
}

impl Stage {
    /// One word for people.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Steps => "steps",
            Self::Homing => "homing",
            Self::Counting => "counting",
            Self::Over => "over",
        }
    }
}

/// What came of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// All steps ran within the targets, and the primary is at home.
    Passed,
    /// All steps ran, and a target was missed.
    MissedTarget,
    /// A guard, a step that failed, or an operator ended it.
    Aborted,
    /// An incident ended it, or its probe fell silent.
    Interrupted,
    /// It changed nothing.
    NotStarted,
}

impl Outcome {
    /// As in reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::MissedTarget => "missed-target",
            Self::Aborted => "aborted",
            Self::Interrupted => "interrupted",
            Self::NotStarted => "not-started",
        }
    }
}

/// An entry of the log, and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// The entry. Its audit record has this revision too.
    pub revision: Revision,
    /// The proposer's wall clock.
    pub at: WallMs,
}

/// A step that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The step.
    pub step: Step,
    /// The instance that it acts on.
    pub instance: InstanceName,
    /// The epoch in which it began. A fault is ordered in no other one.
    pub epoch: Epoch,
    /// What the leader expected of it.
    pub forecast: String,
    /// Its beginning. A switchover has this revision as its number.
    pub begun: Moment,
    /// Its end, and the primary then.
    pub ended: Option<(Moment, Option<InstanceName>)>,
}

/// One drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    /// What it does.
    pub plan: Plan,
    /// The principal that asked. It is the requester of each switchover.
    pub by: String,
    /// When it asked.
    pub at: WallMs,
    /// The probe whose figures count.
    pub probe: Nonce,
    /// It waits for another drill, and for a cooldown.
    pub waits: bool,
    /// The opening of its window in which it was asked for.
    pub opening: Option<Span>,
    /// The primary at the start, and that entry.
    pub home: Option<(InstanceName, Revision)>,
    /// How far it is.
    pub stage: Stage,
    /// When that stage began.
    pub since: Moment,
    /// The steps so far, and the tries of the way home.
    pub taken: Vec<Taken>,
    /// The newest figures of the probe.
    pub measured: Measured,
    /// How often the probe has reported.
    pub report_count: u64,
    /// The worst value of each guard.
    pub worst: Guards,
    /// The outcome and its reason, once it is certain. The first one stands.
    pub outcome: Option<(Outcome, String)>,
    /// Why the primary has not come home.
    pub stranded: Option<String>,
    /// The last change beside figures. Each turn names it, so a late one is refused.
    pub changed: Revision,
}

/// What happens next to a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Turn {
    /// The present primary becomes its home.
    Start,
    /// The next step begins, or a try of the way home.
    Begin {
        /// As [`Taken::instance`].
        instance: InstanceName,
        /// The epoch that the leader saw.
        seen: Epoch,
        /// As [`Taken::forecast`].
        forecast: String,
    },
    /// The step is over.
    End,
    /// A standby lags by so many milliseconds.
    Lag(u64),
    /// No further step begins.
    Stop(Outcome, String),
    /// The primary is at home, or stays away for this reason.
    Arrive(Option<String>),
}

impl Drill {
    /// The step that runs.
    pub fn running(&self) -> Option<&Taken> {
        self.taken.last().filter(|taken| taken.ended.is_none())
    }

    /// The fault that the agent of `instance` is to cause, and its number.
    pub fn fault_for(&self, instance: &InstanceName, epoch: Epoch) -> Option<(Revision, Fault)> {
        let taken = self.running().filter(|it| it.instance == *instance && it.epoch == epoch)?;
        let Step::Strike { fault, .. } = taken.step else { return None };
        Some((taken.begun.revision, fault))
    }

    /// Whether it changes its service now. One drill of a cluster does at a time.
    pub fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Steps | Stage::Homing | Stage::Counting)
            && !self.plan.is_restore()
    }

    /// Whether an operation of its service is one of its steps, or the answer to one of its faults.
    pub fn caused(&self, id: Revision, operation: &Operation) -> bool {
        // A fault can act after the stop that has ended its step.
        let last = (self.stage > Stage::Homing).then_some(self.since.revision);
        let ends = self.taken.iter().skip(1).map(|next| Some(next.begun.revision)).chain([last]);
        self.taken.iter().zip(ends).any(|(taken, end)| match taken.step {
            Step::Strike { .. } => {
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
        let bytes = postcard::to_stdvec(self).expect("a row has no type postcard refuses");
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl State {
    /// Whether a drill has caused this operation. It then counts for no cooldown and no budget of failovers.
    pub fn is_of_drill(&self, service: &ServiceName, id: Revision, operation: &Operation) -> bool {
        let mut earlier = self.drills().range(..id).map(|(_, row)| row);
        earlier.any(|row| row.plan.service == *service && row.caused(id, operation))
    }
}
