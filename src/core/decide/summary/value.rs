//! The data types that make up a service's health summary. The strings returned by `as_str` are a
//! stable interface, because scripts and metrics compare them.

use std::collections::BTreeMap;

use crate::decide::catalog::{Code, ProblemSeverity};
use crate::id::{InstanceName, Locality, Revision, ServiceName};
use crate::reason::Reason;
use crate::role::logical_slots::SlotCheck;
use crate::role::observe::{RestorableRanges, ServerRunState};
use crate::spec::EngineKind;
use crate::time::WallMs;

/// The health of one service at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSummary {
    pub service: ServiceName,
    /// The engine that the instances run. The CLI chooses its columns and terms accordingly.
    pub engine: EngineKind,
    /// Whether clients can commit.
    pub writes: WriteAvailability,
    /// When `writes` last changed to or from [`WriteAvailability::Ok`].
    pub since: WallMs,
    /// False if the change may be older than `since`, because it happened before this Raft leader
    /// began to observe the service.
    pub is_since_exact: bool,
    /// The primary according to the Raft log. The instance may be down.
    pub primary: Option<InstanceName>,
    /// One entry for each declared instance.
    pub instances: Vec<InstanceSummary>,
    /// The lag of the most up-to-date standby in each region other than the primary's, or `None`
    /// where it is unknown.
    pub regions: BTreeMap<String, Option<StandbyReceiveLag>>,
    /// The acknowledged commits that would be lost if the primary failed now.
    pub primary_loss: DataLossExposure,
    /// The acknowledged commits that would be lost if the primary's whole region failed now.
    pub region_loss: DataLossExposure,
    /// What can be restored from backups, or `None` if the primary does not report or has no backup
    /// program.
    pub restorable: Option<RestorableRanges>,
    /// The service's current problems. If writes are not ok, the first problem gives the cause.
    pub problems: Vec<HealthProblem>,
}

impl ServiceSummary {
    /// For a region in which no standby reports a lag: true if neither an outage nor a running
    /// clone explains the missing figure.
    pub(super) fn is_missing_lag_unexplained(&self, region: &str) -> bool {
        let clones =
            |it: &InstanceSummary| it.state == InstanceState::Runs(ServerRunState::Rebuilding);
        self.writes == WriteAvailability::Ok
            && !self.instances.iter().any(|it| it.locality.region == region && clones(it))
    }

    /// The severity of the worst problem.
    pub fn severity(&self) -> ProblemSeverity {
        self.problems.iter().map(|it| it.severity).max().unwrap_or(ProblemSeverity::Ok)
    }
}

/// Whether clients can commit to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAvailability {
    /// The primary accepts client connections, and a test commit has just succeeded.
    Ok,
    /// There is evidence that clients cannot commit.
    Down,
    /// There is no evidence of whether clients can commit.
    Unknown,
    /// The service replicates from an external primary, and is read-only by design.
    Follows,
}

worded!(WriteAvailability { Ok = "ok", Down = "down", Unknown = "unknown", Follows = "follows" });

impl WriteAvailability {
    /// True if the service works as declared: it accepts writes, or it follows an external primary.
    pub const fn is_as_declared(self) -> bool {
        matches!(self, Self::Ok | Self::Follows)
    }
}

/// A health problem of a service that an operator should know about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthProblem {
    pub code: Code,
    pub severity: ProblemSeverity,
    /// True if a maintenance window explains the problem and has lowered its severity.
    pub is_planned: bool,
    /// True if writes are down or unknown, and this problem is neither an explanation for that nor
    /// critical.
    pub is_minor: bool,
    /// The affected instance, if the problem concerns exactly one.
    pub instance: Option<InstanceName>,
    /// The id of the failover or approval request that the problem concerns, if any.
    pub operation: Option<Revision>,
    /// The problem began at this time or earlier. Always set in a finished summary.
    pub since: Option<WallMs>,
    /// Description of what is wrong.
    pub what: Reason,
    /// The operator's next step. Empty if there is none, or if `what` already contains it.
    pub next: Reason,
}

impl HealthProblem {
    /// Creates a problem with the default severity of its code.
    pub fn new(code: Code, what: Reason, next: Reason) -> Self {
        let (instance, operation, since) = Default::default();
        Self {
            code,
            severity: code.severity(),
            is_planned: false,
            is_minor: false,
            instance,
            operation,
            since,
            what,
            next,
        }
    }

    /// True if the problem is worth an operator's attention while writes are down.
    pub(super) fn is_relevant_to_outage(&self) -> bool {
        match self.code {
            Code::Drill => self.what.code() != Some("health_drill_stopped"),
            code => self.severity > ProblemSeverity::Warning || code.can_prolong_outage(),
        }
    }

    /// Returns this problem attributed to `instance`.
    #[must_use]
    pub fn for_instance(self, instance: &InstanceName) -> Self {
        Self { instance: Some(instance.clone()), ..self }
    }
}

/// How far the WAL that a standby has received is behind the primary's last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandbyReceiveLag {
    /// Bytes of WAL.
    pub bytes: u64,
    /// The time that the primary took to write those bytes, in milliseconds.
    pub ms: u64,
    /// True if `ms` is only a lower bound, because the primary is gone or the standby fell behind
    /// before this Raft leader began to observe it.
    pub is_lower_bound: bool,
}

/// The acknowledged commits that a failure would lose now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLossExposure {
    /// No commit would be lost, because each commit waits for a standby that would survive.
    Nothing,
    /// The lag of the best surviving standby. This is an estimate, and not the bound of a failover.
    About(StandbyReceiveLag),
    /// No surviving standby reports its position, or the primary's commits cannot be checked.
    Unknown,
    /// No instance would survive.
    NoStandby,
}

impl DataLossExposure {
    /// Returns the loss in milliseconds, for a metric, or `None` if it is unknown. A lower bound
    /// also yields `None`, because it can be zero however much data is at risk.
    pub const fn known_ms(self) -> Option<u64> {
        match self {
            Self::Nothing => Some(0),
            Self::About(lag) if !lag.is_lower_bound => Some(lag.ms),
            Self::About(_) | Self::Unknown | Self::NoStandby => None,
        }
    }
}

/// The health of one instance, as part of a service's summary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSummary {
    pub name: InstanceName,
    pub locality: Locality,
    /// True if the instance is one of the synchronous standbys.
    pub is_sync: bool,
    /// True if a failover has replaced this instance as primary, and there is no proof yet that it
    /// has stopped.
    pub is_old_primary: bool,
    /// The standby from which this instance streams (cascading replication), if any.
    pub relay: Option<InstanceName>,
    /// A prefix of the SHA-256 hash of the CA bundle that the instance's agent uses.
    pub ca_bundle_hash: Option<u64>,
    /// The software versions in the agent's last report.
    pub versions: Option<crate::role::observe::InstanceVersions>,
    pub state: InstanceState,
    /// The age of the agent's last report, or `None` if this Raft leader has received none.
    pub report_age_ms: Option<u64>,
    /// Replication lag, or `None` if it is unknown or the instance is the primary.
    pub lag: Option<StandbyReceiveLag>,
    /// Bytes of WAL that the standby has received but not replayed. `None` if unknown, and for the
    /// primary.
    pub replay_bytes: Option<u64>,
    /// The readiness of the primary's logical slots for a failover to this standby. `None` for the
    /// primary, and if no agent reports its slots.
    pub logical_slots: Option<SlotCheck>,
    /// Whether the instance could safely be stopped now, for example for a restart.
    pub stop_check: crate::state::permits::StopCheckResult,
}

/// The state of an instance as shown in a health summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceState {
    /// The instance's agent does not report.
    Silent,
    /// The instance gets no role until it is cloned again.
    Quarantined,
    /// The standby is receiving the primary's WAL.
    Streaming,
    /// The standby replays WAL with its declared delay.
    Delayed,
    /// The instance is ready to start a program that has no data, and so needs no replication.
    Ready,
    /// Any other state, as the agent reports it.
    Runs(ServerRunState),
}

impl InstanceState {
    /// Returns the name of the state that the CLI and metrics show.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Silent => "unknown",
            Self::Quarantined => "quarantined",
            Self::Streaming => "streaming",
            Self::Delayed => "delayed",
            Self::Ready => "ready",
            Self::Runs(ServerRunState::Primary) => "running",
            Self::Runs(ServerRunState::Standby) => "disconnected",
            Self::Runs(run) => run.as_str(),
        }
    }

    /// True if the instance is a working standby.
    pub const fn is_working_standby(self) -> bool {
        matches!(self, Self::Streaming | Self::Delayed | Self::Ready)
    }
}
