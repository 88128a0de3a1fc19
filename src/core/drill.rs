//! The plan of a drill, and what its probe measures (docs/drills.md).

use std::cmp::Reverse;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::calendar::When;
use crate::id::{InstanceName, ServiceName};
use crate::limits::{MAX_DRILL_STEPS, MAX_NAME_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::spec::{InstanceSpec, Mode, ServiceSpec};
use crate::state::moves::Area;
use crate::state::version::{CUTOVERS_LEVEL, DRILLS_LEVEL, RECOVERY_LEVEL};
use crate::time::WallMs;

/// The longest cut. No order reaches an agent that is cut off, so a cut cannot be ended early.
pub const MAX_CUT_SECONDS: u32 = 120;
/// How long approvers have in a drill that names no time. The service takes no writes meanwhile.
pub const USUAL_ANSWER_SECONDS: u32 = 120;
/// The most time that a drill may give them.
const MAX_ANSWER_SECONDS: u32 = 600;
/// The longest time of all stays together: the probe remembers each of its rows.
const MAX_STAY_MS: u64 = 6 * 3_600_000;

/// Where a switchover goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Destination {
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

impl Destination {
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
            Self::Near => spec.is_near(primary, &one.name),
            Self::Instance(name) => one.name == *name,
            Self::Region(region) => one.locality.region == *region,
        };
        let could =
            |one: &&InstanceSpec| one.name != *primary && spec.may_lead(one) && is_ready(one);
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
pub enum Fault {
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
pub enum Extent {
    /// Its zone.
    #[n(0)]
    Zone,
    /// Its region.
    #[n(1)]
    Region,
}

impl Extent {
    /// The area of this primary.
    ///
    /// # Errors
    /// The declaration does not name it.
    pub fn around(self, spec: &ServiceSpec, primary: &InstanceName) -> Result<Area, Reason> {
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
pub enum Step {
    /// A planned change of the primary.
    #[n(0)]
    Switchover {
        /// Where to.
        #[n(0)]
        to: Destination,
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
        fault: Fault,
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
        extent: Extent,
        /// The time that approvers have, if a failover there would need them.
        #[n(1)]
        answer_seconds: u32,
        /// It may go to an instance whose commits would wait for no standby.
        #[n(2)]
        unprotected: bool,
    },
}

impl Step {
    /// How long it takes at least.
    pub fn least_ms(&self) -> u64 {
        match self {
            Self::Stay { seconds }
            | Self::Strike {
                fault: Fault::Cut { seconds } | Fault::CutReplication { seconds },
                ..
            } => u64::from(*seconds) * 1_000,
            _ => 0,
        }
    }
}

impl Step {
    /// The step as a code with fields.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Switchover { to: Destination::Near, .. } => reason!(step_switchover_near),
            Self::Switchover { to: Destination::Instance(to), .. } => reason!(step_switchover, to),
            Self::Switchover { to: Destination::Region(region), .. } => {
                reason!(step_switchover_to_region, region)
            }
            Self::Stay { seconds } => reason!(step_stay, seconds),
            Self::Home => reason!(step_home),
            Self::Restore { recipe } => reason!(step_restore, recipe),
            Self::Lose { extent: Extent::Zone, .. } => reason!(step_lose_zone),
            Self::Lose { extent: Extent::Region, .. } => reason!(step_lose_region),
            Self::Strike { fault, instance } => {
                let usual = match fault {
                    Fault::CutReplication { .. } => reason!(a_standby),
                    _ => reason!(the_primary),
                };
                let instance = instance.as_ref().map_or(usual, |it| it.as_str().into());
                match fault {
                    Fault::Kill => reason!(step_kill, instance),
                    Fault::Cut { seconds } => reason!(step_cut, instance, seconds),
                    Fault::CutReplication { seconds } => {
                        reason!(step_cut_replication, instance, seconds)
                    }
                }
            }
        }
    }
}

fields_as_reason!(Step);

/// What a recovery has to meet; `None`: anything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Targets {
    /// The longest time without a write.
    #[n(0)]
    pub rto_ms: Option<u64>,
    /// The longest time whose acknowledged writes are lost.
    #[n(1)]
    pub rpo_ms: Option<u64>,
}

impl Targets {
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
pub struct Guards {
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

impl Guards {
    /// The limits of a plan that names none.
    pub const USUAL: Self = Self { lag_ms: 2_000, probe_errors_percent: 20, probe_gap_ms: 15_000 };

    /// Each value with its name.
    pub fn named(self) -> [(&'static str, u64); 3] {
        [
            ("lag_ms", self.lag_ms),
            ("probe_errors_percent", self.probe_errors_percent),
            ("probe_gap_ms", self.probe_gap_ms),
        ]
    }

    /// The first of these limits that `worst` passes.
    pub fn red(self, worst: Self) -> Option<Reason> {
        let ((name, limit), (_, value)) =
            self.named().into_iter().zip(worst.named()).find(|(limit, value)| value.1 > limit.1)?;
        Some(reason!(guard_red, name, value, limit))
    }
}

/// What a probe has seen since the drill began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Measured {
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
    pub lost: Option<Lost>,
}

/// Acknowledged rows that are gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Lost {
    /// How many.
    #[n(0)]
    pub row_count: u64,
    /// The longest time whose rows are all gone: the RPO.
    #[n(1)]
    pub span_ms: u64,
}

/// A drill as people write it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Plan {
    /// Its name. A name runs once in each opening of its window.
    #[n(0)]
    pub name: String,
    /// The service.
    #[n(1)]
    pub service: ServiceName,
    /// When steps may begin; `None`: at any time.
    #[n(2)]
    pub window: Option<When>,
    /// What it has to meet. The tier of the service fills in what is missing.
    #[n(3)]
    pub targets: Targets,
    /// What ends it early.
    #[n(4)]
    pub guards: Guards,
    /// The steps. The way home follows them in any case.
    #[n(5)]
    pub steps: Vec<Step>,
}

/// A field, what is wrong with it, and the fix.
pub type Mistake = (String, Reason, Reason);

impl Plan {
    /// Whether it restores a backup. Such a plan has no other step.
    pub fn is_restore(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::Restore { .. }))
    }

    /// The feature level that its steps need.
    pub fn level(&self) -> u32 {
        let level = |step: &Step| match step {
            Step::Lose { .. } | Step::Strike { fault: Fault::CutReplication { .. }, .. } => {
                RECOVERY_LEVEL
            }
            Step::Restore { .. } => CUTOVERS_LEVEL,
            _ => DRILLS_LEVEL,
        };
        self.steps.iter().map(level).fold(DRILLS_LEVEL, u32::max)
    }

    /// How long it takes at least.
    pub fn least_ms(&self) -> u64 {
        self.steps.iter().map(Step::least_ms).sum()
    }

    /// Checks what can be checked without a cluster.
    ///
    /// # Errors
    /// The first mistake.
    pub fn check(&self, now: WallMs) -> Result<(), Mistake> {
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
        if self.steps.iter().all(|step| matches!(step, Step::Home | Step::Stay { .. })) {
            return wrong("steps", reason!(steps_rehearse_nothing), reason!(fix_add_step));
        }
        let is_named = |recipe: &str| (1..=MAX_NAME_BYTES).contains(&recipe.len());
        let is_alone = matches!(&self.steps[..], [Step::Restore { recipe }] if is_named(recipe));
        if self.is_restore() && !is_alone {
            return wrong("steps", reason!(restore_not_alone), reason!(fix_split));
        }
        if self.least_ms() > MAX_STAY_MS {
            return wrong("steps", reason!(steps_too_long), reason!(fix_shorter_stay));
        }
        if self.guards.probe_errors_percent > 100 {
            return wrong(
                "guards.probe_errors_percent",
                reason!(above_100),
                reason!(fix_zero_to_100),
            );
        }
        let waits_long = |step: &Step| match step {
            Step::Lose { answer_seconds, .. } => !(1..=MAX_ANSWER_SECONDS).contains(answer_seconds),
            _ => false,
        };
        if let Some(at) = self.steps.iter().position(waits_long) {
            let fix = reason!(fix_one_to, most = MAX_ANSWER_SECONDS);
            return wrong(
                &format!("steps[{at}].answer_seconds"),
                reason!(answer_time_too_long),
                fix,
            );
        }
        let is_long = |step: &Step| match step {
            Step::Strike {
                fault: Fault::Cut { seconds } | Fault::CutReplication { seconds },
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
    pub fn fits(&self, spec: &ServiceSpec) -> Result<(), Mistake> {
        for (at, step) in self.steps.iter().enumerate() {
            let tries: Vec<_> =
                spec.instances.iter().map(|one| step.aim(spec, &one.name, &one.name)).collect();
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

impl Step {
    /// The instance that it acts on while `primary` has the role.
    ///
    /// # Errors
    /// Why there is none.
    pub fn aim(
        &self,
        spec: &ServiceSpec,
        primary: &InstanceName,
        home: &InstanceName,
    ) -> Result<InstanceName, Reason> {
        let protected = |to: InstanceName, unprotected: bool| {
            if spec.policy.mode == Mode::Quorum && spec.peers(&to).next().is_none() && !unprotected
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
                let area = extent.around(spec, primary)?;
                let left = spec
                    .instances
                    .iter()
                    .filter(|it| spec.may_lead(it) && !area.holds(&it.locality));
                let best = left.max_by_key(|one| {
                    let rank = Reverse(spec.policy.placement.rank(&one.locality.region));
                    (spec.is_near(primary, &one.name), rank, one.priority, Reverse(&one.name))
                });
                protected(
                    best.ok_or_else(|| reason!(no_standby_outside, area))?.name.clone(),
                    *unprotected,
                )
            }
            Self::Strike { fault: Fault::CutReplication { .. }, instance } => {
                let is_meant = |name: &InstanceName| instance.as_ref().is_none_or(|it| it == name);
                let names = spec.instances.iter().map(|one| &one.name);
                let standbys = names.filter(|name| *name != primary && is_meant(name));
                let farthest = standbys.max_by_key(|name| (!spec.is_near(primary, name), *name));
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
