//! Permits for voluntary disruptions (protocol.md V). A service has at most one.
//!
//! `apply` gives a permit only after the stop check, and takes it back in the entry that changes the role, or
//! that loses a standby on which the check has counted. An agent is told of work or of a drill's fault only
//! while its instance has the permit. S1 and S2 do not rest on permits.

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
use super::version::PERMITS_LEVEL;
use super::{extras, role};
use crate::command::RoleCommand;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::{MaintenanceKind, RestartTurn};

/// The right to disrupt one instance.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Permit {
    /// The revision that gave it.
    #[n(0)]
    pub id: Revision,
    #[n(1)]
    pub instance: InstanceName,
    /// It ends with this epoch, or with a fence under it.
    #[n(2)]
    pub epoch: Epoch,
    #[n(3)]
    pub purpose: PermitPurpose,
    /// The standbys on which the check has counted.
    #[n(4)]
    pub relies_on: BTreeSet<InstanceName>,
}

/// The disruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PermitPurpose {
    /// The restart or the reinit with this id.
    #[n(0)]
    Work(#[n(0)] Revision),
    /// The switchover of the restart with this id. The role change takes the place of the permit.
    #[n(1)]
    Switchover(#[n(0)] Revision),
    /// The standby connects again, under the new name of its stream (D18).
    #[n(2)]
    Rename,
    /// The fault that the drill with this id causes.
    #[n(3)]
    Drill(#[n(0)] Revision),
}

impl Permit {
    /// Whether `instance` may be disrupted for `purpose`. A node hears of the rows of an entry one by one,
    /// so the role may be newer than the permit.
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
    /// The answer for this work, of the check's answer. A clone can take hours, so commits never wait for one
    /// unless an operator has overridden the check. An override ends with its epoch.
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
    Rejection::RoleRule { rule: RoleRule::WrongPhase, why }
}

/// The leader asks for a permit, with the standbys that it has seen stream under the epoch `seen`.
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
        let turn = if instance == primary { RestartTurn::Primary } else { RestartTurn::Standbys };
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
            work.turn = RestartTurn::Standbys;
        }
        _ => {
            // The repair of a standby that does not stream relies on no other one.
            let is_needed = streaming.remove(&instance) || instance == primary;
            streaming.retain(|one| is_needed && is_available(tx.tables(), &role, one));
            let (id, relies_on) = (tx.revision, streaming);
            if purpose == PermitPurpose::Rename {
                // The primary has no stream, so its name changes with the first one.
                extras::rename_streams(tx, name, |one| *one != instance && *one != primary);
            }
            row.permit = Some(Permit { id, instance, epoch: seen, purpose, relies_on });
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

/// The leader ends a permit: a rename is over, or the check would fail now.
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

/// An empty `why`: the disruption is over, which its own record says.
fn remove_permit(tx: &mut Transaction<'_>, name: &ServiceName, why: &Reason) {
    let mut row = maintenance::row_or_default(tx, name);
    let Some(permit) = row.permit.take() else { return };
    tx.set_maintenance(name, (row != Maintenance::default()).then_some(row));
    if !why.is_empty() {
        let resource = format!("{name}/{}", permit.instance);
        tx.audit("permit.revoked", &resource, why, reason!(permit_revoked, id = permit.id));
    }
}

/// V2, after each command: ends the permits that the entry has made void.
pub(super) fn revoke_invalid_permits(tx: &mut Transaction<'_>) {
    if tx.feature_level() < PERMITS_LEVEL {
        return;
    }
    let was = tx.old_rows();
    let drilled = was.drills.values().flatten().map(|row| row.plan.service.clone());
    let left = tx.old_sessions().iter().filter_map(|was| match was {
        SessionUndo::Row(_, row) => Some(row.as_ref()?.owner.instance()?.0),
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
    lost.filter(|_| !leaves_out(Mutant::LossRevokes)).map(|lost| reason!(permit_lost, lost))
}

/// A grant has stopped the old primary. If a restart is due there, its next start is that restart. No other
/// instance restarts before it is back, because the cause of its end may be a setting that all share.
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
    (work.turn, work.waits_for) = (RestartTurn::Standbys, None);
    let (id, epoch, purpose) = (tx.revision, role.epoch, PermitPurpose::Work(work.id));
    tx.audit(
        "permit.given",
        &format!("{name}/{instance}"),
        purpose_reason(purpose),
        reason!(stop_is_over),
    );
    row.permit = Some(Permit { id, instance, epoch, purpose, relies_on: BTreeSet::new() });
    tx.set_maintenance(name, Some(row));
}

/// A drill's fault needs a permit too. The leader has seen all standbys stream.
pub(super) fn issue_for_drill(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    (instance, drill): (&InstanceName, Revision),
    seen: Epoch,
) -> Result<(), Rejection> {
    let Some(role) = tx.tables().roles().get(name).filter(|_| tx.feature_level() >= PERMITS_LEVEL)
    else {
        return Ok(());
    };
    let standbys = role.instances.keys().filter(|one| role.holder.as_ref() != Some(*one));
    let streaming = standbys.cloned().collect();
    request_permit(tx, name, (instance.clone(), PermitPurpose::Drill(drill)), seen, streaming)
        .map(drop)
}
