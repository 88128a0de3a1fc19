//! Permits for voluntary disruptions, such as restarts and drills. A service has at most one permit
//! at a time.
//!
//! `apply` issues a permit only after checking that the instance can stop safely (the disruption
//! permit rule, V1). It revokes the permit in the log entry that changes the primary, or that loses
//! a standby on which the check relied (the permit revocation rule, V2). An agent receives
//! maintenance work or a drill's fault only while its instance has the permit. The single writer
//! (S1) and commit durability (S2) guarantees do not depend on permits.

mod check;

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub use self::check::StopCheckResult;
use self::check::{check_stop, is_available};
use super::journal::{SessionUndo, Transaction};
use super::maintenance::{self, Maintenance, MaintenanceTask};
use super::role::require_coordinator;
use super::role::row::ServiceRole;
use super::version::DISRUPTION_PERMITS_LEVEL;
use super::{extras, role};
use crate::command::RoleCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::{MaintenanceKind, RollingRestartTurn};

/// Permission to disrupt one instance, for example by restarting it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DisruptionPermit {
    /// Revision of the log entry that issued the permit.
    #[n(0)]
    pub id: Revision,
    #[n(1)]
    pub instance: InstanceName,
    /// The permit is valid only in this epoch, and only while no fence is open.
    #[n(2)]
    pub epoch: Epoch,
    #[n(3)]
    pub purpose: PermitPurpose,
    /// The standbys that the safety check assumed to stay available. Losing one of them revokes the
    /// permit.
    #[n(4)]
    pub relies_on: BTreeSet<InstanceName>,
}

/// The disruption that a permit allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PermitPurpose {
    /// The restart or the reinit with this id.
    #[n(0)]
    Work(#[n(0)] Revision),
    /// The switchover that is part of the restart with this id. No permit is stored, because the
    /// role change itself excludes other disruptions.
    #[n(1)]
    Switchover(#[n(0)] Revision),
    /// The standby reconnects under a new replication name; see the replication stream identity
    /// rule (D18).
    #[n(2)]
    Rename,
    /// The fault that the drill with this id causes.
    #[n(3)]
    Drill(#[n(0)] Revision),
}

impl DisruptionPermit {
    /// True if this permit allows disrupting `instance` for `purpose`. The role is checked too,
    /// because a coordinator is notified of a log entry's rows one at a time, so the role may be
    /// newer than the permit.
    pub fn allows(
        &self,
        instance: &InstanceName,
        purpose: PermitPurpose,
        role: &ServiceRole,
    ) -> bool {
        (&self.instance, self.purpose) == (instance, purpose) && self.is_valid_for(role)
    }

    fn is_valid_for(&self, role: &ServiceRole) -> bool {
        self.epoch == role.epoch && role.fence.is_none()
    }
}

impl MaintenanceTask {
    /// Adjusts the result of the stop check for this maintenance operation. A clone can take hours,
    /// so it may block commits only if an operator has overridden the check. An override is valid
    /// only in its own epoch.
    pub fn adjust_stop_verdict(
        &self,
        answer: StopCheckResult,
        instance: &InstanceName,
        role: &ServiceRole,
    ) -> StopCheckResult {
        let is_clone = matches!(self.kind, MaintenanceKind::Reinit { .. });
        match answer {
            _ if is_clone && role.holder.as_ref() == Some(instance) => {
                StopCheckResult::Waits(reason!(instance_is_primary, instance))
            }
            StopCheckResult::Waits(why) if self.is_stop_check_overridden(role) => {
                StopCheckResult::Pauses(reason!(stop_forced, by = self.by, why))
            }
            StopCheckResult::Pauses(_) if is_clone && !self.is_stop_check_overridden(role) => {
                StopCheckResult::Waits(reason!(clone_pauses, instance))
            }
            answer => answer,
        }
    }
}

fn refused(why: Reason) -> Rejection {
    Rejection::RoleRule { rule: RoleChangeRule::WrongPhase, why }
}

/// Issues the permit that the Raft leader requests, if the stop check allows it. `streaming` lists
/// the standbys that the leader saw streaming in the epoch `seen`.
pub(super) fn request_permit(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (instance, purpose): (InstanceName, PermitPurpose),
    seen: Epoch,
    mut streaming: BTreeSet<InstanceName>,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let (_, role, primary) = role::load_with_primary(tx, name, seen)?;
    let mut row = maintenance::row_or_default(tx, name);
    if let Some(other) = &row.permit {
        let (what, name) = ("permit of".to_owned(), name.to_string());
        return Err(Rejection::Conflict { what, name, expected: Revision(0), found: other.id });
    }
    let mut answer = check_stop(tx.tables(), name, &instance, &streaming);
    let mut of_work = None;
    if let PermitPurpose::Work(id) | PermitPurpose::Switchover(id) = purpose {
        let is_due = |it: &&MaintenanceTask| {
            it.id == id && it.remaining_instances().any(|one| *one == instance)
        };
        let work = row
            .running_task()
            .filter(is_due)
            .ok_or_else(|| maintenance::task_not_running(name, id))?;
        answer = work.adjust_stop_verdict(answer, &instance, &role);
        let turn = if instance == primary {
            RollingRestartTurn::Primary
        } else {
            RollingRestartTurn::Standbys
        };
        of_work = Some(MaintenanceTask { waits_for: None, turn, ..work.clone() });
    }
    if let StopCheckResult::Waits(why) = answer {
        return Err(refused(why));
    }
    let resource = format!("{name}/{instance}");
    match (purpose, &mut of_work) {
        (PermitPurpose::Switchover(id), Some(work)) => {
            let (to, reason) = (None, reason!(of_restart, id, why = work.reason));
            role::run(tx, name, RoleCommand::PlanSwitchover { to, seen, reason })?;
            work.turn = RollingRestartTurn::Standbys;
        }
        _ => {
            // The repair of a standby that is not streaming relies on no other standby.
            let is_needed = streaming.remove(&instance) || instance == primary;
            streaming.retain(|one| is_needed && is_available(tx.tables(), &role, one));
            let (id, relies_on) = (tx.revision, streaming);
            if purpose == PermitPurpose::Rename {
                // The primary has no replication stream of its own, so it is renamed together with
                // the first standby.
                extras::rename_streams(tx, name, |one| *one != instance && *one != primary);
            }
            row.permit = Some(DisruptionPermit { id, instance, epoch: seen, purpose, relies_on });
        }
    }
    tx.audit("permit.given", &resource, purpose_reason(purpose), answer.reason());
    row.work = of_work.or(row.work);
    tx.set_maintenance(name, Some(row));
    Ok(Reply::Done { revision: tx.revision })
}

fn purpose_reason(purpose: PermitPurpose) -> Reason {
    match purpose {
        PermitPurpose::Work(id) | PermitPurpose::Switchover(id) | PermitPurpose::Drill(id) => {
            reason!(permit_for_operation, id)
        }
        PermitPurpose::Rename => reason!(permit_for_rename),
    }
}

/// Revokes a permit at the Raft leader's request, because a stream rename has finished or the stop
/// check would now fail.
pub(super) fn revoke(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    id: Revision,
    why: &Reason,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    if maintenance::row_or_default(tx, name).permit.is_none_or(|it| it.id != id) {
        return Ok(Reply::Unchanged { revision: tx.revision });
    }
    remove_permit(tx, name, why);
    Ok(Reply::Done { revision: tx.revision })
}

/// Removes the service's permit. An empty `why` means that the disruption finished normally; it has
/// its own audit record, so none is written here.
fn remove_permit(tx: &mut Transaction<'_>, name: &ServiceName, why: &Reason) {
    let mut row = maintenance::row_or_default(tx, name);
    let Some(permit) = row.permit.take() else { return };
    tx.set_maintenance(name, (row != Maintenance::default()).then_some(row));
    if !why.is_empty() {
        let resource = format!("{name}/{}", permit.instance);
        tx.audit("permit.revoked", &resource, why, reason!(permit_revoked, id = permit.id));
    }
}

/// Runs after each command, and revokes the permits that the log entry has invalidated; see the
/// permit revocation rule (V2).
pub(super) fn revoke_invalid_permits(tx: &mut Transaction<'_>) {
    if tx.feature_level() < DISRUPTION_PERMITS_LEVEL {
        return;
    }
    let was = tx.old_rows();
    let drilled = was.drills.values().flatten().map(|row| row.plan.service.clone());
    let left = tx.old_sessions().iter().filter_map(|was| match was {
        SessionUndo::Row(_, row) => Some(row.as_ref()?.owner.service_and_instance()?.0),
        SessionUndo::Marks(..) => None,
    });
    let touched: BTreeSet<_> = was
        .roles
        .keys()
        .chain(was.maintenance.keys())
        .cloned()
        .chain(drilled)
        .chain(left)
        .collect();
    for name in &touched {
        if let Some(why) = revocation_reason(tx, name) {
            remove_permit(tx, name, &why);
        }
        pass_to_old_primary(tx, name);
    }
}

fn revocation_reason(tx: &Transaction<'_>, name: &ServiceName) -> Option<Reason> {
    let rows = tx.tables();
    let row = rows.maintenance().get(name)?;
    let permit = row.permit.as_ref()?;
    let is_required = match permit.purpose {
        PermitPurpose::Work(id) | PermitPurpose::Switchover(id) => {
            row.running_task().is_some_and(|it| {
                it.id == id && it.remaining_instances().any(|one| *one == permit.instance)
            })
        }
        PermitPurpose::Drill(id) => {
            let step = rows.drills().get(&id).and_then(|row| row.running_step());
            step.is_some_and(|step| step.begun.revision == permit.id)
        }
        PermitPurpose::Rename => true,
    };
    let role = rows.roles().get(name).filter(|role| role.holder.is_some());
    let Some(role) = role.filter(|_| is_required) else { return Some(Reason::NONE) };
    if !permit.is_valid_for(role) {
        return Some(reason!(permit_role_changes));
    }
    let before = tx.old_rows().roles.get(name).and_then(|was| was.as_ref()?.set.as_ref());
    let has_left_set = |one: &InstanceName| {
        before.is_some_and(|set| set.members.contains(one))
            && role.set.as_ref().is_some_and(|set| !set.members.contains(one))
    };
    let lost =
        permit.relies_on.iter().find(|one| !is_available(rows, role, one) || has_left_set(one));
    lost.filter(|_| !is_rule_disabled(Mutant::LossRevokes)).map(|lost| reason!(permit_lost, lost))
}

/// After a change of primary, gives the permit to the old primary if its restart is pending,
/// because its next start counts as that restart. No other instance restarts until it is back,
/// because a setting that all instances share may have caused its failure.
fn pass_to_old_primary(tx: &mut Transaction<'_>, name: &ServiceName) {
    let was = tx.old_rows().roles.get(name).and_then(|was| was.as_ref()?.holder.clone());
    let (Some(instance), Some(role)) = (was, tx.tables().roles().get(name)) else { return };
    if role.holder.as_ref().is_none_or(|holder| *holder == instance) {
        return;
    }
    let mut row = maintenance::row_or_default(tx, name);
    let is_due = |work: &&mut MaintenanceTask| {
        work.end.is_none()
            && work.needs_permit()
            && matches!(work.kind, MaintenanceKind::Restart { .. })
            && work.remaining_instances().any(|one| *one == instance)
    };
    let Some(work) = row.work.as_mut().filter(is_due) else { return };
    (work.turn, work.waits_for) = (RollingRestartTurn::Standbys, None);
    let (id, epoch, purpose) = (tx.revision, role.epoch, PermitPurpose::Work(work.id));
    tx.audit(
        "permit.given",
        &format!("{name}/{instance}"),
        purpose_reason(purpose),
        reason!(stop_is_over),
    );
    row.permit =
        Some(DisruptionPermit { id, instance, epoch, purpose, relies_on: BTreeSet::new() });
    tx.set_maintenance(name, Some(row));
}

/// Issues the permit for a drill's fault. The Raft leader has already verified that all standbys
/// are streaming.
pub(super) fn issue_for_drill(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (instance, drill): (&InstanceName, Revision),
    seen: Epoch,
) -> Result<(), Rejection> {
    let Some(role) =
        tx.tables().roles().get(name).filter(|_| tx.feature_level() >= DISRUPTION_PERMITS_LEVEL)
    else {
        return Ok(());
    };
    let standbys = role.instances.keys().filter(|one| role.holder.as_ref() != Some(*one));
    let streaming = standbys.cloned().collect();
    request_permit(tx, name, (instance.clone(), PermitPurpose::Drill(drill)), seen, streaming)
        .map(drop)
}
