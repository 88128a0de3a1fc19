//! Enums for the states that protobuf messages carry as strings.
//!
//! The messages use strings so that a client can display a value from a later release. Code should
//! match on the accessor method that has the same name as the field. An empty or unknown string
//! becomes `Other`, or `None` for an enum of the core.

pub use regent_core::cutover::CutoverPhase as CutoverStage;
use regent_core::decide::roles::verdict::PrimaryHealthVerdict;
pub use regent_core::decide::summary::{InstanceState, ProblemSeverity, WriteAvailability};
use regent_core::role::condition::ConditionKind;
pub use regent_core::role::observe::ServerRunState;
pub use regent_core::state::drills::{DrillOutcome, DrillStage};
use regent_core::state::service::ServiceLifecycle;
use regent_core::verify::DatabaseAspect;

use super::topology::lifecycle_name;
use crate::pb::v1;
use crate::pb::v1::service_health as health;

/// An enum that protobuf messages carry as a string.
pub trait StringEnum {
    /// Parses the string form of the enum.
    fn from_proto_str(word: &str) -> Self;
}

macro_rules! of_core {
    ($($name:ident),+) => {$(
        impl StringEnum for Option<$name> {
            fn from_proto_str(word: &str) -> Self {
                $name::ALL.into_iter().find(|it| it.as_str() == word)
            }
        }
    )+};
}

of_core!(
    DatabaseAspect,
    ConditionKind,
    CutoverStage,
    DrillOutcome,
    DrillStage,
    ProblemSeverity,
    PrimaryHealthVerdict,
    WriteAvailability
);

impl StringEnum for Option<InstanceState> {
    fn from_proto_str(word: &str) -> Self {
        use InstanceState::{Delayed, Quarantined, Ready, Runs, Silent, Streaming};
        let mut all = [Silent, Quarantined, Streaming, Delayed, Ready]
            .into_iter()
            .chain(ServerRunState::ALL.map(Runs));
        all.find(|it| it.as_str() == word)
    }
}

impl StringEnum for Option<ServiceLifecycle> {
    fn from_proto_str(word: &str) -> Self {
        [ServiceLifecycle::Declared, ServiceLifecycle::Unadopted, ServiceLifecycle::Established]
            .into_iter()
            .find(|it| lifecycle_name(*it) == word)
    }
}

/// Defines enums for string fields whose values match no single enum of the core.
macro_rules! of_wire {
    ($($(#[$doc:meta])+ $name:ident { $($value:ident = $word:literal,)+ })+) => {$(
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = concat!("`", $word, "`")] $value,)+
            /// An empty string, or a value from a later release.
            Other,
        }

        impl StringEnum for $name {
            fn from_proto_str(word: &str) -> Self {
                match word { $($word => Self::$value,)+ _ => Self::Other }
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                match value { $($name::$value => $word,)+ $name::Other => "" }.to_owned()
            }
        }
    )+};
}

of_wire! {
    /// The cause of a role change or an outage, when the cause is not a detected failure or an
    /// instance condition.
    Cause { Operator = "operator", Switchover = "switchover", Drill = "drill", }
    /// Whether a cutover has ended, and how.
    CutoverState { Open = "open", Done = "done", GivenUp = "given-up", }
    /// The action of a drill's step.
    DrillAction {
        Switchover = "switchover", Stay = "stay", Home = "home", Kill = "kill", Cut = "cut",
        Restore = "restore", CutReplication = "cut_replication", LoseZone = "lose_zone",
        LoseRegion = "lose_region",
    }
    /// How much data a failure would lose.
    ExposureKind { Nothing = "nothing", About = "about", Unknown = "unknown", NoStandby = "no-standby", }
    /// The stage of a partition's hand-over.
    HandOverStep { Checks = "checks", Shuts = "shuts", Assigned = "assigned", GivenUp = "given-up", }
    /// A coordinator's role in the Raft group.
    NodeRole {
        Leader = "leader", Follower = "follower", Learner = "learner", Candidate = "candidate",
        Quarantined = "quarantined", Removed = "removed", Stopped = "stopped",
    }
    /// The result of checking whether an instance can be stopped safely.
    Stop { Safe = "safe", Unprotected = "unprotected", Pauses = "pauses", Waits = "waits", }
    /// The kind of an operation. A request to weaken a policy is also listed as an operation.
    OperationKind {
        Failover = "failover", Switchover = "switchover", Restart = "restart", Reload = "reload",
        Reinit = "reinit", Evacuation = "evacuation", Failback = "failback", Drill = "drill",
        Restore = "restore", Upgrade = "upgrade", Back = "back", Discard = "discard",
        HandOver = "hand-over", Takeover = "takeover", Verify = "verify", Policy = "policy",
        SourceTakeover = "source-takeover",
    }
    /// The phases of all kinds of operations, including the three final ones: done, missed and
    /// given up.
    Phase {
        Prepare = "prepare", Drain = "drain", Fence = "fence", Approval = "approval", Promote = "promote",
        Repair = "repair", Running = "running", Standbys = "standbys", Primary = "primary",
        Moving = "moving", Waiting = "waiting", Steps = "steps", Homing = "homing", Counting = "counting",
        Check = "check", Build = "build", Copy = "copy", Ask = "ask", Ready = "ready", Stop = "stop",
        Seal = "seal", Swap = "swap", Checks = "checks", Shuts = "shuts", Pledge = "pledge",
        Return = "return", Comparing = "comparing", Done = "done", Missed = "missed", GivenUp = "given-up",
    }
    /// The state of incoming replication at a site (one half of an active-active pair).
    SiteState {
        Unreported = "unreported", Attaching = "attaching", Streaming = "streaming", Stalled = "stalled",
        Refilling = "refilling", Lost = "lost", Alone = "alone",
    }
    /// The progress of one service in a move.
    StepProgress {
        Waiting = "waiting", Skipped = "skipped", Running = "running", Asking = "asking", Moved = "moved",
        Failed = "failed",
    }
    /// Whether a verification has ended, and with which result.
    VerificationState {
        Open = "open", Equal = "equal", Differs = "differs", Incomplete = "incomplete", Aborted = "aborted",
    }
    /// The kind of a window.
    WindowKind { Freeze = "freeze", Maintenance = "maintenance", Switchover = "switchover", Drill = "drill", }
}

macro_rules! accessors {
    ($($message:ty { $($field:ident: $word:ty),+ })+) => {$(
        impl $message {$(
            #[doc = concat!("The field `", stringify!($field), "` as an enum.")]
            pub fn $field(&self) -> $word {
                StringEnum::from_proto_str(&self.$field)
            }
        )+}
    )+};
}

accessors! {
    health::Exposure { kind: ExposureKind }
    health::Instance { state: Option<InstanceState>, stop: Stop }
    v1::check_shutdown_response::Verdict { stop: Stop }
    v1::Condition { kind: Option<ConditionKind> }
    v1::Cutover { state: CutoverState }
    v1::CutoverStage { name: Option<CutoverStage> }
    v1::Difference { aspect: Option<DatabaseAspect> }
    v1::Drill { stage: Option<DrillStage>, outcome: Option<DrillOutcome> }
    v1::DrillStep { action: DrillAction }
    v1::ExplainResponse { life: Option<ServiceLifecycle> }
    v1::HandOver { stage: HandOverStep }
    v1::MoveStep { progress: StepProgress }
    v1::NodeStatus { role: NodeRole }
    v1::Operation { kind: OperationKind, phase: Phase, verdict: Cause }
    v1::recovery::Outage { cause: Cause }
    v1::PairSite { state: SiteState }
    v1::PhaseBegan { phase: Phase }
    v1::Role { phase: Phase }
    v1::ServiceHealth { writes: Option<WriteAvailability>, severity: Option<ProblemSeverity> }
    v1::Verification { state: VerificationState }
    v1::WindowSpec { kind: WindowKind }
}

#[cfg(test)]
mod tests {
    use regent_core::state::operations::OperationOutcome::{Aborted, Done, Missed};

    use super::*;

    #[test]
    fn the_word_of_a_later_release_is_kept_and_is_no_known_value() {
        let site = |state: &str| v1::PairSite { state: state.to_owned(), ..Default::default() };
        assert_eq!(site("lost").state(), SiteState::Lost);
        assert_eq!(
            (site("migrating").state(), site("").state()),
            (SiteState::Other, SiteState::Other)
        );
    }

    #[test]
    fn each_stage_that_the_core_records_is_a_phase() {
        use regent_core::role::RoleChangePhase::{
            Approval, Drain, Fence, Prepare, Promote, Repair,
        };
        let of_roles = [Prepare, Drain, Fence, Approval, Promote, Repair].map(|it| it.as_str());
        let ends = [Done, Missed, Aborted].map(|it| it.as_str());
        for word in of_roles.into_iter().chain(ends) {
            assert_eq!(String::from(Phase::from_proto_str(word)), word);
        }
        // The other families name their stages in place.
        let families = include_str!("../../core/state/operations/families.rs");
        let calls = ["began(\"", "untimed(\""].map(|call| families.split(call).skip(1));
        for word in calls.into_iter().flatten().filter_map(|rest| rest.split('"').next()) {
            assert_ne!(Phase::from_proto_str(word), Phase::Other, "{word}");
        }
    }
}
