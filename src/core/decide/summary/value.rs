//! The parts of a health summary. The words of `as_str` are an interface: scripts and metrics compare them.

use std::collections::BTreeMap;

use super::code::{Code, Severity};
use crate::id::{InstanceName, Locality, Revision, ServiceName};
use crate::reason::Reason;
use crate::role::observe::{RestorableRanges, ServerRunState};
use crate::spec::EngineKind;
use crate::time::WallMs;

/// The health of one service at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSummary {
    /// Its name.
    pub service: ServiceName,
    /// What its instances run. Screens choose their columns and terms by it.
    pub engine: EngineKind,
    /// Whether clients can commit.
    pub writes: WriteAvailability,
    /// Since when writes are [`Writes::Ok`], or since when they are not.
    pub since: WallMs,
    /// `false`: that began at `since` or earlier, before this leader watched.
    pub is_since_exact: bool,
    /// The instance that has the role in the log. It may be dead.
    pub primary: Option<InstanceName>,
    /// Each declared instance.
    pub instances: Vec<InstanceSummary>,
    /// The lag of the best standby in each region but the primary's; `None`: unknown.
    pub regions: BTreeMap<String, Option<Lag>>,
    /// The acknowledged commits that would go with the primary.
    pub primary_loss: LossExposure,
    /// The same for the primary's whole region.
    pub region_loss: LossExposure,
    /// `None`: the primary is silent, or has no backup program.
    pub restorable: Option<RestorableRanges>,
    /// Unless writes are ok, the first problem says why.
    pub problems: Vec<HealthProblem>,
}

impl ServiceSummary {
    /// Whether no standby of this region reports a lag, and neither an outage nor a clone explains that.
    pub(super) fn is_missing_lag_unexplained(&self, region: &str) -> bool {
        let clones =
            |it: &InstanceSummary| it.state == InstanceState::Runs(ServerRunState::Rebuilding);
        self.writes == WriteAvailability::Ok
            && !self.instances.iter().any(|it| it.locality.region == region && clones(it))
    }

    /// The severity of the worst problem.
    pub fn severity(&self) -> Severity {
        self.problems.iter().map(|it| it.severity).max().unwrap_or(Severity::Ok)
    }
}

/// Whether clients can commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAvailability {
    /// The primary is open, and a test commit has just returned.
    Ok,
    /// There is evidence that they cannot.
    Down,
    /// There is no evidence either way.
    Unknown,
    /// The service follows an outside primary, and takes no writes by design.
    Follows,
}

worded!(WriteAvailability { Ok = "ok", Down = "down", Unknown = "unknown", Follows = "follows" });

impl WriteAvailability {
    /// Whether the service does what it is declared for.
    pub const fn is_as_declared(self) -> bool {
        matches!(self, Self::Ok | Self::Follows)
    }
}

/// One thing that an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthProblem {
    /// Its kind.
    pub code: Code,
    /// How urgent it is.
    pub severity: Severity,
    /// A time of maintenance explains it, and has lowered its severity.
    pub is_planned: bool,
    /// Writes are down or unknown, and this problem neither explains that nor is critical.
    pub is_minor: bool,
    /// The one instance that it is about.
    pub instance: Option<InstanceName>,
    /// The failover or the approval request that it is about.
    pub operation: Option<Revision>,
    /// It began then or earlier. Each problem of a summary has it.
    pub since: Option<WallMs>,
    /// The fact.
    pub what: Reason,
    /// The operator's next step; empty: none, or the fact names it.
    pub next: Reason,
}

impl HealthProblem {
    /// A problem with the usual severity of its code.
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

    /// Whether an operator should read it while writes are down.
    pub(super) fn is_relevant_to_outage(&self) -> bool {
        match self.code {
            Code::Drill => self.what.code() != Some("health_drill_stopped"),
            code => self.severity > Severity::Warning || code.can_prolong_outage(),
        }
    }

    /// The same about one instance.
    #[must_use]
    pub fn for_instance(self, instance: &InstanceName) -> Self {
        Self { instance: Some(instance.clone()), ..self }
    }
}

/// How far the WAL that a standby has received is behind the primary's last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lag {
    /// Bytes of WAL.
    pub bytes: u64,
    /// The time in which the primary wrote them.
    pub ms: u64,
    /// `ms` is a lower bound: the primary is gone, or the standby fell behind before this leader watched.
    pub is_lower_bound: bool,
}

/// The acknowledged commits that a failure would lose now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossExposure {
    /// Each commit waits for a standby that would survive.
    Nothing,
    /// The lag of the best surviving standby. This is an estimate, and not the bound of a failover.
    About(Lag),
    /// No surviving standby reports its position, or the primary's commits cannot be checked.
    Unknown,
    /// No instance would survive.
    NoStandby,
}

impl LossExposure {
    /// The loss as a single number, for a metric. A lower bound is none, because it can be zero however much
    /// is at stake.
    pub const fn known_ms(self) -> Option<u64> {
        match self {
            Self::Nothing => Some(0),
            Self::About(lag) if !lag.is_lower_bound => Some(lag.ms),
            Self::About(_) | Self::Unknown | Self::NoStandby => None,
        }
    }
}

/// One instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceSummary {
    /// Its name.
    pub name: InstanceName,
    /// Where it runs.
    pub locality: Locality,
    /// Whether it is in the sync set.
    pub is_sync: bool,
    /// A failover has replaced it, and nothing proves that it has stopped.
    pub is_old_primary: bool,
    /// The standby from which it streams, if that is not the primary.
    pub relay: Option<InstanceName>,
    /// The beginning of the SHA-256 of its agent's bundle of authorities.
    pub ca_bundle_hash: Option<u64>,
    /// The programs of its last report.
    pub versions: Option<crate::role::observe::InstanceVersions>,
    /// What it does.
    pub state: InstanceState,
    /// The age of its agent's last report; `None`: this leader has got none.
    pub report_age_ms: Option<u64>,
    /// `None`: unknown, or it is the primary.
    pub lag: Option<Lag>,
    /// WAL that a standby has received and not replayed; `None`: unknown, or it is the primary.
    pub replay_bytes: Option<u64>,
    /// The stop check for this instance.
    pub stop_check: crate::state::permits::StopCheckResult,
}

/// What an instance does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceState {
    /// Its agent does not report.
    Silent,
    /// It has no role until it is cloned again.
    Quarantined,
    /// It receives the primary's WAL.
    Streaming,
    /// It replays with its declared delay.
    Delayed,
    /// It can start a program that has no data.
    Ready,
    /// None of these.
    Runs(ServerRunState),
}

impl InstanceState {
    /// One word.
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

    /// Whether it is a standby that does its part.
    pub const fn is_working_standby(self) -> bool {
        matches!(self, Self::Streaming | Self::Delayed | Self::Ready)
    }
}
