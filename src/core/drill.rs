//! The plan of a failover drill and the drill's measurements (docs/drills.md). During a drill, a
//! client called the probe keeps writing rows to measure downtime and data loss.

use std::cmp::Reverse;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::calendar::WindowSchedule;
use crate::id::{InstanceName, ServiceName};
use crate::limits::{MAX_DRILL_STEPS, MAX_NAME_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::spec::{InstanceSpec, ReplicationMode, ServiceSpec};
use crate::state::moves::ZoneOrRegion;
use crate::state::version::{CUTOVERS_LEVEL, DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL};
use crate::time::WallMs;

/// Maximum duration of a simulated network partition. No command reaches an isolated agent, so the
/// partition cannot be ended early.
pub const MAX_NETWORK_PARTITION_SECONDS: u32 = 120;
/// Default time that approvers have to respond during a drill. The service accepts no writes
/// meanwhile.
pub const DEFAULT_APPROVAL_SECONDS: u32 = 120;
/// Maximum time that a drill may give approvers to respond.
const MAX_APPROVAL_SECONDS: u32 = 600;
/// Maximum total duration of a drill's timed steps. It is limited because the probe remembers every
/// row that it writes.
const MAX_STAY_MS: u64 = 6 * 3_600_000;

/// The target of a switchover in a drill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SwitchoverDestination {
    /// The best standby in the region of the primary.
    #[n(0)]
    Near,
    /// This instance.
    #[n(1)]
    Instance(#[n(0)] InstanceName),
    /// The best standby in this region.
    #[n(2)]
    Region(#[n(0)] String),
}

impl SwitchoverDestination {
    /// Chooses the matching standby to replace `primary`, by priority and then by name.
    ///
    /// # Errors
    /// Returns the reason if no standby qualifies.
    pub fn choose(
        &self,
        spec: &ServiceSpec,
        primary: &InstanceName,
        is_ready: impl Fn(&InstanceSpec) -> bool,
    ) -> Result<InstanceName, Reason> {
        let is_meant = |one: &&InstanceSpec| match self {
            Self::Near => spec.is_same_region(primary, &one.name),
            Self::Instance(name) => one.name == *name,
            Self::Region(region) => one.locality.region == *region,
        };
        let could =
            |one: &&InstanceSpec| one.name != *primary && spec.can_be_primary(one) && is_ready(one);
        let best = spec
            .instances
            .iter()
            .filter(is_meant)
            .filter(could)
            .max_by_key(|one| (one.priority, Reverse(&one.name)));
        best.map(|one| one.name.clone()).ok_or_else(|| match self {
            Self::Near => reason!(no_standby_nearby, primary),
            Self::Instance(name) => reason!(standby_cannot_lead, instance = name),
            Self::Region(region) => reason!(no_standby_in_region, region),
        })
    }
}

/// A fault that an agent injects into its own instance for a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillFault {
    /// The agent kills the postmaster.
    #[n(0)]
    Kill,
    /// The agent disconnects from the coordinators and stops renewing its lease.
    #[n(1)]
    Cut {
        #[n(0)]
        seconds: u32,
    },
    /// A standby stops streaming. An abort or a role change ends that early.
    #[n(2)]
    #[serde(skip)]
    CutReplication {
        #[n(0)]
        seconds: u32,
    },
}

/// Whether a drill simulates the loss of the primary's zone or of its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SimulatedOutageScope {
    #[n(0)]
    Zone,
    #[n(1)]
    Region,
}

impl SimulatedOutageScope {
    /// Returns the zone or region that contains `primary`.
    ///
    /// # Errors
    /// Fails if the declaration does not specify that zone or region.
    pub fn zone_or_region_of(
        self,
        spec: &ServiceSpec,
        primary: &InstanceName,
    ) -> Result<ZoneOrRegion, Reason> {
        let at = spec.instance(primary).map(|one| one.locality.clone()).unwrap_or_default();
        match self {
            Self::Zone if !at.zone.is_empty() => {
                Ok(ZoneOrRegion { region: at.region, zone: at.zone })
            }
            Self::Region if !at.region.is_empty() => {
                Ok(ZoneOrRegion { region: at.region, ..ZoneOrRegion::default() })
            }
            _ => Err(reason!(area_unnamed, primary)),
        }
    }
}

/// One step of a drill plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillStep {
    /// A planned change of the primary.
    #[n(0)]
    Switchover {
        #[n(0)]
        to: SwitchoverDestination,
        /// True if the target may be an instance that would have no synchronous standby.
        #[n(1)]
        unprotected: bool,
    },
    /// Waits without changing the service.
    #[n(1)]
    Stay {
        #[n(0)]
        seconds: u32,
    },
    /// A switchover to the instance that was primary at the start.
    #[n(2)]
    Home,
    /// Injects a fault into an instance.
    #[n(3)]
    Strike {
        #[n(0)]
        fault: DrillFault,
        /// The target instance. `None` means the primary, or the farthest standby if replication is
        /// cut.
        #[n(1)]
        instance: Option<InstanceName>,
    },
    /// The caller restores a backup in isolation, checks it, and removes it. The service is not touched.
    #[n(4)]
    Restore {
        /// The name of a recipe in the caller's own file.
        #[n(0)]
        recipe: String,
    },
    /// Simulates the loss of the primary's zone or region with a switchover out of it. The
    /// instances there remain down during the `Stay` steps that follow.
    #[n(5)]
    #[serde(skip)]
    Lose {
        #[n(0)]
        extent: SimulatedOutageScope,
        /// The time that approvers have to respond, if a real failover would need approval.
        #[n(1)]
        answer_seconds: u32,
        /// True if the target may be an instance that would have no synchronous standby.
        #[n(2)]
        unprotected: bool,
    },
}

impl DrillStep {
    /// Returns the minimum duration of the step.
    pub fn min_duration_ms(&self) -> u64 {
        match self {
            Self::Stay { seconds }
            | Self::Strike {
                fault: DrillFault::Cut { seconds } | DrillFault::CutReplication { seconds },
                ..
            } => u64::from(*seconds) * 1_000,
            _ => 0,
        }
    }
}

impl DrillStep {
    /// Describes the step as a reason code with fields.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Switchover { to: SwitchoverDestination::Near, .. } => {
                reason!(step_switchover_near)
            }
            Self::Switchover { to: SwitchoverDestination::Instance(to), .. } => {
                reason!(step_switchover, to)
            }
            Self::Switchover { to: SwitchoverDestination::Region(region), .. } => {
                reason!(step_switchover_to_region, region)
            }
            Self::Stay { seconds } => reason!(step_stay, seconds),
            Self::Home => reason!(step_home),
            Self::Restore { recipe } => reason!(step_restore, recipe),
            Self::Lose { extent: SimulatedOutageScope::Zone, .. } => reason!(step_lose_zone),
            Self::Lose { extent: SimulatedOutageScope::Region, .. } => reason!(step_lose_region),
            Self::Strike { fault, instance } => {
                let usual = match fault {
                    DrillFault::CutReplication { .. } => reason!(a_standby),
                    _ => reason!(the_primary),
                };
                let instance = instance.as_ref().map_or(usual, |it| it.as_str().into());
                match fault {
                    DrillFault::Kill => reason!(step_kill, instance),
                    DrillFault::Cut { seconds } => reason!(step_cut, instance, seconds),
                    DrillFault::CutReplication { seconds } => {
                        reason!(step_cut_replication, instance, seconds)
                    }
                }
            }
        }
    }
}

fields_as_reason!(DrillStep);

/// The RTO and RPO that a recovery must meet. `None` means no target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct RecoveryTargets {
    /// The longest time without a write.
    #[n(0)]
    pub rto_ms: Option<u64>,
    /// The longest time whose acknowledged writes are lost.
    #[n(1)]
    pub rpo_ms: Option<u64>,
}

impl RecoveryTargets {
    /// Returns a reason for each target that the measured downtime and loss miss. An unknown loss
    /// misses any RPO target.
    pub fn missed_target_reasons(self, gap_ms: u64, lost_ms: Option<u64>) -> Vec<Reason> {
        let both = [("rto_ms", self.rto_ms, Some(gap_ms)), ("rpo_ms", self.rpo_ms, lost_ms)];
        let missed = both.into_iter().filter_map(|(name, target, value)| match (target?, value) {
            (target, Some(value)) => {
                (value > target).then(|| reason!(target_missed, name, value, target))
            }
            (_, None) => Some(reason!(target_not_measured, name)),
        });
        missed.collect()
    }
}

/// Three metrics that abort a drill when they exceed a limit. In a plan the fields are the limits,
/// and in a report they are the worst values measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillAbortMetrics {
    /// The replay lag of a standby, except during role changes.
    #[n(0)]
    pub lag_ms: u64,
    /// The share of a minute in which the probe's writes failed.
    #[n(1)]
    pub probe_errors_percent: u64,
    /// The time between two acknowledged writes of the probe.
    #[n(2)]
    pub probe_gap_ms: u64,
}

impl DrillAbortMetrics {
    /// The default limits.
    pub const DEFAULT: Self =
        Self { lag_ms: 2_000, probe_errors_percent: 20, probe_gap_ms: 15_000 };

    /// Each value with its name.
    pub fn named_values(self) -> [(&'static str, u64); 3] {
        [
            ("lag_ms", self.lag_ms),
            ("probe_errors_percent", self.probe_errors_percent),
            ("probe_gap_ms", self.probe_gap_ms),
        ]
    }

    /// Returns a reason for the first of these limits that `worst` exceeds, if any.
    pub fn first_exceeded(self, worst: Self) -> Option<Reason> {
        let ((name, limit), (_, value)) = self
            .named_values()
            .into_iter()
            .zip(worst.named_values())
            .find(|(limit, value)| value.1 > limit.1)?;
        Some(reason!(guard_red, name, value, limit))
    }
}

/// What the drill's test client (the probe) has measured since the drill began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillMeasurements {
    /// Number of rows whose commit was acknowledged.
    #[n(0)]
    pub acked_count: u64,
    /// Number of writes that failed.
    #[n(1)]
    pub failed_count: u64,
    /// The longest time between two acknowledgements, or since the last one: the RTO.
    #[n(2)]
    pub gap_ms: u64,
    /// The percentage of the last minute during which the probe's writes failed.
    #[n(3)]
    pub errors_percent: u64,
    /// The error of the most recent write, or empty if that write succeeded.
    #[n(4)]
    pub error: String,
    /// The acknowledged rows that are missing at the end of the drill, or `None` if the probe has
    /// not counted them.
    #[n(5)]
    pub lost: Option<LostRows>,
}

/// Rows that were acknowledged during a drill and then lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LostRows {
    #[n(0)]
    pub row_count: u64,
    /// The longest period in which all written rows were lost, which is the measured RPO.
    #[n(1)]
    pub span_ms: u64,
}

/// A drill as an operator defines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillPlan {
    /// The drill's name. A drill with a given name runs only once each time its window opens.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub service: ServiceName,
    /// When steps may begin, or `None` for any time.
    #[n(2)]
    pub window: Option<WindowSchedule>,
    /// The RTO and RPO to meet. Unset targets are taken from the service's tier.
    #[n(3)]
    pub targets: RecoveryTargets,
    /// The limits that abort the drill when exceeded.
    #[n(4)]
    pub guards: DrillAbortMetrics,
    /// The steps, in order. A return to the original primary always follows them.
    #[n(5)]
    pub steps: Vec<DrillStep>,
}

/// A validation error in a drill plan: the field, the problem and the fix.
pub type DrillPlanError = (String, Reason, Reason);

impl DrillPlan {
    /// True if the plan restores a backup. Such a plan has no other step.
    pub fn is_restore(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, DrillStep::Restore { .. }))
    }

    /// Returns the feature level that the plan's steps require.
    pub fn required_feature_level(&self) -> u32 {
        let level = |step: &DrillStep| match step {
            DrillStep::Lose { .. }
            | DrillStep::Strike { fault: DrillFault::CutReplication { .. }, .. } => {
                DISASTER_RECOVERY_LEVEL
            }
            DrillStep::Restore { .. } => CUTOVERS_LEVEL,
            _ => DRILLS_LEVEL,
        };
        self.steps.iter().map(level).fold(DRILLS_LEVEL, u32::max)
    }

    /// Returns the minimum duration of the drill.
    pub fn min_duration_ms(&self) -> u64 {
        self.steps.iter().map(DrillStep::min_duration_ms).sum()
    }

    /// Validates the parts of the plan that do not depend on a cluster.
    ///
    /// # Errors
    /// Returns the first invalid field.
    pub fn check(&self, now: WallMs) -> Result<(), DrillPlanError> {
        let wrong = |field: &str, problem, fix| Err((field.to_owned(), problem, fix));
        if self.name.is_empty()
            || self.name.len() > MAX_NAME_BYTES
            || self.name.contains(char::is_control)
        {
            return wrong("name", reason!(bad_drill_name), reason!(fix_drill_name));
        }
        if let Some(Err((problem, fix))) = self.window.as_ref().map(|it| it.check(now)) {
            return wrong("window", problem, fix);
        }
        if self.steps.len() > MAX_DRILL_STEPS {
            return wrong("steps", reason!(too_many), reason!(fix_at_most, most = MAX_DRILL_STEPS));
        }
        if self.steps.iter().all(|step| matches!(step, DrillStep::Home | DrillStep::Stay { .. })) {
            return wrong("steps", reason!(steps_rehearse_nothing), reason!(fix_add_step));
        }
        let is_named = |recipe: &str| (1..=MAX_NAME_BYTES).contains(&recipe.len());
        let is_alone =
            matches!(&self.steps[..], [DrillStep::Restore { recipe }] if is_named(recipe));
        if self.is_restore() && !is_alone {
            return wrong("steps", reason!(restore_not_alone), reason!(fix_split));
        }
        if self.min_duration_ms() > MAX_STAY_MS {
            return wrong("steps", reason!(steps_too_long), reason!(fix_shorter_stay));
        }
        if self.guards.probe_errors_percent > 100 {
            return wrong(
                "guards.probe_errors_percent",
                reason!(above_100),
                reason!(fix_zero_to_100),
            );
        }
        let waits_long = |step: &DrillStep| match step {
            DrillStep::Lose { answer_seconds, .. } => {
                !(1..=MAX_APPROVAL_SECONDS).contains(answer_seconds)
            }
            _ => false,
        };
        if let Some(at) = self.steps.iter().position(waits_long) {
            let fix = reason!(fix_one_to, most = MAX_APPROVAL_SECONDS);
            return wrong(
                &format!("steps[{at}].answer_seconds"),
                reason!(answer_time_too_long),
                fix,
            );
        }
        let is_long = |step: &DrillStep| match step {
            DrillStep::Strike {
                fault: DrillFault::Cut { seconds } | DrillFault::CutReplication { seconds },
                ..
            } => !(1..=MAX_NETWORK_PARTITION_SECONDS).contains(seconds),
            _ => false,
        };
        match self.steps.iter().position(is_long) {
            Some(at) => wrong(
                &format!("steps[{at}].seconds"),
                reason!(cut_out_of_range),
                reason!(fix_one_to, most = MAX_NETWORK_PARTITION_SECONDS),
            ),
            None => Ok(()),
        }
    }

    /// Checks each step against the service's declaration. A step is valid if it could run with at
    /// least one of the instances as primary.
    ///
    /// # Errors
    /// Returns the first invalid step.
    pub fn check_against_spec(&self, spec: &ServiceSpec) -> Result<(), DrillPlanError> {
        for (at, step) in self.steps.iter().enumerate() {
            let tries: Vec<_> = spec
                .instances
                .iter()
                .map(|one| step.target_instance(spec, &one.name, &one.name))
                .collect();
            let longest = tries
                .iter()
                .filter_map(|it| it.as_ref().err())
                .max_by_key(|why| why.recorded().len());
            if let Some(why) = longest.filter(|_| tries.iter().all(Result::is_err)) {
                return Err((
                    format!("steps[{at}]"),
                    why.clone(),
                    reason!(fix_see_service, service = spec.name),
                ));
            }
        }
        Ok(())
    }
}

impl DrillStep {
    /// Returns the instance that the step acts on while `primary` is the primary. `home` was the
    /// primary when the drill began.
    ///
    /// # Errors
    /// Returns the reason if no instance qualifies.
    pub fn target_instance(
        &self,
        spec: &ServiceSpec,
        primary: &InstanceName,
        home: &InstanceName,
    ) -> Result<InstanceName, Reason> {
        let protected = |to: InstanceName, unprotected: bool| {
            if spec.policy.mode == ReplicationMode::Quorum
                && spec.sync_candidates(&to).next().is_none()
                && !unprotected
            {
                return Err(reason!(destination_unprotected, instance = to));
            }
            Ok(to)
        };
        match self {
            Self::Switchover { to, unprotected } => {
                protected(to.choose(spec, primary, |_| true)?, *unprotected)
            }
            Self::Lose { extent, unprotected, .. } => {
                let area = extent.zone_or_region_of(spec, primary)?;
                let left = spec
                    .instances
                    .iter()
                    .filter(|it| spec.can_be_primary(it) && !area.contains(&it.locality));
                let best = left.max_by_key(|one| {
                    let rank = Reverse(spec.policy.placement.region_rank(&one.locality.region));
                    (
                        spec.is_same_region(primary, &one.name),
                        rank,
                        one.priority,
                        Reverse(&one.name),
                    )
                });
                protected(
                    best.ok_or_else(|| reason!(no_standby_outside, area))?.name.clone(),
                    *unprotected,
                )
            }
            Self::Strike { fault: DrillFault::CutReplication { .. }, instance } => {
                let is_meant = |name: &InstanceName| instance.as_ref().is_none_or(|it| it == name);
                let names = spec.instances.iter().map(|one| &one.name);
                let standbys = names.filter(|name| *name != primary && is_meant(name));
                let farthest =
                    standbys.max_by_key(|name| (!spec.is_same_region(primary, name), *name));
                farthest.cloned().ok_or(reason!(no_such_standby))
            }
            Self::Home => Ok(home.clone()),
            Self::Stay { .. } | Self::Restore { .. } | Self::Strike { instance: None, .. } => {
                Ok(primary.clone())
            }
            Self::Strike { instance: Some(name), .. } => {
                spec.instance(name).map(|_| name.clone()).ok_or_else(|| reason!(not_declared, name))
            }
        }
    }
}
