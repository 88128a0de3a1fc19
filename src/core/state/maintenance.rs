//! The maintenance table: the settings that a service declares for its PostgreSQL servers, and the
//! restart, reload or reinit that an operator has requested.
//!
//! No safety property depends on this table. An agent performs maintenance only as far as its
//! assigned role allows, and the primary changes only through an ordinary switchover.
//! [`super::permits`] prevents maintenance from stopping an instance that commits depend on.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::describe::check_reason_length;
use super::journal::Transaction;
use super::permits::{DisruptionPermit, PermitPurpose};
use super::role;
use super::role::row::ServiceRole;
use super::tables::Tables;
use super::version::DISRUPTION_PERMITS_LEVEL;
use crate::authz::AccessRole;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{MaintenanceKind, RollingRestartTurn};
use crate::spec::{ServiceSettings, ServiceSpec};
use crate::time::WallMs;

/// The database settings, the current maintenance task and the disruption permit of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Maintenance {
    /// The declared PostgreSQL parameters, access rules and tags.
    #[n(0)]
    pub settings: ServiceSettings,
    /// Revision of the last change to `settings`, or 0 if none were ever declared.
    #[n(1)]
    pub declared: Revision,
    /// The most recent restart, reload or reinit, even if it has ended.
    #[n(2)]
    pub work: Option<MaintenanceTask>,
    /// The permit for the one voluntary disruption, such as a restart, that may happen now.
    #[n(3)]
    #[serde(skip)]
    pub permit: Option<DisruptionPermit>,
}

impl Maintenance {
    /// Returns the maintenance task that is in progress, or `None` if the most recent task has
    /// ended.
    pub fn running_task(&self) -> Option<&MaintenanceTask> {
        self.work.as_ref().filter(|work| work.end.is_none())
    }

    /// Returns the maintenance task that `instance` should perform now: it is the instance's turn,
    /// and the instance has a permit if one is required.
    pub fn runnable_task_for(
        &self,
        instance: &InstanceName,
        role: &ServiceRole,
    ) -> Option<&MaintenanceTask> {
        self.work.as_ref().filter(|work| {
            work.is_turn_of(instance, role.holder.as_ref())
                && (!work.needs_permit()
                    || self.has_permit(instance, PermitPurpose::Work(work.id), role))
        })
    }

    /// Returns true if `instance` holds the service's disruption permit for `purpose`.
    pub fn has_permit(
        &self,
        instance: &InstanceName,
        purpose: PermitPurpose,
        role: &ServiceRole,
    ) -> bool {
        self.permit.as_ref().is_some_and(|permit| permit.allows(instance, purpose, role))
    }
}

/// A restart, reload or reinit that an operator has requested for some instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct MaintenanceTask {
    /// The task's id, which is the revision of the log entry that began it.
    #[n(0)]
    pub id: Revision,
    /// Whether the instances are restarted, reloaded or reinitialized.
    #[n(1)]
    pub kind: MaintenanceKind,
    /// The instances on which the task must run.
    #[n(2)]
    pub instances: BTreeSet<InstanceName>,
    /// The instances on which the task has completed.
    #[n(3)]
    pub done: BTreeSet<InstanceName>,
    /// Whether the standbys or the primary restart next.
    #[n(4)]
    pub turn: RollingRestartTurn,
    /// The principal that requested the task.
    #[n(5)]
    pub by: String,
    /// The reason that the requester gave.
    #[n(6)]
    pub reason: Reason,
    /// Wall-clock time of the request. For display only.
    #[n(7)]
    pub at: WallMs,
    /// How the task ended, or `None` while it is in progress.
    #[n(8)]
    pub end: Option<Reason>,
    /// Whether the check that an instance can be stopped without blocking writes is enforced or
    /// overridden. `None` if the task needs no permits, because it began below `DISRUPTION_PERMITS_LEVEL` or
    /// the service follows an external primary.
    #[n(9)]
    #[serde(skip)]
    pub check: Option<StopCheckMode>,
    /// The reason why the task is blocked, if it is. A new task may replace a blocked one.
    #[n(10)]
    #[serde(skip)]
    pub waits_for: Option<Reason>,
}

/// Whether a maintenance task must pass the stop check, which verifies that the service can still
/// accept writes without the instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StopCheckMode {
    /// The stop check is enforced.
    #[n(0)]
    Binds,
    /// An operator has overridden the stop check while the primary of this epoch is in office.
    #[n(1)]
    Overridden(#[n(0)] Epoch),
}

impl MaintenanceTask {
    /// Returns true if each instance needs a disruption permit before it performs this task.
    pub fn needs_permit(&self) -> bool {
        self.check.is_some() && self.kind != MaintenanceKind::Reload
    }

    /// Returns true if an operator has overridden, for the current primary's epoch, the check that
    /// stopping an instance does not block writes.
    pub fn is_stop_check_overridden(&self, role: &ServiceRole) -> bool {
        self.check == Some(StopCheckMode::Overridden(role.epoch))
    }

    /// Returns true if it is the turn of `instance` to perform this task. Unlike
    /// [`Maintenance::runnable_task_for`], this does not check for a disruption permit.
    pub fn is_turn_of(&self, instance: &InstanceName, holder: Option<&InstanceName>) -> bool {
        let is_primary = holder == Some(instance);
        let turn = match self.kind {
            MaintenanceKind::Reload => true,
            MaintenanceKind::Reinit { .. } => !is_primary,
            MaintenanceKind::Restart { .. } => match self.turn {
                RollingRestartTurn::Undecided => false,
                // Standbys of an external primary have no lock that serializes their restarts, so
                // restart them in name order.
                RollingRestartTurn::Standbys if holder.is_none() => {
                    self.remaining_instances().next() == Some(instance)
                }
                RollingRestartTurn::Standbys => !is_primary,
                RollingRestartTurn::Primary => is_primary,
            },
        };
        self.end.is_none()
            && turn
            && self.instances.contains(instance)
            && !self.done.contains(instance)
    }

    /// Returns the instances on which the task has not completed yet.
    pub fn remaining_instances(&self) -> impl Iterator<Item = &InstanceName> {
        self.instances.difference(&self.done)
    }
}

pub(super) fn row_or_default(tx: &Transaction<'_>, name: &ServiceName) -> Maintenance {
    tx.tables().maintenance().get(name).map(|row| Maintenance::clone(row)).unwrap_or_default()
}

/// Returns the service's stored settings, and the settings that it would have after declaring
/// `spec` with `settings`.
pub(super) fn stored_and_new_settings(
    rows: &Tables,
    spec: &ServiceSpec,
    settings: Option<&ServiceSettings>,
) -> (ServiceSettings, ServiceSettings) {
    let stored =
        rows.maintenance().get(&spec.name).map(|row| row.settings.clone()).unwrap_or_default();
    let mut after = settings.unwrap_or(&stored).clone();
    after.instances.retain(|name, _| spec.instance(name).is_some());
    (stored, after)
}

/// Replaces the service's database settings. Returns true if they changed.
pub(super) fn set_settings(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    settings: ServiceSettings,
) -> bool {
    let was = row_or_default(tx, name);
    let differs = was.settings != settings;
    if differs {
        tx.set_maintenance(name, Some(Maintenance { settings, declared: tx.revision, ..was }));
    }
    differs
}

/// Removes instances that are no longer declared from the settings and from the running maintenance
/// task.
pub(super) fn remove_undeclared_instances(tx: &mut Transaction<'_>, spec: &ServiceSpec) {
    let Some(was) = tx.tables().maintenance().get(&spec.name).cloned() else { return };
    let mut now = Maintenance::clone(&was);
    let declared = |name: &InstanceName| spec.instances.iter().any(|one| one.name == *name);
    now.settings.instances.retain(|name, _| declared(name));
    if let Some(work) = now.work.as_mut().filter(|work| work.end.is_none()) {
        work.instances.retain(declared);
        finish_if_complete(work);
    }
    if now != *was {
        tx.set_maintenance(&spec.name, Some(now));
    }
}

fn finish_if_complete(work: &mut MaintenanceTask) {
    if work.remaining_instances().next().is_none() {
        work.end = Some(reason!(done));
    }
}

/// Deletes the maintenance row of a service that is being deleted.
pub(super) fn remove_row(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().maintenance().contains_key(name) {
        tx.set_maintenance(name, None);
    }
}

fn invalid(field: &str, problem: Reason, fix: impl Into<Reason>) -> Rejection {
    Rejection::Invalid { field: field.to_owned(), problem, fix: fix.into() }
}

pub(super) fn begin(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kind: MaintenanceKind,
    mut instances: BTreeSet<InstanceName>,
    reason: Reason,
    is_forced: bool,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let service = role::active_passive_service(tx, name)?;
    let all: BTreeSet<_> = service.spec.instances.iter().map(|one| one.name.clone()).collect();
    if let Some(unknown) = instances.difference(&all).next() {
        let name = format!("{name}/{unknown}");
        return Err(Rejection::NotFound { what: "instance".to_owned(), name });
    }
    super::cutover::check_no_open_cutover(tx.tables(), name)?;
    let mut row = row_or_default(tx, name);
    // A blocked task may be replaced. Otherwise it would prevent the repair that it is waiting for.
    if let Some(open) = row.running_task().filter(|open| open.waits_for.is_none()) {
        let by = reason!(work_under_way, kind = open.kind.name(), id = open.id);
        let (what, name) = ("service".to_owned(), name.to_string());
        return Err(Rejection::InUse { what, name, by });
    }
    let roles = tx.tables().roles().get(name).cloned();
    // No commit waits for the standbys of an external primary, so their maintenance needs no
    // permit.
    let follows = tx.tables().external_primary(name).is_some();
    if matches!(kind, MaintenanceKind::Reinit { .. }) {
        if instances.len() != 1 {
            let problem = reason!(instances_named, count = instances.len());
            return Err(invalid("instances", problem, reason!(fix_one_instance)));
        }
        check_reinit_allowed(
            roles.as_deref().filter(|_| !follows),
            &instances,
            tx.feature_level(),
        )?;
    } else if instances.is_empty() {
        instances = all;
    }
    if let Some(open) = row.running_task() {
        let why = reason!(work_replaced, kind = kind.name(), id = tx.revision);
        abort(tx, name, open.id, &why)?;
        super::operations::track(tx);
    }
    let check = match roles.filter(|_| is_forced) {
        Some(role) => StopCheckMode::Overridden(role.epoch),
        None => StopCheckMode::Binds,
    };
    let work = MaintenanceTask {
        id: tx.revision,
        kind,
        instances,
        done: BTreeSet::new(),
        turn: if follows { RollingRestartTurn::Standbys } else { RollingRestartTurn::default() },
        by: tx.principal.to_string(),
        reason: reason.clone(),
        at: tx.proposed_at,
        end: None,
        check: (tx.feature_level() >= DISRUPTION_PERMITS_LEVEL && !follows).then_some(check),
        waits_for: None,
    };
    let names: Vec<_> = work.instances.iter().map(InstanceName::as_str).collect();
    let outcome = reason!(work_begun, kind = kind.name(), instances = names);
    let outcome = if is_forced { reason!(work_forced, work = outcome) } else { outcome };
    row.work = Some(work);
    tx.set_maintenance(name, Some(row));
    tx.audit("work.begun", name.as_str(), &reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Checks that the instance may be cloned again: the service has a primary, and the instance is
/// neither that primary nor quarantined. Below `DISRUPTION_PERMITS_LEVEL`, this also rejects a synchronous
/// standby without which commits would block.
fn check_reinit_allowed(
    roles: Option<&ServiceRole>,
    instances: &BTreeSet<InstanceName>,
    level: u32,
) -> Result<(), Rejection> {
    let (Some(roles), Some(instance)) = (roles, instances.first()) else { return Ok(()) };
    let Some(holder) = &roles.holder else {
        let why = reason!(no_primary_to_clone);
        return Err(Rejection::RoleRule { rule: RoleChangeRule::NotAdopted, why });
    };
    if holder == instance {
        let problem = reason!(instance_is_primary, instance);
        return Err(invalid("instances", problem, reason!(fix_switch_over)));
    }
    if roles.instances.get(instance).is_some_and(|row| row.quarantined.is_some()) {
        let problem = reason!(quarantined_data, instance);
        let fix = reason!(fix_remove_data);
        return Err(invalid("instances", problem, fix));
    }
    let needs = roles.set.as_ref().filter(|set| set.members.contains(instance));
    match needs
        .filter(|set| set.members.len() <= set.k as usize && level < DISRUPTION_PERMITS_LEVEL)
    {
        Some(set) => {
            let problem = reason!(commits_wait_for, instance, set);
            let fix = reason!(fix_add_standby);
            Err(invalid("instances", problem, fix))
        }
        None => Ok(()),
    }
}

fn get_running_task(
    tx: &Transaction<'_>,
    name: &ServiceName,
    id: Revision,
) -> Result<(Maintenance, MaintenanceTask), Rejection> {
    role::active_passive_service(tx, name)?;
    let row = row_or_default(tx, name);
    match row.work.clone().filter(|work| work.id == id && work.end.is_none()) {
        Some(work) => Ok((row, work)),
        None => Err(task_not_running(name, id)),
    }
}

pub(super) fn task_not_running(name: &ServiceName, id: Revision) -> Rejection {
    Rejection::NotFound { what: "open work".to_owned(), name: format!("{name}/{id}") }
}

/// Records why a maintenance task is blocked. An empty reason clears the block. Only a coordinator
/// may submit this command.
pub(super) fn set_blocker(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    why: Reason,
) -> Result<Reply, Rejection> {
    role::require_coordinator(tx)?;
    let (row, work) = get_running_task(tx, name, id)?;
    let waits_for = Some(why).filter(|why| !why.is_empty());
    if work.waits_for == waits_for {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    if let Some(why) = &waits_for {
        tx.audit(
            "work.waits",
            name.as_str(),
            why,
            reason!(work_waits, kind = work.kind.name(), id),
        );
    }
    tx.set_maintenance(
        name,
        Some(Maintenance { work: Some(MaintenanceTask { waits_for, ..work }), ..row }),
    );
    Ok(Reply::Done { revision: tx.revision })
}

/// Records the progress that the Raft leader has observed: which instances have completed the task,
/// and whose turn is next.
pub(super) fn advance(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    done: BTreeSet<InstanceName>,
    turn: RollingRestartTurn,
) -> Result<Reply, Rejection> {
    if tx.principal.role != AccessRole::Node {
        let problem = reason!(not_the_cluster_for_work, by = tx.principal);
        return Err(invalid("work", problem, reason!(fix_cluster_advances_work)));
    }
    let (row, was) = get_running_task(tx, name, id)?;
    let mut work = was.clone();
    work.done.extend(done.into_iter().filter(|name| was.instances.contains(name)));
    (work.turn, work.waits_for) = (turn, None);
    finish_if_complete(&mut work);
    if work == was {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    let outcome = match &work.end {
        Some(_) => reason!(work_done, kind = work.kind.name(), id),
        None => {
            let left: Vec<_> = work.remaining_instances().map(InstanceName::as_str).collect();
            reason!(work_goes_on, kind = work.kind.name(), id, instances = left)
        }
    };
    tx.set_maintenance(name, Some(Maintenance { work: Some(work), ..row }));
    tx.audit("work.advanced", name.as_str(), "", &outcome);
    Ok(Reply::Done { revision: tx.revision })
}

/// Aborts the running maintenance task when the service takes over from an external primary. That
/// task runs without disruption permits, so it must not continue once the service has its own
/// primary.
pub(in crate::state) fn abort_at_takeover(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
) -> Result<(), Rejection> {
    let Some(id) = row_or_default(tx, name).running_task().map(|work| work.id) else {
        return Ok(());
    };
    abort(tx, name, id, &reason!(takeover_from_source))?;
    super::operations::track(tx);
    Ok(())
}

/// Aborts a maintenance task. Steps that have already completed are not undone.
pub(super) fn abort(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let (row, mut work) = get_running_task(tx, name, id)?;
    work.end = Some(reason!(given_up, why = reason));
    let outcome = reason!(work_aborted, kind = work.kind.name(), id);
    tx.set_maintenance(name, Some(Maintenance { work: Some(work), ..row }));
    tx.audit("work.ended", name.as_str(), reason, &outcome);
    Ok(Reply::Done { revision: tx.revision })
}
