//! Builds the instruction that a coordinator sends to an agent. The instruction contains the
//! instance's desired role, and everything else from the replicated state machine that the agent
//! needs to carry it out.
//!
//! The coordinator keeps a copy of one service's rows, updates the copy as changes are applied, and
//! derives each instance's instruction from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::idle_polling::{
    LATE_QUERY_GRACE, PRIMARY_IDLE_INTERVAL, RENEWAL_BATCH_DELAY, STANDBY_IDLE_INTERVAL,
    TICK_INTERVAL,
};
use super::messages::{InstructedSettings, Instruction};
use crate::cutover::CutoverOrder;
use crate::decide::roles::predicted_primary;
use crate::effect::RowChange;
use crate::id::{Epoch, Incarnation, InstanceName, Revision, ServiceName, SessionId};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::site::SiteDirective;
use crate::spec::{OnCoordinatorLoss, ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::cutover::row::CutoverRow;
use crate::state::drills::DrillRow;
use crate::state::extras::ServiceExtras;
use crate::state::maintenance::Maintenance;
use crate::state::role::announcement::is_announced_switchover;
use crate::state::role::relays::RelayTopology;
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::service::DeclaredService;
use crate::state::verification::VerificationList;
use crate::state::version::{
    DISRUPTION_PERMITS_LEVEL, IDLE_POLLING_LEVEL, RELAYS_LEVEL, SERVICE_EXTRAS_LEVEL,
    STANDBY_KEEPALIVE_LEVEL, STRICT_EVIDENCE_LEVEL,
};
use crate::time::{Micros, WallMs};
use crate::timing::{RaftTimingProfile, TtlRequest};
use crate::verify::VerifyInstruction;

/// A copy of those rows of the replicated state machine from which the instructions for one
/// service's agents are built.
#[derive(Clone, Debug, Default)]
pub struct InstructionSourceRows {
    /// The cluster incarnation and the revision up to which these rows are current.
    pub read_at: (Incarnation, Revision),
    /// The service's declaration. `None` if the service does not exist.
    pub service: Option<Arc<DeclaredService>>,
    /// The service's role state: its primary, epoch and instances. `None` if none of its agents has
    /// ever started.
    pub role: Option<Arc<ServiceRole>>,
    /// The cluster's feature level, which determines the features that all coordinators support.
    pub feature_level: u32,
    /// The cluster's timing parameters. `None` only in the default value.
    pub timing: Option<RaftTimingProfile>,
    /// The service's newest operation, such as a failover or a switchover, with its id.
    pub operation: Option<(Revision, Arc<RoleOperation>)>,
    /// The service's PostgreSQL settings, and the maintenance tasks for its instances.
    pub maintenance: Option<Arc<Maintenance>>,
    /// The drill (a rehearsed fault) of this service in which a step most recently began or ended.
    pub drill: Option<Arc<DrillRow>>,
    /// The desired state of the service as one half of an active-active pair. `None` if it belongs
    /// to no pair.
    pub site: Option<SiteDirective>,
    /// The service's newest cutover (a restore or a major upgrade, which replaces all its data).
    pub cutover: Option<Arc<CutoverRow>>,
    /// Additional state of the service, such as the feature levels of its agents and the goals of
    /// its operations.
    pub extras: Option<Arc<ServiceExtras>>,
    /// The newest data verification of the service, and that of its active-active pair.
    pub verifications: VerificationList,
}

impl InstructionSourceRows {
    /// Copies the rows of `service` from `state`.
    pub fn from_state(state: &ReplicatedState, service: &ServiceName) -> Self {
        let role = state.roles().get(service).cloned();
        let newest = role.as_ref().and_then(|role| role.operation);
        let operation = newest.and_then(|id| {
            let row = state.operations().get(&(service.clone(), id))?;
            Some((id, row.clone()))
        });
        Self {
            read_at: (state.incarnation(), state.revision()),
            service: state.services().get(service).cloned(),
            role,
            feature_level: state.cluster_row().feature_level,
            timing: Some(state.cluster_row().timing),
            operation,
            site: state.site_primary_instruction(service),
            cutover: state.cutovers().get(service).cloned(),
            extras: state.extras().get(service).cloned(),
            verifications: state.verifications_of(service),
            maintenance: state.maintenance().get(service).cloned(),
            drill: state
                .drills()
                .values()
                .find(|row| row.is_active() && row.plan.service == *service)
                .cloned(),
        }
    }

    /// Updates the rows with a change that was applied at the incarnation and revision `at`.
    pub fn apply_change(&mut self, at: (Incarnation, Revision), change: &RowChange) {
        self.read_at = at;
        match change {
            RowChange::Service(_, row) => self.service.clone_from(row),
            RowChange::Role(_, row) => self.role.clone_from(row),
            RowChange::Maintenance(_, row) => self.maintenance.clone_from(row),
            RowChange::Cutover(_, row) => self.cutover.clone_from(row),
            RowChange::Extras(_, row) => self.extras.clone_from(row),
            RowChange::Verifications(_, rows) => self.verifications.clone_from(rows),
            RowChange::Drill(_, row) => self.drill = Some(row.clone()),
            RowChange::Operation(_, id, row) => {
                let newest = self.operation.as_ref().map(|(newest, _)| *newest);
                match row {
                    Some(row) if newest <= Some(*id) => self.operation = Some((*id, row.clone())),
                    None if newest == Some(*id) => self.operation = None,
                    Some(_) | None => {}
                }
            }
            RowChange::Pair(..)
            | RowChange::Partition(..)
            | RowChange::Election(..)
            | RowChange::Cluster
            | RowChange::Incarnation => {}
        }
    }
}

/// Builds the instruction for `instance`, whose agent is connected with `session`. Returns `None`
/// if the Raft log has recorded no start of that agent, or if the instance is no longer declared.
pub fn build_instruction(
    rows: &InstructionSourceRows,
    instance: &InstanceName,
    session: SessionId,
) -> Option<Instruction> {
    let service = rows.service.as_ref()?;
    let role = rows.role.as_ref()?;
    let is_declared = service.spec.instances.iter().any(|declared| declared.name == *instance);
    let row = role.instances.get(instance).filter(|_| is_declared)?;
    // Send the lease only to the session that owns it. Renewing another session's lease would be
    // useless, and a lease that has ended must not be renewed.
    let lease = role.lease.as_ref().filter(|lease| lease.session == session);
    let is_primary = role.holder.as_ref() == Some(instance);
    let switchover = rows.operation.as_ref().filter(|(_, row)| is_announced_switchover(row, role));
    let maintenance = rows.maintenance.as_deref();
    let task = maintenance.and_then(|row| row.runnable_task_for(instance, role));
    let settings = instructed_settings(rows, instance);
    let extras = (rows.feature_level >= SERVICE_EXTRAS_LEVEL)
        .then(|| rows.extras.clone().unwrap_or_default());
    let extras = extras.as_deref();
    let (incarnation, _) = rows.read_at;
    let stream_names = extras.map(|extras| extras.stream_names(incarnation, &service.spec, role));
    let permit = maintenance.and_then(|row| row.permit.as_ref());
    let is_permitted = |step| {
        rows.feature_level < DISRUPTION_PERMITS_LEVEL
            || permit.is_some_and(|permit| permit.id == step)
    };
    let drill = rows.drill.as_ref().filter(|_| role.fence.is_none());
    let idle_interval = idle_polling_interval(rows, &service.spec, role, is_primary);
    Some(Instruction {
        cutover: cutover_order(rows, role, extras, instance),
        stream_names: stream_names.unwrap_or_default(),
        must_repeat_start: extras.is_some_and(|extras| !extras.supports_tagged_streams(instance)),
        is_rpo_lifted: extras.is_some_and(|extras| extras.rpo_lifted.is_some()),
        is_kept_down: extras
            .is_some_and(|extras| extras.is_stopped_by_drill(&service.spec, role, instance)),
        outside: extras.and_then(|extras| Some(extras.outside.as_ref()?.agent_instruction())),
        lineage: extras.and_then(|extras| extras.lineage.clone()).unwrap_or_default(),
        relays: cascading_upstreams(rows, &service.spec, role),
        has_differences: rows.verifications.iter().any(|(_, row)| !row.known.is_empty()),
        backups_suspect_until: backups_suspect_until(rows),
        read_at: rows.read_at,
        directive: row.directive.clone(),
        epoch: role.epoch,
        holder: role.holder.clone(),
        sync_set: role.set.clone(),
        is_sync_set_covered: role.only_current_sync_set_matters(),
        lease_revision: lease
            .filter(|_| is_primary)
            .map_or(Revision(0), |lease| lease.lease_revision),
        paused: role.pause_for_agents(rows.feature_level),
        may_disarm_in_quorum_mode: rows.feature_level >= STRICT_EVIDENCE_LEVEL,
        fence: role.fence.as_ref().map(|fence| fence.fence),
        switchover_to_prepare: switchover.filter(|_| is_primary).map(|(id, _)| *id),
        is_expected_primary: predicted_primary(&service.spec, role) == Some(instance),
        promoted: role.promoted.is_some(),
        routes_open: role.routes_open,
        timeline: role.timeline,
        spec: service.spec.clone(),
        policy_revision: service.changed,
        settings,
        maintenance_task: task.map(|task| (task.id, task.kind)),
        has_permit: task.is_some_and(|task| task.needs_permit()),
        site: rows.site.clone(),
        verify: verification_to_run(rows, &service.spec.name, role).filter(|_| is_primary),
        data_difference: describe_data_difference(rows, &service.spec.name, instance, is_primary),
        idle_polling_interval_ms: idle_interval.map_or(0, Micros::as_ms),
        renews_rarely: idle_interval == Some(STANDBY_IDLE_INTERVAL)
            && rows.feature_level >= STANDBY_KEEPALIVE_LEVEL,
        compares_clocks_rarely: idle_interval == Some(PRIMARY_IDLE_INTERVAL)
            && (!role.may_fence_by_lease_expiry(&service.spec)
                || is_rule_disabled(Mutant::ClockComparedOften)),
        drill_fault: drill
            .and_then(|row| row.fault_for(instance, role.epoch))
            .filter(|(step, _)| is_permitted(*step)),
    })
}

/// Returns the PostgreSQL settings for `instance`, or `None` if the service has no maintenance row.
fn instructed_settings(
    rows: &InstructionSourceRows,
    instance: &InstanceName,
) -> Option<InstructedSettings> {
    let declared = &rows.maintenance.as_ref()?.settings;
    let mut settings = InstructedSettings {
        parameters: declared.parameters_of(instance),
        access: declared.access.clone(),
        ident: declared.ident.clone().unwrap_or_default(),
        clone_sources: declared.clone_sources().filter(|name| *name != instance).cloned().collect(),
    };
    if rows.cutover.as_ref().is_some_and(|cutover| cutover.pauses_replay_of(instance)) {
        // Use PostgreSQL's maximum delay, so that the standby does not replay past the restore's
        // target time while it is being copied.
        settings.parameters.insert("recovery_min_apply_delay".to_owned(), i32::MAX.to_string());
    }
    Some(settings)
}

/// Returns what `instance` must do for the service's newest cutover, if there is a cutover.
/// `extras` is `None` below the feature level that introduced them.
fn cutover_order(
    rows: &InstructionSourceRows,
    role: &ServiceRole,
    extras: Option<&ServiceExtras>,
    instance: &InstanceName,
) -> Option<CutoverOrder> {
    let cutover = rows.cutover.as_deref()?;
    let (incarnation, _) = rows.read_at;
    let all_agents_support_relays = |extras: &ServiceExtras| {
        role.instances.keys().all(|name| extras.agent_supports_level(name, RELAYS_LEVEL))
    };
    let had_primary =
        cutover.epoch != Epoch::NONE && cutover.epoch.incarnation == incarnation.counter;
    Some(CutoverOrder {
        history: extras.and_then(|extras| extras.restore_history_of(cutover.id)),
        backup: extras.and_then(|extras| extras.restore_backup_of(cutover.id)).map(str::to_owned),
        prepares_standbys: rows.feature_level >= RELAYS_LEVEL
            && extras.is_some_and(all_agents_support_relays),
        had_primary: (rows.feature_level >= STRICT_EVIDENCE_LEVEL).then_some(had_primary),
        ..cutover.agent_command_for(instance)
    })
}

/// Maps each standby that should stream from another standby to that upstream (the cascading
/// replication rule, D20).
///
/// The candidate of a planned switchover is left out and streams from the primary, because the
/// primary's shutdown waits only for the standbys that are connected to it directly.
fn cascading_upstreams(
    rows: &InstructionSourceRows,
    spec: &ServiceSpec,
    role: &ServiceRole,
) -> BTreeMap<InstanceName, InstanceName> {
    let topology =
        RelayTopology::of(spec, role, rows.extras.as_deref(), rows.maintenance.as_deref());
    let mut upstreams = topology.map(RelayTopology::relay_by_standby).unwrap_or_default();
    if let Some((_, operation)) = &rows.operation
        && operation.phase.is_before_fence()
        && let Some(candidate) = operation.kind.requested_candidate()
        && operation.kind.is_switchover()
    {
        upstreams.remove(candidate);
    }
    upstreams
}

/// Returns the interval between the agent's reports during idle polling, or `None` if idle polling
/// is not allowed now, for example during a role change. This implements the idle polling
/// eligibility rule (Q1).
fn idle_polling_interval(
    rows: &InstructionSourceRows,
    spec: &ServiceSpec,
    role: &ServiceRole,
    is_primary: bool,
) -> Option<Micros> {
    /// The agents' default for the time that fencing a server takes. If an agent is configured with
    /// more, quorum confirmations (failsafe mode) bridge the difference.
    const FENCE_BUDGET_MS: u64 = 250;
    if is_service_busy(rows, spec, role) || rows.feature_level < IDLE_POLLING_LEVEL {
        return None;
    }
    let policy = &spec.policy;
    // The lease timing budget (C6) must also be met with the longer renewal interval.
    let ttl_request = TtlRequest {
        ttl_ms: policy.ttl_ms,
        renew_interval_ms: PRIMARY_IDLE_INTERVAL.saturating_add(LATE_QUERY_GRACE).as_ms(),
        fence_budget_ms: FENCE_BUDGET_MS + RENEWAL_BATCH_DELAY.as_ms(),
    };
    let fits_budget = rows.timing.is_some_and(|timing| timing.allows_ttl(&ttl_request));
    // An agent in another region could not answer the leader's wake-up call in time.
    let is_near = rows
        .timing
        .is_some_and(|timing| timing.round_ms <= RaftTimingProfile::LAN.round_ms)
        && spec.instances.windows(2).all(|two| two[0].locality.region == two[1].locality.region);
    // A primary that cannot use quorum confirmations (failsafe mode) must keep renewing often. The
    // lease is then its only permission to accept writes, and the WAL positions in its renewals
    // bound the data loss.
    let can_use_failsafe = policy.mode == ReplicationMode::Quorum
        && policy.on_coordinator_loss == OnCoordinatorLoss::Hold
        && role.set.as_ref().is_some_and(|set| !set.is_degraded());
    // The lease must outlast any stall of the host that the policy tolerates without a failover.
    let has_lease_margin = 2 * policy.detection.silent_host_ms <= policy.ttl_ms;
    let allows_long_interval = fits_budget && is_near && rows.site.is_none();
    Some(match (allows_long_interval, is_primary) {
        // A standby that can be a witness reports at every tick. Under the witness fencing rule
        // (K8), a failover's wait begins only when the witness's last position is reported.
        (true, false) if !policy.uses_witness_failsafe() => STANDBY_IDLE_INTERVAL,
        (true, true) if can_use_failsafe && has_lease_margin => PRIMARY_IDLE_INTERVAL,
        _ => TICK_INTERVAL,
    })
}

/// Returns true if the service's engine, or a change that is in progress, rules out idle polling.
fn is_service_busy(rows: &InstructionSourceRows, spec: &ServiceSpec, role: &ServiceRole) -> bool {
    let mut former_names = rows.extras.iter().flat_map(|row| row.former_names.iter().flatten());
    let is_in_progress = |maintenance: &Maintenance| {
        maintenance.running_task().is_some() || maintenance.permit.is_some()
    };
    role.fence.is_some()
        || role.engine(spec, rows.feature_level) != crate::spec::EngineKind::Postgres
        || former_names.any(|(name, _)| role.holder.as_ref() != Some(name))
        || role.promoted.is_none()
        || rows.operation.as_ref().is_some_and(|(_, row)| row.phase.is_before_fence())
        || rows.maintenance.as_deref().is_some_and(is_in_progress)
        || rows.cutover.as_ref().is_some_and(|row| row.stops_writes())
}

/// Returns the data verification that the primary should run, if any. The verification is withdrawn
/// as soon as a role change begins, so that its queries cannot delay the role change.
fn verification_to_run(
    rows: &InstructionSourceRows,
    service: &ServiceName,
    role: &ServiceRole,
) -> Option<VerifyInstruction> {
    let (subject, row) = rows.verifications.iter().find(|(_, row)| {
        let is_for_current_primary = row.site == *service && row.epoch == role.epoch;
        row.end.is_none() && is_for_current_primary && role.fence.is_none()
    })?;
    let overrides = rows.maintenance.iter().flat_map(|row| row.settings.instances.values());
    let per_instance_parameters =
        overrides.flat_map(|settings| settings.parameters.keys().cloned()).collect();
    let other_site = row.other_site.as_ref().map(ToString::to_string).unwrap_or_default();
    Some(VerifyInstruction {
        id: row.id,
        subject: subject.clone(),
        effort: row.effort,
        per_instance_parameters,
        other_site,
    })
}

/// Returns the time up to which backups may contain a data difference that a verification has
/// found. `None` if no backup is suspect.
fn backups_suspect_until(rows: &InstructionSourceRows) -> Option<WallMs> {
    rows.verifications.iter().filter_map(|(_, row)| row.backups_suspect_until()).max()
}

/// Returns the description of the `data_differs` condition for this instance, or `None` if no
/// verification has found a difference in its data. A difference between the two halves of an
/// active-active pair is shown on both primaries.
fn describe_data_difference(
    rows: &InstructionSourceRows,
    service: &ServiceName,
    instance: &InstanceName,
    is_primary: bool,
) -> Option<String> {
    rows.verifications.iter().find_map(|(subject, row)| {
        let is_mine =
            |at: &str| if subject == service { at == instance.as_str() } else { is_primary };
        let first = row.known.iter().find(|difference| is_mine(&difference.at))?;
        let object = &first.object;
        let repair = row.repair_advice(subject, first);
        Some(reason!(data_differs, object, repair, subject).to_string())
    })
}

/// True if two instructions are equal, apart from the revision at which they were built.
pub fn has_same_content(one: &Instruction, other: &Instruction) -> bool {
    let read_at = one.read_at;
    *one == Instruction { read_at, ..other.clone() }
}
