//! The plan of a drill, and what its probe measures (docs/drills.md).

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
use crate::state::moves::Area;
use crate::state::version::{CUTOVERS_LEVEL, DISASTER_RECOVERY_LEVEL, DRILLS_LEVEL};
use crate::time::WallMs;

/// The longest cut. No order reaches an agent that is cut off, so a cut cannot be ended early.
pub const MAX_CUT_SECONDS: u32 = 120;
/// How long approvers have in a drill that names no time. The service takes no writes meanwhile.
pub const DEFAULT_APPROVAL_SECONDS: u32 = 120;
/// The most time that a drill may give them.
const MAX_APPROVAL_SECONDS: u32 = 600;
/// The longest time of all stays together: the probe remembers each of its rows.
const MAX_STAY_MS: u64 = 6 * 3_600_000;

/// Where a switchover goes.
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
    /// The standby that it means while `primary` has the role: by priority, then by name.
    ///
    /// # Errors
    /// Why there is none.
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

/// What an agent does to its own instance for a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillFault {
    /// It kills the postmaster.
    #[n(0)]
    Kill,
    /// It leaves the nodes, and renews nothing.
    #[n(1)]
    Cut {
        /// For how long.
        #[n(0)]
        seconds: u32,
    },
    /// A standby stops streaming. An abort or a role change ends that early.
    #[n(2)]
    #[serde(skip)]
    CutReplication {
        /// For how long.
        #[n(0)]
        seconds: u32,
    },
}

/// The part of the primary's place that a drill loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OutageExtent {
    /// Its zone.
    #[n(0)]
    Zone,
    /// Its region.
    #[n(1)]
    Region,
}

impl OutageExtent {
    /// The area of this primary.
    ///
    /// # Errors
    /// The declaration does not name it.
    pub fn area_of(self, spec: &ServiceSpec, primary: &InstanceName) -> Result<Area, Reason> {
        let at = spec.instance(primary).map(|one| one.locality.clone()).unwrap_or_default();
        match self {
            Self::Zone if !at.zone.is_empty() => Ok(Area { region: at.region, zone: at.zone }),
            Self::Region if !at.region.is_empty() => {
                Ok(Area { region: at.region, ..Area::default() })
            }
            _ => Err(reason!(area_unnamed, primary)),
        }
    }
}

/// One step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum DrillStep {
    /// A planned change of the primary.
    #[n(0)]
    Switchover {
        /// Where to.
        #[n(0)]
        to: SwitchoverDestination,
        /// It may go to an instance whose commits would wait for no standby.
        #[n(1)]
        unprotected: bool,
    },
    /// The service stays as it is.
    #[n(1)]
    Stay {
        /// For how long.
        #[n(0)]
        seconds: u32,
    },
    /// A switchover to the instance that was primary at the start.
    #[n(2)]
    Home,
    /// A fault.
    #[n(3)]
    Strike {
        /// Which.
        #[n(0)]
        fault: DrillFault,
        /// Where; `None`: at the primary.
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
    /// A switchover out of the primary's area. The instances there stay down through the stays that follow.
    #[n(5)]
    #[serde(skip)]
    Lose {
        /// The area.
        #[n(0)]
        extent: OutageExtent,
        /// The time that approvers have, if a failover there would need them.
        #[n(1)]
        answer_seconds: u32,
        /// It may go to an instance whose commits would wait for no standby.
        #[n(2)]
        unprotected: bool,
    },
}

impl DrillStep {
    /// How long it takes at least.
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
    /// The step as a code with fields.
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
            Self::Lose { extent: OutageExtent::Zone, .. } => reason!(step_lose_zone),
            Self::Lose { extent: OutageExtent::Region, .. } => reason!(step_lose_region),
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

/// What a recovery has to meet; `None`: anything.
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
    /// What these figures miss. A loss that is not known misses each target.
    pub fn missed_by(self, gap_ms: u64, lost_ms: Option<u64>) -> Vec<Reason> {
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

/// Three values that can end a drill. A plan has the limits, a report the worst values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillGuards {
    /// The replay lag of a standby, outside of role changes.
    #[n(0)]
    pub lag_ms: u64,
    /// The share of a minute in which the probe's writes failed.
    #[n(1)]
    pub probe_errors_percent: u64,
    /// The time between two acknowledged writes of the probe.
    #[n(2)]
    pub probe_gap_ms: u64,
}

impl DrillGuards {
    /// The limits of a plan that names none.
    pub const DEFAULT: Self =
        Self { lag_ms: 2_000, probe_errors_percent: 20, probe_gap_ms: 15_000 };

    /// Each value with its name.
    pub fn named(self) -> [(&'static str, u64); 3] {
        [
            ("lag_ms", self.lag_ms),
            ("probe_errors_percent", self.probe_errors_percent),
            ("probe_gap_ms", self.probe_gap_ms),
        ]
    }

    /// The first of these limits that `worst` passes.
    pub fn first_exceeded(self, worst: Self) -> Option<Reason> {
        let ((name, limit), (_, value)) =
            self.named().into_iter().zip(worst.named()).find(|(limit, value)| value.1 > limit.1)?;
        Some(reason!(guard_red, name, value, limit))
    }
}

/// What a probe has seen since the drill began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillMeasurements {
    /// Rows that were acknowledged.
    #[n(0)]
    pub acked_count: u64,
    /// Writes that failed.
    #[n(1)]
    pub failed_count: u64,
    /// The longest time between two acknowledgements, or since the last one: the RTO.
    #[n(2)]
    pub gap_ms: u64,
    /// As [`Guards::probe_errors_percent`], for the last minute.
    #[n(3)]
    pub errors_percent: u64,
    /// Why the newest write failed; empty: it did not.
    #[n(4)]
    pub error: String,
    /// What is missing in the end; `None`: the probe has not counted.
    #[n(5)]
    pub lost: Option<LostRows>,
}

/// Acknowledged rows that are gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LostRows {
    /// How many.
    #[n(0)]
    pub row_count: u64,
    /// The longest time whose rows are all gone: the RPO.
    #[n(1)]
    pub span_ms: u64,
}

/// A drill as people write it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DrillPlan {
    /// Its name. A name runs once in each opening of its window.
    #[n(0)]
    pub name: String,
    /// The service.
    #[n(1)]
    pub service: ServiceName,
    /// When steps may begin; `None`: at any time.
    #[n(2)]
    pub window: Option<WindowSchedule>,
    /// What it has to meet. The tier of the service fills in what is missing.
    #[n(3)]
    pub targets: RecoveryTargets,
    /// What ends it early.
    #[n(4)]
    pub guards: DrillGuards,
    /// The steps. The way home follows them in any case.
    #[n(5)]
    pub steps: Vec<DrillStep>,
}

/// A field, what is wrong with it, and the fix.
pub type DrillPlanError = (String, Reason, Reason);

impl DrillPlan {
    /// Whether it restores a backup. Such a plan has no other step.
    pub fn is_restore(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, DrillStep::Restore { .. }))
    }

    /// The feature level that its steps need.
    pub fn level(&self) -> u32 {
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

    /// How long it takes at least.
    pub fn min_duration_ms(&self) -> u64 {
        self.steps.iter().map(DrillStep::min_duration_ms).sum()
    }

    /// Checks what can be checked without a cluster.
    ///
    /// # Errors
    /// The first mistake.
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
            } => !(1..=MAX_CUT_SECONDS).contains(seconds),
            _ => false,
        };
        match self.steps.iter().position(is_long) {
            Some(at) => wrong(
                &format!("steps[{at}].seconds"),
                reason!(cut_out_of_range),
                reason!(fix_one_to, most = MAX_CUT_SECONDS),
            ),
            None => Ok(()),
        }
    }

    /// Checks each step against the declaration. A step that could run under some primary is no mistake.
    ///
    /// # Errors
    /// The first mistake.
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
    /// The instance that it acts on while `primary` has the role.
    ///
    /// # Errors
    /// Why there is none.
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
                let area = extent.area_of(spec, primary)?;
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
