//! Chooses the operator's next step for one service, as a pure function of the observed state.
//!
//! No step promotes an instance without a safety proof or an approval. A serving instance is
//! stopped only while the remaining instances are healthy. A primary is stopped only after a
//! switchover, unless it is the only instance.

mod availability;
mod source;
mod upgrade;

use regent_core::role::condition::ConditionKind;
use regent_core::spec::{ReplicationMode, SyncStandbyScope};
use regent_core::timing::RaftTimingProfile;
use regent_rpc::convert::string_enums::InstanceState::{Quarantined, Runs, Silent};
use regent_rpc::convert::string_enums::ServerRunState;
use regent_rpc::pb::v1::begin_cutover_request::{Depth, Goal};

pub use self::availability::{min_available_standbys, pod_must_run, standbys_required_by_policy};
pub use self::source::is_source_removed_early;
use super::advice::describe_problem;
use super::declaration;
use super::facts::{ObservedInstance, ReportedServiceState, describe_cutover};
use super::record::{InstanceBuild, RetireReason, ServiceRecord};
use super::resource::Spec;

/// The first of four reasons for which the operator pauses automatic failover. The operator itself
/// ends only pauses with the reasons `PAUSE_UNTIL_ARMED`, `PAUSE_WHILE_DELETED` and
/// `PAUSE_WHILE_STOPPED`.
pub const PAUSE_UNTIL_ARMED: &str = "lease mode waits until each instance is armed";
pub const PAUSE_WHILE_DELETED: &str = "the resource Postgres is deleted";
pub const PAUSE_WHILE_STOPPED: &str = "spec.stopped is set";
pub const PAUSE_AFTER_VOLUME_RESTORE: &str = "the volumes are restored, and the nodes are new. \
    The loss is unknown: commits after the copy are missing";
/// Reason of the status condition set when volumes were restored from copies and a person must
/// accept the unknown data loss.
pub const DATA_LOSS_UNKNOWN_REASON: &str = "LossUnknown";
/// Text that identifies the operator's approval request for promoting an instance whose volume is a
/// restored copy.
pub const RESTORED_VOLUMES_MARKER: &str = "have come back under new claims";
/// Seconds to wait before acting on a quarantined instance. An instance with an empty volume leaves
/// quarantine automatically once the set of synchronous standbys has changed.
const QUARANTINE_GRACE_S: u64 = 15;
/// Seconds after which an instance that is down or not reporting is treated as failed rather than
/// restarting.
const RESTART_GRACE_S: u64 = 60;

pub struct PlanInput<'a> {
    /// The spec of the `Postgres` resource, or `None` if it was rejected as invalid.
    pub spec: Option<&'a Spec>,
    pub record: &'a ServiceRecord,
    /// The PostgreSQL major version that an agent currently reports, if any.
    pub major: Option<u32>,
    pub now_ms: u64,
    pub instances: &'a [ObservedInstance],
    pub nodes: &'a ReportedServiceState,
    /// Desired number of instances. `None` keeps the current number, because the spec has not been
    /// accepted.
    pub desired_count: Option<usize>,
    /// True shortly after a new declaration, a restart or an agent upgrade, when the agents'
    /// reports may still be stale.
    pub is_settling: bool,
    /// True while a drain of a Kubernetes node is still moving coordinator or router pods.
    pub awaits_evictions: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum PlanStep {
    Add,
    Retire(Vec<String>, RetireReason),
    /// Deletes the Kubernetes objects of a retired instance that is no longer in the service's
    /// declaration.
    Forget(String),
    /// Assigns the record's target build (images and pod settings) to the named instance.
    Assign(String),
    ReplacePod(String),
    UpgradeAgent(String),
    Switchover {
        to: String,
        reason: String,
    },
    Restart {
        instances: Vec<String>,
        reason: String,
    },
    Cutover {
        goal: Goal,
        depth: Depth,
        reason: String,
    },
    AbortCutover(u64),
    TakeOver {
        prepare: bool,
    },
    /// Requests approval to promote a quarantined instance. The string is the reason shown to
    /// approvers.
    AskForRecovery(String),
    Pause(&'static str),
    Resume,
}

#[derive(Clone, Debug, PartialEq)]
pub enum PlanItem {
    Do(PlanStep),
    Wait(String),
    /// Progress needs a person to act. Holds the reason and the message of the status condition.
    Stall(&'static str, String),
    /// A changed field cannot be applied to an existing object. This is reported, but blocks
    /// nothing.
    Unapplied(String),
}

/// Returns everything that remains to be done or waited for, most urgent first. The caller executes
/// the first step. An empty list means that the service is in its desired state.
pub fn plan(facts: &PlanInput<'_>) -> Vec<PlanItem> {
    let rollout = facts.plan_rollout();
    // A rollout makes a restart unnecessary, because new pods start with the new settings.
    let restart = facts.plan_restart().filter(|_| rollout.is_none());
    let concerns = [
        facts.check_spec_problems(),
        facts.plan_pause(),
        facts.check_weak_fencing(),
        facts.plan_open_cutover(),
        facts.plan_recovery(),
        facts.plan_drain(),
        facts.plan_volume_replacement(),
        facts.plan_retired_cleanup(),
        facts.plan_scaling(),
        rollout,
        restart,
        facts.plan_source(),
        facts.check_refused_takeover(),
        facts.plan_upgrade(),
        facts.check_requested_backup(),
        facts.check_failing_instances(),
        facts
            .instances
            .iter()
            .find(|it| it.awaits_sidecar())
            .map(|it| PlanItem::Wait(it.describe())),
        facts.disruption_blocker(&[]).map(PlanItem::Wait),
    ];
    concerns.into_iter().flatten().collect()
}

impl PlanInput<'_> {
    fn primary(&self) -> Option<&ObservedInstance> {
        self.instances.iter().find(|it| it.is_primary)
    }

    fn standbys(&self) -> impl Iterator<Item = &ObservedInstance> {
        self.instances.iter().filter(|it| !it.is_primary)
    }

    fn is_lease_mode(&self) -> bool {
        self.nodes.spec().is_some_and(|it| it.policy.mode == ReplicationMode::Lease)
    }

    fn build(&self, of: &ObservedInstance) -> &InstanceBuild {
        let member = self.record.members.iter().find(|it| it.name == of.name);
        member.map_or(&self.record.target, |it| &it.build)
    }

    /// Returns the operation, cutover or pause because of which the operator must not start
    /// anything now, if any.
    fn busy_reason(&self) -> Option<String> {
        let pause = self.nodes.role.paused.as_ref();
        let operation = self
            .nodes
            .operation_in_progress()
            .map(|it| format!("{} {} is in progress", it.kind, it.id));
        let operation = operation.or(self.nodes.cutover_in_progress().map(describe_cutover));
        operation.or(pause.map(|it| format!("{} has paused the service: {}", it.by, it.reason)))
    }

    /// Returns the reason why no instance may be disrupted now, or `None` if the service is stable.
    /// The instances in `except` need not be healthy.
    fn disruption_blocker(&self, except: &[String]) -> Option<String> {
        let mut others = self.instances.iter().filter(|it| !except.contains(&it.name));
        if let Some(why) = self
            .busy_reason()
            .or(others.clone().find(|it| !it.is_healthy()).map(ObservedInstance::describe))
        {
            return Some(why);
        }
        if !self.nodes.accepts_writes() && !self.nodes.follows_external_primary() {
            return Some(format!(
                "the service is not known to accept writes: {}",
                self.nodes.describe_first_problem()
            ));
        }
        if let Some(work) = self.nodes.work.as_ref().filter(|it| it.end.is_empty()) {
            return Some(format!("operation {} is in progress: {}", work.id, work.reason));
        }
        let (spec, settings) = self.nodes.declared.as_ref()?;
        let is_exempt = |it: &ObservedInstance| {
            settings.never_sync_instances().iter().any(|name| name.as_str() == it.name)
        };
        let lacks_member = spec.policy.placement.sync_scope != SyncStandbyScope::Region
            && others.any(|it| !it.is_primary && !it.is_sync && !is_exempt(it));
        if !self.is_lease_mode()
            && !self.nodes.follows_external_primary()
            && (lacks_member || !self.nodes.role.covered)
        {
            return Some("the set of synchronous standbys is changing".to_owned());
        }
        self.is_settling.then(|| "waiting for the agents' reports".to_owned())
    }

    /// True if every pod runs the build that the resource specifies and no restart is pending.
    pub(super) fn is_rolled_out(&self) -> bool {
        let ServiceRecord { target, is_started, .. } = self.record;
        self.spec.is_some_and(|it| target.updated_from_spec(it, *is_started) == *target)
            && self.plan_rollout().is_none()
            && self.plan_restart().is_none()
    }

    /// Returns `next` if the service is stable, and otherwise a wait with the reason.
    pub(super) fn when_stable(&self, except: &[String], next: PlanItem) -> PlanItem {
        self.disruption_blocker(except).map_or(next, PlanItem::Wait)
    }

    /// Returns `next` if the service is stable and the coordinators consider it safe to stop the
    /// instance, and otherwise a wait with the reason.
    fn when_safe_to_stop(&self, one: &ObservedInstance, next: PlanItem) -> PlanItem {
        let needed = self.nodes.stop_blocker(&one.name).map(|why| PlanItem::Wait(why.to_owned()));
        self.when_stable(&[], needed.unwrap_or(next))
    }

    /// Pauses or resumes automatic failover. A new service in lease mode stays paused until every
    /// instance can be fenced reliably, because the first promotion fixes the mode. A service on
    /// restored volumes stays paused until a person accepts the loss.
    fn plan_pause(&self) -> Option<PlanItem> {
        let must_wait = self.is_lease_mode()
            && !self.nodes.is_established
            && self.instances.iter().any(|it| it.is_armed != Some(true));
        // After the pods are recreated, wait for all agents before resuming. Otherwise a primary
        // whose pod is merely slow would be failed over.
        let is_back = self
            .instances
            .iter()
            .all(|it| !it.has_state(Silent) || it.state_age_s >= RESTART_GRACE_S);
        let is_restored = self.record.is_started
            && !self.nodes.is_established
            && self.instances.iter().any(|it| it.has_new_claim);
        match self.nodes.pause_reason() {
            None if is_restored => {
                self.nodes.spec().map(|_| PlanItem::Do(PlanStep::Pause(PAUSE_AFTER_VOLUME_RESTORE)))
            }
            None if must_wait => Some(PlanItem::Do(PlanStep::Pause(PAUSE_UNTIL_ARMED))),
            Some(PAUSE_AFTER_VOLUME_RESTORE) => {
                let fix = "make sure that the database that the volumes were copied from is not \
                    running anywhere, then accept the loss with `regent resume";
                let message =
                    format!("{PAUSE_AFTER_VOLUME_RESTORE}; {fix} {}`", self.nodes.role.service);
                Some(PlanItem::Stall(DATA_LOSS_UNKNOWN_REASON, message))
            }
            Some(PAUSE_UNTIL_ARMED | PAUSE_WHILE_DELETED | PAUSE_WHILE_STOPPED)
                if !must_wait && is_back =>
            {
                Some(PlanItem::Do(PlanStep::Resume))
            }
            _ => None,
        }
    }

    /// Reports a health problem that only a change of the `Postgres` resource can fix, such as a
    /// full disk.
    fn check_spec_problems(&self) -> Option<PlanItem> {
        let stalls = [("disk_full", "VolumeFull"), ("catalog_differs", "CatalogRefused")];
        let stall = |(code, reason)| {
            Some(PlanItem::Stall(reason, describe_problem(self.nodes.problem_with_code(code)?)))
        };
        stalls.into_iter().find_map(stall)
    }

    fn check_requested_backup(&self) -> Option<PlanItem> {
        let at = u64::try_from(self.spec?.backup.as_ref()?.requested_ms()?).ok()?;
        let newest = self.nodes.health.restorable.as_ref().and_then(|it| it.newest_backup_ms);
        let why = "the backup requested by spec.backup.requestedAt has not finished";
        (self.nodes.is_established && at <= self.now_ms && newest.is_none_or(|it| it <= at))
            .then(|| PlanItem::Wait(why.to_owned()))
    }

    fn check_weak_fencing(&self) -> Option<PlanItem> {
        let why = self
            .instances
            .iter()
            .find_map(ObservedInstance::weak_fencing_reason)
            .filter(|_| self.is_lease_mode())?;
        let fix = if self.nodes.is_established {
            "until you fix that, a failover away from that instance needs an approval"
        } else {
            "use quorum mode"
        };
        let message = format!(
            "spec.policy.mode: lease mode needs instances that are armed (reliably fenced), but \
             {why}; {fix}"
        );
        Some(PlanItem::Stall("WeakInstances", message))
    }

    /// Plans a switchover to a healthy standby in the primary's region that is not being drained.
    /// Without such a standby, stalls with the reason `stall`.
    fn plan_switchover(
        &self,
        primary: &ObservedInstance,
        stall: &'static str,
        reason: String,
    ) -> PlanItem {
        let spec = self.nodes.spec();
        let region = declaration::instance_spec(primary, spec).map(|it| it.locality.region);
        let rank = |it: &ObservedInstance| {
            let declared = declaration::instance_spec(it, spec)?;
            let fits = spec?.can_be_primary(&declared)
                && Some(&declared.locality.region) == region.as_ref();
            let stays = it.is_healthy() && !it.is_drained && !it.lacks_claim;
            (fits && stays && it.condition(ConditionKind::ApplicationRefused).is_none())
                .then_some((it.is_sync, declared.priority))
        };
        match self.standbys().filter_map(|it| Some((rank(it)?, &it.name))).max() {
            Some((_, to)) => PlanItem::Do(PlanStep::Switchover { to: to.clone(), reason }),
            None => PlanItem::Stall(
                stall,
                format!(
                    "{reason}, but no standby in its region can take over; repair a standby or \
                     uncordon its Kubernetes node"
                ),
            ),
        }
    }

    fn plan_drain(&self) -> Option<PlanItem> {
        let primary = self.primary().filter(|it| it.is_serving() && self.instances.len() > 1)?;
        if primary.is_drained {
            let reason = format!("the worker of the primary {} is being drained", primary.name);
            let evictions =
                || format!("{reason}; the switchover will start after the other evictions");
            let wait = self.busy_reason().or(self.awaits_evictions.then(evictions));
            return Some(wait.map_or_else(
                || self.plan_switchover(primary, "DrainBlocked", reason),
                PlanItem::Wait,
            ));
        }
        let drained = self.standbys().find(|it| it.is_drained && it.is_healthy())?;
        let healthy_count = self.standbys().filter(|it| it.is_healthy()).count();
        let message = format!(
            "the Kubernetes node of {} is being drained, but the service needs this standby; \
             repair another standby, raise spec.instances, or set spec.policy.on_too_few_sync to \
             degrade, which allows commits without a standby",
            drained.name
        );
        (healthy_count <= standbys_required_by_policy(self.nodes))
            .then_some(PlanItem::Stall("DrainBlocked", message))
    }

    /// Requests approval to start a service whose volumes are all restored copies. The request is
    /// not repeated after someone aborts it.
    fn plan_recovery(&self) -> Option<PlanItem> {
        let is_old = |it: &ObservedInstance| {
            it.has_state(Quarantined) && it.state_age_s >= QUARANTINE_GRACE_S
        };
        let epoch = self.nodes.role.epoch?.revision;
        let reason = format!("all volumes of epoch {epoch} {RESTORED_VOLUMES_MARKER}");
        let has_asked = self.nodes.operation.as_ref().is_some_and(|it| it.reason.contains(&reason));
        let are_copies = self.instances.iter().all(|it| is_old(it) && it.has_new_claim);
        (are_copies && !has_asked && self.nodes.role.paused.is_none())
            .then_some(PlanItem::Do(PlanStep::AskForRecovery(reason)))
    }

    /// Retires an instance whose volume was lost or restored, so that a new instance replaces it.
    /// For a service that has its own data, this happens only while another instance is the running
    /// primary.
    fn plan_volume_replacement(&self) -> Option<PlanItem> {
        let is_old = |it: &ObservedInstance| {
            it.has_state(Quarantined) && it.state_age_s >= QUARANTINE_GRACE_S
        };
        let all = self.instances.iter().filter(|it| it.lacks_claim || is_old(it));
        let lost = all.min_by_key(|it| (it.is_primary, it.is_serving()))?;
        let cause =
            if lost.lacks_claim { RetireReason::ClaimDeleted } else { RetireReason::Quarantined };
        let retire = PlanItem::Do(PlanStep::Retire(vec![lost.name.clone()], cause));
        Some(
            if !self.nodes.has_data() && !self.nodes.is_established
                || self.nodes.follows_external_primary()
            {
                retire
            } else if !self.primary().is_some_and(ObservedInstance::is_serving) {
                let fix = "no primary is running, so the operator keeps all volumes; see `regent \
                explain`";
                PlanItem::Stall("VolumeLost", format!("{}, and {fix}", lost.describe()))
            } else if !lost.is_serving() {
                self.busy_reason().map_or(retire, PlanItem::Wait)
            } else if self.instances.len()
                < self.record.members.len().max(self.desired_count.unwrap_or(0))
            {
                PlanItem::Wait("another instance is being replaced".to_owned())
            } else if lost.is_primary {
                self.when_safe_to_stop(
                    lost,
                    self.plan_switchover(lost, "VolumeLost", lost.describe()),
                )
            } else {
                self.when_safe_to_stop(lost, retire)
            },
        )
    }

    fn plan_retired_cleanup(&self) -> Option<PlanItem> {
        let name = &self.record.members.iter().find(|it| it.retired.is_some())?.name;
        Some(match self.nodes.address(name) {
            _ if self.nodes.role.holder == *name => PlanItem::Stall(
                "RetiredPrimary",
                format!(
                    "{name} became the primary while it was being removed; run `regent switchover`"
                ),
            ),
            Some(_) => PlanItem::Wait(format!(
                "{name} is being removed, but is still in the service's declaration"
            )),
            None => PlanItem::Do(PlanStep::Forget(name.clone())),
        })
    }

    fn plan_scaling(&self) -> Option<PlanItem> {
        let count = self.desired_count.filter(|it| *it != self.instances.len())?;
        if count > self.instances.len() {
            return Some(PlanItem::Do(PlanStep::Add));
        }
        let (mut kept, mut surplus): (Vec<&ObservedInstance>, Vec<_>) =
            (Vec::new(), self.instances.iter().collect());
        let zone = |it: &ObservedInstance| it.locality.clone().map(|it| (it.region, it.zone));
        while kept.len() < count {
            let (at, _) = surplus.iter().enumerate().min_by_key(|(_, it)| {
                let neighbour_count = kept.iter().filter(|other| zone(other) == zone(it)).count();
                (
                    !it.is_primary,
                    !it.is_healthy(),
                    it.locality.is_none(),
                    it.lacks_claim,
                    it.is_drained,
                    neighbour_count,
                )
            })?;
            kept.push(surplus.remove(at));
        }
        let names: Vec<_> = surplus.iter().map(|it| it.name.clone()).collect();
        let retire = PlanItem::Do(PlanStep::Retire(names.clone(), RetireReason::Surplus));
        let has_no_data = self.record.major.is_none() && !self.nodes.is_established;
        let Some(stored) = self.nodes.declared.as_ref().filter(|_| !has_no_data) else {
            return has_no_data.then_some(retire);
        };
        let kept =
            kept.iter().filter_map(|it| declaration::instance_spec(it, Some(&stored.0))).collect();
        Some(
            match declaration::with_instances(stored, kept, self.nodes)
                .0
                .validate(&RaftTimingProfile::FAST)
                .first()
            {
                Some(problem) => PlanItem::Stall(
                    "InvalidSpec",
                    format!("spec.instances: {count} is not possible: {problem}"),
                ),
                None => self.when_stable(&names, retire),
            },
        )
    }

    /// Plans the next step in replacing outdated pods and agents, one instance at a time and the
    /// primary last.
    fn plan_rollout(&self) -> Option<PlanItem> {
        let target = &self.record.target;
        let inputs = target.pod.digest();
        let is_current = |it: &ObservedInstance| {
            self.build(it) == target
                && it.pod.as_ref().is_none_or(|pod| {
                    pod.is_deleted
                        || pod.inputs_digest == inputs && pod.regent_image == target.regent_image
                })
        };
        let is_stuck = |it: &ObservedInstance| {
            // A primary that does not report may still be accepting writes, so it does not count as
            // down.
            let is_down = it.has_state(Runs(ServerRunState::Down))
                || !it.is_primary
                    && (it.has_state(Silent) || it.has_state(Runs(ServerRunState::Standby)));
            !it.is_serving()
                && (it.pod_failure().is_some()
                    || (is_down || it.pod.is_none()) && it.state_age_s >= RESTART_GRACE_S)
        };
        let outdated = self.instances.iter().filter(|it| !is_current(it));
        let one = outdated.min_by_key(|it| {
            (!is_stuck(it), it.is_primary, it.is_healthy(), self.build(it) != target)
        })?;
        let has_readers = self.nodes.follows_external_primary()
            && self.instances.iter().any(ObservedInstance::is_serving);
        let is_new = !self.nodes.is_established && !has_readers;
        let needs_pod =
            is_new || is_stuck(one) || one.pod.as_ref().is_none_or(|it| it.inputs_digest != inputs);
        let step = if self.build(one) != target {
            PlanItem::Do(PlanStep::Assign(one.name.clone()))
        } else if one.stateful_set_digest != inputs {
            PlanItem::Wait(format!("the StatefulSet of {} is not updated yet", one.name))
        } else if needs_pod {
            PlanItem::Do(PlanStep::ReplacePod(one.name.clone()))
        } else {
            PlanItem::Do(PlanStep::UpgradeAgent(one.name.clone()))
        };
        // The new build may repair a stuck instance, so apply it at once, unless it has already
        // failed on another instance.
        let has_failed = self.instances.iter().any(|it| is_current(it) && it.has_state(Silent));
        // A failing sidecar blocks the rollout of the build that introduced it, but not the rollout
        // of a later build.
        let awaited = self.instances.iter().find(|it| is_current(it) && it.awaits_sidecar());
        Some(if is_new || is_stuck(one) && !has_failed {
            step
        } else if let Some(it) = awaited {
            PlanItem::Wait(it.describe())
        } else if !needs_pod {
            self.when_stable(std::slice::from_ref(&one.name), step)
        } else if one.is_primary && self.instances.len() > 1 {
            let reason = format!("the primary {} needs a new pod", one.name);
            self.when_safe_to_stop(one, self.plan_switchover(one, "NoCandidate", reason))
        } else {
            self.when_safe_to_stop(one, step)
        })
    }

    /// Plans at most one rolling restart for each revision of the declaration. The coordinators
    /// choose the order.
    ///
    /// When a setting such as `max_connections` is lowered, the primary restarts before its
    /// standbys. One standby therefore tests the settings first, in case they prevent PostgreSQL
    /// from starting.
    fn plan_restart(&self) -> Option<PlanItem> {
        // A standby of an external primary keeps that primary's higher value until the takeover, so
        // a restart would not help.
        let is_pending = |it: &ObservedInstance| {
            it.condition(ConditionKind::RestartPending).is_some()
                && !(it.restart_lowers_setting && self.nodes.follows_external_primary())
        };
        let first = &self.instances.iter().find(|it| is_pending(it))?.name;
        let settings = format!("the settings of revision {}", self.nodes.revision);
        let (reason, trial) =
            (format!("{settings} need a restart"), format!("a standby tries {settings}"));
        let work = |reason: &str| self.nodes.work.as_ref().filter(|it| it.reason == reason);
        let lowers = self.primary().is_some_and(|it| it.restart_lowers_setting);
        let untried = self.standbys().next().filter(|_| lowers && work(&trial).is_none());
        let next = if work(&trial).is_some_and(|it| it.done.is_empty()) {
            let fix = "revert the change, or run `regent restart` with the name of one standby";
            let message = format!(
                "{first} needs a restart, but no standby has tested {settings} by \
                    restarting first; {fix}"
            );
            PlanItem::Stall("RestartPending", message)
        } else if work(&reason).is_some() {
            PlanItem::Stall(
                "RestartPending",
                format!("{first} needs another restart; run `regent restart`"),
            )
        } else if let Some(standby) = untried {
            PlanItem::Do(PlanStep::Restart { instances: vec![standby.name.clone()], reason: trial })
        } else {
            // If a setting is lowered, restart all instances: a standby that started before the
            // primary has kept the higher value, and may not report that.
            let due = self.instances.iter().filter(|it| lowers || is_pending(it));
            PlanItem::Do(PlanStep::Restart {
                instances: due.map(|it| it.name.clone()).collect(),
                reason,
            })
        };
        Some(self.when_stable(&[], next))
    }

    fn check_failing_instances(&self) -> Option<PlanItem> {
        let has_new_settings =
            self.instances.iter().any(|it| it.condition(ConditionKind::RestartPending).is_some());
        let suspect = match has_new_settings {
            true => "spec.postgresql.parameters: revert the last change if it caused this. ",
            false => "",
        };
        self.instances.iter().find_map(|it| {
            let stall_on = |kind, reason, field: &str| {
                Some(PlanItem::Stall(
                    reason,
                    format!("{field}{}: {}", it.name, it.condition(kind)?),
                ))
            };
            let is_silent = it.has_state(Silent) && self.nodes.role_instance(&it.name).is_some();
            let is_down =
                !it.is_serving() && (is_silent || it.pod_failure().is_some() || it.pod.is_none());
            let is_failing = (is_down || it.awaits_sidecar()) && it.state_age_s >= RESTART_GRACE_S;
            stall_on(ConditionKind::SettingsDiffer, "Refused", "spec.postgresql: ")
                .or_else(|| stall_on(ConditionKind::StartsFail, "InstanceFails", suspect))
                .or_else(|| is_failing.then(|| PlanItem::Stall("InstanceFails", it.describe())))
        })
    }
}
